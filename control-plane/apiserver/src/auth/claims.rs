//! The contents of verified tokens.

use serde::{Deserialize, Serialize};

/// What a token says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    /// Who may accept it.
    pub aud: Vec<String>,
    /// When it expires, in Unix seconds.
    pub exp: i64,
    /// When it was issued. Not checked, so members' clocks need not agree to the second.
    pub iat: i64,
    /// [`API_AUDIENCE`](super::token::API_AUDIENCE).
    pub iss: String,
    /// Its unique id.
    pub jti: String,
    /// The objects that it is bound to.
    #[serde(rename = "kubernetes.io")]
    pub bound: Bound,
    /// The ServiceAccount's user name.
    pub sub: String,
    /// Set for the token of a token Secret.
    #[serde(skip)]
    pub stored_copy: Option<StoredCopy>,
}

/// The objects that must exist for a token to be valid.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    /// The ServiceAccount's Namespace.
    pub namespace: String,
    /// The ServiceAccount.
    pub serviceaccount: ObjectRef,
    /// A Pod that runs as the ServiceAccount.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<ObjectRef>,
    /// A Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<ObjectRef>,
    /// A Node. Together with a Pod, it only says where the Pod runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<ObjectRef>,
}

/// One object, which a later one of the same name does not replace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectRef {
    /// Its name.
    pub name: String,
    /// Its uid.
    pub uid: String,
}

/// The Secret that must hold a token, and the token's SHA-256.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredCopy {
    pub(super) secret: String,
    pub(super) digest: [u8; 32],
}

/// What must remain true of an accepted token during a stream of writes.
#[derive(Debug)]
pub(super) struct IdToken {
    pub issuer: String,
    pub expires_at: i64,
}
