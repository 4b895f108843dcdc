//! Issues and revokes the certificates of administrators and users.

use std::time::Duration;

use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_proto::api;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{self, CERTIFICATE_LIFETIME, UserSubject};
use trellis_proto::tls::Credentials;

use super::{Evidence, Holder, administrators, authority, users};
use crate::ClusterOps;

/// X.509's limit for a common name.
const MAX_NAME_BYTES: usize = 64;

/// What a revocation does with a name that the cluster does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownName {
    Refuse,
    /// Its certificate may be from an earlier release, or newer than a backup that was restored.
    Revoke,
}

/// Signs a user's certificate, which is valid even if earlier ones were revoked.
pub async fn issue_user(
    ops: &Ops,
    credentials: &Credentials,
    csr: &str,
    user: &UserSubject,
    lifetime: Duration,
) -> Result<String, ApiError> {
    if lifetime.is_zero() || lifetime > CERTIFICATE_LIFETIME {
        return Err(ApiError::BadRequest("a user certificate must be valid for 1 second to 365 days".into()));
    }
    let signed = authority(ops, credentials)?.sign_user(csr, user, lifetime);
    let certificate = signed.map_err(|error| ApiError::BadRequest(error.to_string()))?;
    let key = pki::request_key(csr).map_err(|error| ApiError::BadRequest(error.to_string()))?;
    users::enroll(ops, &user.name, &certificate, &key).await?;
    Ok(certificate)
}

fn check_administrator_name(name: &str) -> Result<(), ApiError> {
    if name.is_empty() || name.len() > MAX_NAME_BYTES || !name.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(ApiError::BadRequest(format!(
            "an administrator's name must have 1 to {MAX_NAME_BYTES} printable ASCII characters and no spaces"
        )));
    }
    Ok(())
}

impl ClusterOps {
    pub async fn issue_administrator(&self, caller: Holder<'_>, csr: &str) -> Result<String, ApiError> {
        let bad = |error: pki::PkiError| ApiError::BadRequest(error.to_string());
        let (name, _) = pki::request_subject(csr).map_err(bad)?;
        check_administrator_name(&name)?;
        self.ops.backend().read_barrier().await?;
        let identity = Identity::Admin(name.clone());
        let lifetime = pki::lifetime_of(&identity, ClusterConfig::certificate_lifetime(self.ops.store()));
        let certificate = self.authority()?.sign(csr, &identity, lifetime).map_err(bad)?;
        let key = pki::request_key(csr).map_err(bad)?;
        administrators::enroll(&self.ops, Some(caller), Holder { name: &name, key: &key }).await?;
        tracing::info!(caller = caller.name, name, "issued an administrator's certificate");
        Ok(certificate)
    }

    pub async fn list_administrators(&self, caller: Holder<'_>) -> Result<Vec<api::Administrator>, ApiError> {
        self.ops.backend().read_barrier().await?;
        Ok(administrators::list(self.ops.store(), caller))
    }

    pub async fn revoke_administrator(
        &self,
        caller: Holder<'_>,
        name: &str,
        unknown: UnknownName,
    ) -> Result<(), ApiError> {
        if unknown == UnknownName::Revoke {
            check_administrator_name(name)?;
        }
        self.ops.backend().read_barrier().await?;
        administrators::revoke(&self.ops, caller, name, unknown).await
    }

    pub async fn revoke_user(&self, name: &str, unknown: UnknownName) -> Result<Evidence, ApiError> {
        let user = UserSubject { name: name.to_owned(), groups: Vec::new() };
        user.validate().map_err(|error| ApiError::BadRequest(error.to_string()))?;
        self.ops.backend().read_barrier().await?;
        let evidence = users::evidence(self.ops.store(), name)?;
        if evidence == Evidence::None && unknown == UnknownName::Refuse {
            return Err(ApiError::NotFound { plural: "users".into(), name: name.to_owned() });
        }
        users::revoke(&self.ops, name).await?;
        Ok(evidence)
    }
}
