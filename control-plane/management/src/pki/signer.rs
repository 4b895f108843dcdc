//! The signer `kubernetes.io/kube-apiserver-client`. The leader issues a user's certificate for each approved request.
//!
//! A certificate's organization is its role, so the subject is never copied: the request's common name becomes the user,
//! and its organizations become the user's groups. It is not a controller because it needs the CA's key, and must record
//! the certificate.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trellis_apiserver::admission::stored_in;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::certificates::{APPROVED, CLIENT_SIGNER, DENIED, FAILED, condition, conditions, issued};
use trellis_apiserver::ops::{ApiError, Call, Ops, Part, Target, WriteOptions, WriteRequest};
use trellis_base::leader::while_leading;
use trellis_base::reader::next_change;
use trellis_model::Resource;
use trellis_model::k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use trellis_proto::pki::{self, CERTIFICATE_LIFETIME, CertificateAuthority, PkiError, SigningRequest, UserSubject};
use trellis_proto::tls::Credentials;
use trellis_store::raft::Leadership;

use super::{authority, users};

const KIND: Resource = Resource::CertificateSigningRequest;
const CALLER: Caller = Caller::System("certificate-controller");
const CLIENT_AUTH: &str = "client auth";
const USAGES: [&str; 3] = [CLIENT_AUTH, "digital signature", "key encipherment"];
/// As in Kubernetes. Requesters compare the length of the validity period with what they asked for.
const BACKDATE: Duration = Duration::from_secs(5 * 60);
/// Bounds how often all requests are read.
const PAUSE: Duration = Duration::from_millis(100);
const RETRY: Duration = Duration::from_secs(2);

/// Why a request fails for good.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("invalid usage for client certificate: {0}")]
    Usage(String),
    #[error("missing required usage for client certificate: {CLIENT_AUTH}")]
    NoClientAuth,
    #[error("the subject must have exactly one common name, which is the user's name")]
    CommonName,
    #[error(transparent)]
    Subject(#[from] PkiError),
}

struct Issued {
    user: UserSubject,
    pem: String,
}

struct Signer {
    ops: Ops,
    credentials: Arc<Credentials>,
    /// Certificates that are not in their request yet, by its uid. A retry must not enroll another one.
    undelivered: HashMap<String, Issued>,
}

/// Runs until `stop`, and works while this member leads.
pub async fn run(
    ops: Ops,
    credentials: Arc<Credentials>,
    leadership: watch::Receiver<Leadership>,
    stop: CancellationToken,
) {
    let task = |ops| Signer { ops, credentials: Arc::clone(&credentials), undelivered: HashMap::new() }.follow();
    stop.run_until_cancelled(while_leading(&ops, leadership, task)).await;
}

fn awaits_signature(request: &CertificateSigningRequest) -> bool {
    request.spec.signer_name == CLIENT_SIGNER
        && issued(request).is_none()
        && condition(request, APPROVED).is_some()
        && [DENIED, FAILED].iter().all(|name| condition(request, name).is_none())
}

fn sign(ca: &CertificateAuthority, request: &CertificateSigningRequest) -> Result<Issued, Refusal> {
    let spec = &request.spec;
    let usages = spec.usages.as_deref().unwrap_or_default();
    if let Some(usage) = usages.iter().find(|usage| !USAGES.contains(&usage.as_str())) {
        return Err(Refusal::Usage(usage.clone()));
    }
    if !usages.iter().any(|usage| usage == CLIENT_AUTH) {
        return Err(Refusal::NoClientAuth);
    }
    let parsed = SigningRequest::parse(&spec.request.0)?;
    let [name] = <[String; 1]>::try_from(parsed.common_names).map_err(|_| Refusal::CommonName)?;
    let user = UserSubject { name, groups: parsed.organizations };
    let requested = spec.expiration_seconds.map(|seconds| Duration::from_secs(seconds.unsigned_abs().into()));
    let lifetime = requested.map_or(CERTIFICATE_LIFETIME, |requested| requested.min(CERTIFICATE_LIFETIME));
    let pem = ca.sign_user_backdated(&String::from_utf8_lossy(&spec.request.0), &user, lifetime, BACKDATE)?;
    Ok(Issued { user, pem })
}

impl Signer {
    async fn follow(mut self) {
        let store = self.ops.store().clone();
        loop {
            let change = next_change(&store, KIND);
            let is_done = self.sign_all().await;
            tokio::time::sleep(if is_done { PAUSE } else { RETRY }).await;
            if is_done {
                change.await;
            }
        }
    }

    /// Whether nothing is left to retry.
    async fn sign_all(&mut self) -> bool {
        let mut requests = match stored_in::<CertificateSigningRequest>(self.ops.store(), "") {
            Ok(requests) => requests,
            Err(error) => {
                tracing::error!(%error, "cannot list the CertificateSigningRequests");
                return false;
            }
        };
        requests.retain(|(_, request)| awaits_signature(request));
        self.undelivered
            .retain(|uid, _| requests.iter().any(|(_, request)| request.metadata.uid.as_ref() == Some(uid)));
        let mut is_done = true;
        for (revision, request) in requests {
            if let Err(error) = self.answer(&request, revision).await {
                tracing::warn!(request = request.metadata.name, %error, "cannot issue a certificate; will retry");
                is_done = false;
            }
        }
        is_done
    }

    async fn answer(&mut self, request: &CertificateSigningRequest, revision: u64) -> Result<(), ApiError> {
        let (name, uid) = (request.metadata.name.clone().unwrap_or_default(), request.metadata.uid.clone());
        let uid = uid.unwrap_or_default();
        let signed = match self.undelivered.remove(&uid) {
            Some(issued) => Ok(issued),
            None => sign(&authority(&self.ops, &self.credentials)?, request),
        };
        let status = match signed {
            Ok(issued) => {
                let Issued { user, pem } = self.undelivered.entry(uid).or_insert(issued);
                let digest = pki::fingerprint(pem).map_err(|error| ApiError::Internal(error.to_string()))?;
                users::enroll(&self.ops, &user.name, pem, &digest).await?;
                tracing::info!(request = name, user = user.name, groups = ?user.groups, "issuing a user certificate");
                json!({"certificate": pki::base64(pem.as_bytes())})
            }
            Err(refusal) => {
                let failed = json!({"type": FAILED, "status": "True", "reason": "SignerValidationFailure",
                    "message": refusal.to_string()});
                let all: Vec<_> = conditions(request).iter().map(|c| json!(c)).chain([failed]).collect();
                json!({"conditions": all})
            }
        };
        let patch = json!({"metadata": {"resourceVersion": revision.to_string()}, "status": status}).to_string();
        let (target, options) = (Target::new(KIND, "", name), WriteOptions::default());
        self.ops
            .write(Call::new(&CALLER, &target, &options), WriteRequest::merge_patch(Part::Status, patch.as_bytes()))
            .await
            .map(drop)
    }
}
