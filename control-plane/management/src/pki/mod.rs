//! Issues, renews and revokes the certificates of the cluster's CA.

pub(crate) mod administrators;
mod expiry;
mod people;
mod renewal;
mod revoked;
pub mod signer;
pub mod token_secrets;
pub(crate) mod users;

use trellis_apiserver::keys;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_proto::pki::CertificateAuthority;
use trellis_proto::tls::Credentials;

pub use self::administrators::Holder;
pub use self::people::{UnknownName, issue_user};
pub use self::revoked::close_on_revocation;
pub(crate) use self::revoked::refuse_revoked;
pub use self::users::Evidence;
use crate::ClusterOps;

/// The CA that signs now, its key opened with the key-encryption key.
///
/// # Errors
/// Those of [`keys::authority`].
pub fn authority(ops: &Ops, credentials: &Credentials) -> Result<CertificateAuthority, ApiError> {
    keys::authority(ops, credentials.ca_pem(), None)
}

/// The CA that renews a certificate (DER): the one that issued it. During a rotation the new CA must not certify an old
/// key, which may have leaked, and the old CA must not undo a reissue.
///
/// # Errors
/// Those of [`keys::authority`].
pub fn authority_for(
    ops: &Ops,
    credentials: &Credentials,
    certificate: &[u8],
) -> Result<CertificateAuthority, ApiError> {
    keys::authority(ops, credentials.ca_pem(), Some(certificate))
}

impl ClusterOps {
    /// See [`authority`].
    pub fn authority(&self) -> Result<CertificateAuthority, ApiError> {
        authority(&self.ops, &self.credentials)
    }
}
