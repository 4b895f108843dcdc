//! The test's own Namespace, and the Lease in it that keeps tests on other machines out.

use std::{
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread,
    time::Duration,
};

use jiff::Timestamp;
use serde_json::json;
use trellis_model::k8s_openapi::api::{coordination::v1::Lease, core::v1::Namespace};
use trellis_proto::patience::stretched;

use crate::{
    Error, Result,
    base::wait,
    client::{Kubectl, decode},
};

/// It exists only during a test, and holds the helpers and the Lease.
pub const NAMESPACE: &str = "trellis-chaos-system";
/// The Lease's name.
pub const NAME: &str = "trellis-chaos";
const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
const MANAGER: &str = "trellis-lab";
const DURATION_SECONDS: i64 = 30;
/// The helpers undo drains and rollouts after about four missed renewals.
const RENEWAL_PERIOD: Duration = Duration::from_secs(4);
const DELETION_LIMIT: Duration = Duration::from_secs(120);

/// A candidate for the Lease.
#[derive(Clone)]
pub(super) struct Holder {
    pub kubectl: Kubectl,
    pub identity: String,
}

impl Holder {
    /// The Lease is renewed until the result is dropped.
    pub fn acquire(&self) -> Result<Sender<()>> {
        self.create_namespace()?;
        let spec =
            json!({"holderIdentity": self.identity, "leaseDurationSeconds": DURATION_SECONDS, "renewTime": now()});
        let written = match self.read_if_free()? {
            Some(lease) => {
                let patch = json!({"metadata": {"resourceVersion": lease.metadata.resource_version}, "spec": spec});
                self.kubectl.patch::<Lease>(NAMESPACE, NAME, &patch)
            }
            None => {
                let lease = json!({"metadata": {"name": NAME, "namespace": NAMESPACE}, "spec": spec});
                self.kubectl.create(decode::<Lease>(&lease)?)
            }
        };
        // The conflict may be with this holder's own renewal.
        let written = written.or_else(|error| self.renew().or(Err(error)));
        // After a lost race, the winner's name is the better error.
        written.or_else(|error| self.read_if_free().and(Err(error)))?;
        let ((stop, stopped), holder) = (mpsc::channel(), self.clone());
        thread::spawn(move || {
            while stopped.recv_timeout(RENEWAL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                // The next fault renews it too, and reports the error.
                let _ = holder.renew();
            }
        });
        Ok(stop)
    }

    /// Fails if the Lease is gone, or has another holder.
    pub(crate) fn renew(&self) -> Result<()> {
        let patch = json!([
            {"op": "test", "path": "/spec/holderIdentity", "value": self.identity},
            {"op": "replace", "path": "/spec/renewTime", "value": now()},
        ]);
        let args = ["patch", "lease", NAME, "--namespace", NAMESPACE, "--type=json", "--patch", &patch.to_string()];
        let failed = |error| Error::format(format!("cannot renew Lease {NAMESPACE}/{NAME}"), error);
        self.kubectl.run(&args).map(drop).map_err(failed)
    }

    /// Refuses a Namespace that no test has created.
    pub fn namespace(&self) -> Result<Option<Namespace>> {
        let Some(namespace) = self.kubectl.get::<Namespace>("", NAMESPACE)? else { return Ok(None) };
        let manager = namespace.metadata.labels.as_ref().and_then(|labels| labels.get(MANAGED_BY));
        if manager.is_some_and(|name| name == MANAGER) {
            return Ok(Some(namespace));
        }
        let how = "a test needs that name, and deletes the Namespace afterwards";
        Err(Error::lacking(format!("namespace {NAMESPACE} was not created by a chaos test"), how))
    }

    /// Only empties it if it would stay Terminating, and so keep the next test out.
    pub fn delete_namespace(&self) -> Result<()> {
        if !self.kubectl.can_delete_namespaces() {
            eprintln!(
                "an API group is unavailable, so the empty namespace {NAMESPACE} stays until a later test or `chaos clean`"
            );
            let kinds = "rolebindings.rbac.authorization.k8s.io,roles.rbac.authorization.k8s.io,configmaps,leases.coordination.k8s.io";
            return self.kubectl.run(&["delete", kinds, "--all", "--wait=false", "--namespace", NAMESPACE]).map(drop);
        }
        self.kubectl.delete::<Namespace>("", NAMESPACE, None)?;
        self.wait_for_deletion()
    }

    fn wait_for_deletion(&self) -> Result<()> {
        wait::until(&format!("the deletion of namespace {NAMESPACE}"), stretched(DELETION_LIMIT), || {
            let namespace = self.kubectl.get::<Namespace>("", NAMESPACE).map_err(|error| error.to_string())?;
            let deleted_at = namespace.and_then(|namespace| namespace.metadata.deletion_timestamp);
            if deleted_at.is_some() { Err("it is terminating".to_owned()) } else { Ok(()) }
        })
    }

    fn create_namespace(&self) -> Result<()> {
        match self.namespace()? {
            Some(namespace) if namespace.metadata.deletion_timestamp.is_none() => return Ok(()),
            Some(_) => self.wait_for_deletion()?,
            None => {}
        }
        let labels = json!({MANAGED_BY: MANAGER, "pod-security.kubernetes.io/enforce": "privileged"});
        self.kubectl.create(decode::<Namespace>(&json!({"metadata": {"name": NAMESPACE, "labels": labels}}))?)
    }

    fn read_if_free(&self) -> Result<Option<Lease>> {
        let lease = self.kubectl.get::<Lease>(NAMESPACE, NAME)?;
        if let Some(rival) = lease.as_ref().and_then(|lease| rival(lease, &self.identity, Timestamp::now())) {
            let how = format!("wait for it to finish; if it was killed, its Lease expires in {DURATION_SECONDS} s");
            return Err(Error::lacking(
                format!("another chaos test is running on this cluster, from {rival:.100}"),
                how,
            ));
        }
        Ok(lease)
    }
}

/// The API requires exactly six decimals.
fn now() -> String {
    format!("{:.6}", Timestamp::now())
}

fn rival<'a>(lease: &'a Lease, identity: &str, now: Timestamp) -> Option<&'a str> {
    let spec = lease.spec.as_ref()?;
    let expiry = spec.renew_time.as_ref()?.0.as_second() + i64::from(spec.lease_duration_seconds?);
    spec.holder_identity.as_deref().filter(|holder| *holder != identity && now.as_second() < expiry)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_lease_keeps_others_out_until_it_expires() {
        let spec =
            json!({"holderIdentity": "a", "leaseDurationSeconds": 30, "renewTime": "1970-01-01T00:00:10.000000Z"});
        let lease: Lease = decode(&json!({"metadata": {"name": NAME}, "spec": spec})).unwrap();
        let at = |identity, second| rival(&lease, identity, Timestamp::from_second(second).unwrap());
        assert_eq!([at("b", 39), at("b", 40), at("a", 11)], [Some("a"), None, None]);
    }
}
