//! What a Pod can show for an image: credentials to its registry, and grants to this node and others.

use std::{slice, sync::Arc};

use k8s_openapi::api::core::v1::Secret;
use trellis_image::{
    Auth, ImageError, ImageStore,
    sharing::{grant, secret_grant},
};
use trellis_image_sharing::namespace_grant;

pub(crate) struct Access {
    pub auths: Vec<Auth>,
    pub grants: Vec<String>,
    logins: Vec<Login>,
}

/// The grants of one credential, and of the Secret that holds it.
struct Login {
    credential: String,
    secret: String,
}

impl Access {
    pub fn new(full_name: &str, namespace: &str, secrets: &[Arc<Secret>]) -> Result<Self, ImageError> {
        let auths = super::credentials(full_name, secrets);
        let (mut grants, mut logins) = (vec![namespace_grant(namespace)], Vec::new());
        for auth in &auths {
            grants.push(grant(full_name, auth)?);
        }
        for object in secrets {
            let Some(uid) = &object.metadata.uid else { continue };
            let secret = secret_grant(full_name, namespace, uid)?;
            for auth in super::credentials(full_name, slice::from_ref(object)) {
                logins.push(Login { credential: grant(full_name, &auth)?, secret: secret.clone() });
                grants.push(secret.clone());
            }
        }
        Ok(Self { auths, grants, logins })
    }

    /// Lets each Secret whose credentials have pulled the image use it with later ones. Returns whether any was new.
    pub(crate) async fn record(&self, store: &ImageStore, id: &str) -> Result<bool, ImageError> {
        let mut is_changed = false;
        for Login { credential, secret } in &self.logins {
            is_changed |= store.extend_grant(id, credential, secret).await?;
        }
        Ok(is_changed)
    }
}
