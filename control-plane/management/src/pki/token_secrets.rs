//! The leader fills in Secrets of type `kubernetes.io/service-account-token`, and deletes them with their
//! ServiceAccount. It is not a controller because it needs the signing key and the Secrets' content.
//!
//! Revocation does not depend on this task: authentication looks at the Secret and the account.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::auth::secret_token::{SecretClaims, TOKEN_KEY, value_of};
use trellis_apiserver::auth::token::ObjectRef;
use trellis_apiserver::keys::KeyState;
use trellis_apiserver::ops::delete::DeleteArgs;
use trellis_apiserver::ops::encode::{key_of, kind_of};
use trellis_apiserver::ops::{ApiError, Call, Change, Ops, Part, Target, WriteOptions, WriteRequest, now_millis};
use trellis_base::leader::while_leading;
use trellis_base::reader;
use trellis_base::token_secret::{ACCOUNT_NAME, ACCOUNT_UID, TYPE, annotation};
use trellis_model::service_account::ROOT_CA_KEY;
use trellis_model::{Resource, Typed};
use trellis_proto::tls::Credentials;
use trellis_store::raft::Leadership;
use trellis_store::{Command, Compacted, Op, Store, Versioned, WatchFilter, When};

const CALLER: Caller = Caller::System("tokens-controller");
const NAMESPACE_KEY: &str = "namespace";
/// How long a new Secret waits for its ServiceAccount, which may come later in the same manifest.
const ACCOUNT_WAIT: SignedDuration = SignedDuration::from_secs(5);
/// Bounds how often all token Secrets are read.
const PAUSE: Duration = Duration::from_millis(200);
const RETRY: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Done,
    Retry,
}

struct TokenSecrets {
    ops: Ops,
    credentials: Arc<Credentials>,
}

/// Runs until `stop`, and works while this member leads.
pub async fn run(
    ops: Ops,
    credentials: Arc<Credentials>,
    leadership: watch::Receiver<Leadership>,
    stop: CancellationToken,
) {
    let task = |ops| TokenSecrets { ops, credentials: Arc::clone(&credentials) }.run();
    stop.run_until_cancelled(while_leading(&ops, leadership, task)).await;
}

pub(crate) fn all(store: &Store) -> Vec<Arc<Versioned>> {
    let mut secrets = reader::all(store, Resource::Secret);
    secrets.retain(|stored| stored.object.index.field("type") == Some(TYPE));
    secrets
}

impl TokenSecrets {
    async fn run(self) {
        while self.follow().await.is_err() {
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn follow(&self) -> Result<(), Compacted> {
        let store = self.ops.store();
        let all = |kind: Resource| WatchFilter::kind((kind.group(), kind.name()));
        let of_type = WatchFilter { field: Some(("type".to_owned(), TYPE.to_owned())), ..all(Resource::Secret) };
        let mut secrets = store.watch(of_type, store.revision())?;
        let mut accounts = store.watch(all(Resource::ServiceAccount), store.revision())?;
        let mut keys = store.watch_key_state();
        loop {
            let progress = self.reconcile_all().await;
            tokio::time::sleep(PAUSE).await;
            let changes = tokio::select! {
                batch = secrets.next() => batch?.events,
                batch = accounts.next() => batch.map(|_| Vec::new())?,
                Ok(()) = keys.changed() => Vec::new(),
                () = tokio::time::sleep(RETRY), if progress == Progress::Retry => Vec::new(),
            };
            for change in changes {
                if let (Some(deleted), None) = (&change.old, &change.new)
                    && let Err(error) = self.remove_reference(deleted).await
                {
                    tracing::warn!(secret = %deleted.key, %error, "cannot remove a Secret from its ServiceAccount");
                }
            }
        }
    }

    async fn reconcile_all(&self) -> Progress {
        let mut progress = Progress::Done;
        for stored in all(self.ops.store()) {
            match self.reconcile(&stored).await {
                Ok(Progress::Done) => {}
                Ok(Progress::Retry) => progress = Progress::Retry,
                Err(error) => {
                    tracing::warn!(secret = %stored.key, %error, "cannot update a token Secret; will retry");
                    progress = Progress::Retry;
                }
            }
            tokio::task::consume_budget().await;
        }
        progress
    }

    async fn reconcile(&self, stored: &Versioned) -> Result<Progress, ApiError> {
        let secret: Secret = self.decode(stored)?;
        if secret.metadata.deletion_timestamp.is_some() {
            return Ok(Progress::Done);
        }
        // While its Namespace is being restored, its ServiceAccount may be about to change.
        if reader::is_paused(self.ops.store(), &stored.key.namespace) {
            return Ok(Progress::Retry);
        }
        let Some(account) = self.account_of(&secret) else { return self.delete_orphan(stored, &secret).await };
        let is_immutable = secret.immutable == Some(true);
        // The restore of a Namespace removes the token, also from a Secret that became immutable after it got one.
        let was_emptied = annotation(&secret, ACCOUNT_UID).is_some() && value_of(&secret, TOKEN_KEY).is_empty();
        if is_immutable && !was_emptied {
            return Ok(Progress::Done);
        }
        let account = ObjectRef { name: account.key.name.clone(), uid: account.object.index.uid.clone() };
        let claims = SecretClaims::new(&stored.key.namespace, &stored.key.name, &account);
        let token = self.ops.auth().renew_secret_token(&claims, value_of(&secret, TOKEN_KEY)).await?;
        let ca = KeyState::read(self.ops.store())?.ca_bundle(self.credentials.ca_pem());

        let mut data = BTreeMap::new();
        let mut set = |key: &str, value: &str| data.insert(key.to_owned(), ByteString(value.into()));
        if let Some(token) = token {
            set(TOKEN_KEY, &token);
        }
        if value_of(&secret, ROOT_CA_KEY) != ca.as_bytes() {
            set(ROOT_CA_KEY, &ca);
        }
        if value_of(&secret, NAMESPACE_KEY).is_empty() {
            set(NAMESPACE_KEY, &stored.key.namespace);
        }
        if is_immutable {
            return self.refill(stored, secret, data).await;
        }
        if !data.is_empty() {
            self.patch(stored, json!({"metadata": {"annotations": {ACCOUNT_UID: account.uid}}, "data": data})).await?;
        }
        Ok(Progress::Done)
    }

    /// Skips validation, which keeps users from changing an immutable Secret.
    async fn refill(
        &self,
        stored: &Versioned,
        secret: Secret,
        data: BTreeMap<String, ByteString>,
    ) -> Result<Progress, ApiError> {
        let mut filled = secret.clone();
        filled.data.get_or_insert_default().extend(data);
        let Change::Put(prepared) = self.ops.admission().prepare_trusted_update(&secret.into(), filled.into())? else {
            return Ok(Progress::Done);
        };
        let put = Op::Put { key: prepared.key, when: When::Revision(stored.revision), object: prepared.stored };
        let outcome = self.ops.backend().propose(Command::new(now_millis(), vec![put])).await?;
        Ok(if outcome.done().is_some() { Progress::Done } else { Progress::Retry })
    }

    async fn delete_orphan(&self, stored: &Versioned, secret: &Secret) -> Result<Progress, ApiError> {
        if annotation(secret, ACCOUNT_UID).is_none() {
            // The user supplied this token, and it may be the only copy.
            if !value_of(secret, TOKEN_KEY).is_empty() {
                return Ok(Progress::Done);
            }
            let created = secret.metadata.creation_timestamp.as_ref();
            if created.is_some_and(|created| Timestamp::now().duration_since(created.0) < ACCOUNT_WAIT) {
                return Ok(Progress::Retry);
            }
        }
        // A new leader may not have applied the account yet.
        self.ops.backend().read_barrier().await?;
        if self.account_of(secret).is_some() {
            return Ok(Progress::Retry);
        }
        let target = Target::new(Resource::Secret, &*stored.key.namespace, &*stored.key.name);
        let args = DeleteArgs { revision: stored.revision, ..DeleteArgs::default() };
        self.ops.delete(&CALLER, &target, &args, &WriteOptions::default()).await?;
        Ok(Progress::Done)
    }

    /// Removes a deleted Secret from its account's `secrets`, where clients look for a token.
    async fn remove_reference(&self, deleted: &Versioned) -> Result<(), ApiError> {
        let Some(account) = self.account_of(&self.decode(deleted)?) else { return Ok(()) };
        let mut references = self.decode::<ServiceAccount>(&account)?.secrets.unwrap_or_default();
        let before = references.len();
        references.retain(|reference| reference.name.as_ref() != Some(&deleted.key.name));
        let is_paused = || reader::is_paused(self.ops.store(), &deleted.key.namespace);
        if references.len() == before || is_paused() || self.ops.store().get(&deleted.key).is_some() {
            return Ok(());
        }
        self.patch(&account, json!({"secrets": Some(references).filter(|rest| !rest.is_empty())})).await
    }

    fn account_of(&self, secret: &Secret) -> Option<Arc<Versioned>> {
        let (namespace, name) = (secret.metadata.namespace.as_deref()?, annotation(secret, ACCOUNT_NAME)?);
        let found = self.ops.store().get(&key_of(Resource::ServiceAccount, namespace, name));
        found.filter(|account| annotation(secret, ACCOUNT_UID).is_none_or(|uid| uid == account.object.index.uid))
    }

    fn decode<T: Typed>(&self, stored: &Versioned) -> Result<T, ApiError> {
        let json = self.ops.admission().sealer().open(stored)?;
        T::from_json(&json).map_err(|error| ApiError::Internal(format!("cannot decode {}: {error}", stored.key)))
    }

    /// Fails if the object has changed since `stored`.
    async fn patch(&self, stored: &Versioned, mut patch: Value) -> Result<(), ApiError> {
        patch["metadata"]["resourceVersion"] = stored.revision.to_string().into();
        let target = Target::new(kind_of(&stored.key)?, &*stored.key.namespace, &*stored.key.name);
        self.ops
            .write(
                Call::new(&CALLER, &target, &WriteOptions::default()),
                WriteRequest::merge_patch(Part::Main, patch.to_string().as_bytes()),
            )
            .await
            .map(drop)
    }
}
