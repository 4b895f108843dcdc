//! Deleting a ServiceAccount or a token Secret revokes its tokens. A restore brings back the object, but not those.

use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use trellis_apiserver::admission::{random_uid, stored_in};
use trellis_apiserver::auth::secret_token::INVALID_SINCE;
use trellis_apiserver::ops::Sealer;
use trellis_apiserver::ops::encode::{encode, key_of};
use trellis_base::token_secret::{ACCOUNT_NAME, ACCOUNT_UID, annotation, keep_current};
use trellis_model::{AnyObject, Resource, Typed as _};
use trellis_store::{Op, Store, Versioned, When};

use super::Objects;
use crate::pki::token_secrets;

/// A token names its account's UID. An account that was recreated keeps its current UID, and a deleted one gets a new one.
pub(super) fn renew_accounts(restored: &Store, member: &Objects, sealer: &Sealer) -> anyhow::Result<Vec<Op>> {
    let mut writes = Vec::new();
    for (_, mut account) in stored_in::<ServiceAccount>(restored, "")? {
        let metadata = &mut account.metadata;
        let namespace = metadata.namespace.as_deref().unwrap_or_default();
        let key = key_of(Resource::ServiceAccount, namespace, metadata.name.as_deref().unwrap_or_default());
        let uid = member.get(&key).map_or_else(|| random_uid().to_string(), |own| own.object.index.uid.clone());
        let backed_up = metadata.uid.replace(uid.clone()).unwrap_or_default();
        // The garbage collector would delete what the account owns.
        if backed_up != uid && restored.by_owner(&backed_up).is_empty() {
            writes.push(put(&account.into(), sealer)?);
        }
    }
    Ok(writes)
}

/// Each Secret gets the token that is valid on the member, or else none, so that the leader issues a new one.
pub(super) fn renew_secrets(restored: &Store, member: &Objects, sealer: &Sealer) -> anyhow::Result<Vec<Op>> {
    let mut writes = Vec::new();
    for stored in token_secrets::all(restored) {
        let backed_up = open(&stored, sealer)?;
        let mut secret = backed_up.clone();
        let account = annotation(&secret, ACCOUNT_NAME).unwrap_or_default();
        if let Some(account) = restored.get(&key_of(Resource::ServiceAccount, &stored.key.namespace, account))
            && let Some(uid) = secret.metadata.annotations.as_mut().and_then(|all| all.get_mut(ACCOUNT_UID))
        {
            uid.clone_from(&account.object.index.uid);
        }
        let own = member.get(&stored.key).and_then(|own| open(own, sealer).ok());
        let own =
            own.filter(|own| is_in_force(own) && annotation(own, ACCOUNT_UID) == annotation(&secret, ACCOUNT_UID));
        keep_current(&mut secret, own.as_ref());
        if secret != backed_up {
            writes.push(put(&secret.into(), sealer)?);
        }
    }
    Ok(writes)
}

fn is_in_force(secret: &Secret) -> bool {
    let suspended_since = secret.metadata.labels.as_ref().and_then(|labels| labels.get(INVALID_SINCE));
    secret.metadata.deletion_timestamp.is_none() && suspended_since.is_none_or(String::is_empty)
}

fn open(stored: &Versioned, sealer: &Sealer) -> anyhow::Result<Secret> {
    Ok(Secret::from_json(&sealer.open(stored)?)?)
}

fn put(object: &AnyObject, sealer: &Sealer) -> anyhow::Result<Op> {
    let encoded = encode(object, sealer)?;
    Ok(Op::Put { key: encoded.key, when: When::Always, object: encoded.stored })
}
