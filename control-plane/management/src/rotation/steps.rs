//! Starting a rotation, and the transaction that begins each step.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures::{StreamExt as _, TryStreamExt as _};
use trellis_apiserver::cluster_config::{ClusterConfig, Registration};
use trellis_apiserver::keys::{self, Ca, Cas, KeyState, Kind, Rotation, Step, delete, front_proxy, put, reseal};
use trellis_apiserver::names;
use trellis_apiserver::ops::{ApiError, now_millis};
use trellis_proto::pki::{self, CertificateAuthority, Key};
use trellis_store::keys::{COMPACT_SEALED_HISTORY, SEALING_KEY_IDS};
use trellis_store::{MAX_TRANSACTION_OPS, Op};

use super::reports::Report;
use super::{ClusterOps, commit, progress, try_again};

const MAX_SKIPPED: usize = 1_024;
/// Daemons that have just started, or whose members were just upgraded, report within this time.
const REPORT_WITHIN: Duration = Duration::from_secs(6);
const REPORT_POLL: Duration = Duration::from_millis(250);
/// The most machines that a refusal names.
const MAX_NAMED: usize = 20;
/// If no member has stored a new encryption key by then, it was lost with the member that generated it.
const KEY_LOST_AFTER_MILLIS: u64 = 10_000;
/// One call encrypts Secrets for this long.
const REENCRYPT_SLICE: Duration = Duration::from_secs(2);
const CONCURRENT_WRITES: usize = 16;
/// Enough for weekly CA rotations over twenty years.
const MAX_FINGERPRINTS: usize = 1_024;

fn next_step(kind: Kind, step: Step) -> Option<Step> {
    match step {
        Step::Distribute => Some(Step::Switch),
        Step::Switch if kind == Kind::EncryptionKey => Some(Step::Reencrypt),
        Step::Switch | Step::Reencrypt => Some(Step::Retire),
        Step::Retire => None,
    }
}

fn public_part(ca: &CertificateAuthority) -> Ca {
    Ca { certificate: ca.certificate_pem().to_owned(), cross_certificates: ca.cross_certificates().to_owned() }
}

fn missing(what: &str) -> ApiError {
    ApiError::Internal(format!("the rotation's {what} is missing"))
}

impl ClusterOps {
    pub async fn start_rotation(&self, kind: Kind, skip: Vec<String>) -> Result<(), ApiError> {
        self.ops.backend().read_barrier().await?;
        let mut skipped = self.check_skipped(kind, skip)?;
        let mut state = KeyState::read(self.ops.store())?;
        let started = match &mut state.rotation {
            Some(Rotation { kind: other, .. }) if *other != kind => {
                return Err(ApiError::Precondition(format!(
                    "another rotation is in progress; finish it first with `trellis cluster rotate {other}`"
                )));
            }
            Some(rotation) if skipped.is_subset(&rotation.skipped) => true,
            Some(rotation) => {
                rotation.skipped.append(&mut skipped);
                commit(&self.ops, vec![state.to_op()?]).await?
            }
            None => {
                self.check_participants(kind, &skipped).await?;
                // Created later, they could be sealed with a key that is being retired.
                self.ops.auth().token_key_set().await?;
                front_proxy::ensure(&self.ops).await?;
                self.begin(state, Rotation { kind, step: Step::Distribute, since_millis: 0, skipped }).await?
            }
        };
        if started { Ok(()) } else { Err(try_again("the cluster's keys were changed concurrently")) }
    }

    fn check_skipped(&self, kind: Kind, skip: Vec<String>) -> Result<BTreeSet<String>, ApiError> {
        let consequence = match kind {
            Kind::Ca => Some("a node without the new CA could never connect again"),
            Kind::EncryptionKey => Some("a member without the new key could not read its data"),
            Kind::GossipKey | Kind::TokenKey => None,
        };
        if let Some(consequence) = consequence.filter(|_| !skip.is_empty()) {
            return Err(ApiError::BadRequest(format!(
                "this rotation cannot skip a node, because {consequence}; start it, or remove it from the cluster"
            )));
        }
        if skip.len() > MAX_SKIPPED {
            return Err(ApiError::BadRequest(format!("a rotation can skip at most {MAX_SKIPPED} nodes")));
        }
        match skip.iter().find(|node| !progress::is_machine(self.ops.store(), node)) {
            Some(node) => Err(ApiError::NotFound { plural: "nodes".into(), name: node.chars().take(253).collect() }),
            None => Ok(skip.into_iter().collect()),
        }
    }

    /// Refuses if the rotation could not finish, or would strand a daemon.
    async fn check_participants(&self, kind: Kind, skipped: &BTreeSet<String>) -> Result<(), ApiError> {
        let (store, prefix) = (self.ops.store(), names::locked_out(""));
        let locked_out = store.sys_list(&prefix).into_iter().map(|(key, _)| key[prefix.len()..].to_owned());
        let mut locked_out = locked_out.filter(|name| kind == Kind::Ca && Registration::read(store, name).is_some());
        if let Some(name) = locked_out.next() {
            return Err(ApiError::Precondition(format!(
                "member {name:?} is locked out, and could not return after the rotation; readmit it with `trellis \
                 cluster add {name}`, or remove its machine with `trellis delete node {name}`"
            )));
        }
        let deadline = Instant::now() + REPORT_WITHIN;
        loop {
            let mut silent = progress::participants(store, kind);
            silent.retain(|daemon| !skipped.contains(daemon.name()) && Report::read(store, daemon).0.is_none());
            if silent.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let machines = progress::by_machine(silent.into_iter().map(|daemon| (daemon, String::new())));
                let named: Vec<&str> = machines.iter().take(MAX_NAMED).map(|wait| wait.what.as_str()).collect();
                let others = if machines.len() > MAX_NAMED { " and others" } else { "" };
                return Err(ApiError::Precondition(format!(
                    "{}{others} cannot take part in a rotation: the daemons run an earlier release, or have not run \
                     since they were upgraded or joined; upgrade and start them, or remove the machines",
                    named.join(", ")
                )));
            }
            tokio::time::sleep(REPORT_POLL).await;
        }
    }

    /// Takes the step after `generation`, if it is the current one and complete. `certificate` is the caller's.
    pub async fn advance_rotation(&self, generation: u64, certificate: &[u8]) -> Result<(), ApiError> {
        self.ops.backend().read_barrier().await?;
        let mut state = KeyState::read(self.ops.store())?;
        let Some(rotation) = state.rotation.clone().filter(|_| state.generation == generation) else { return Ok(()) };
        if self.is_new_key_lost(&state, &rotation) {
            return self.begin(state, rotation).await.map(drop);
        }
        if !progress::behind(self.ops.store(), &state, &rotation).is_empty() {
            return Ok(());
        }
        if rotation.step == Step::Reencrypt && !self.reencrypt(&state).await? {
            return Ok(());
        }
        if !progress::waiting_for(&self.ops, &state).is_empty() {
            return Ok(());
        }
        if state.step_of(Kind::Ca) == Some(Step::Switch) && !pki::is_issued_by(&state.ca_bundle(""), certificate) {
            let why = "retiring the old CA would lock you out; get a certificate from the new CA first";
            return Err(ApiError::Precondition(why.into()));
        }
        if let Some(step) = next_step(rotation.kind, rotation.step) {
            return self.begin(state, Rotation { step, ..rotation }).await.map(drop);
        }
        state.rotation = None;
        state.finished.insert(rotation.kind, now_millis());
        if commit(&self.ops, vec![state.to_op()?]).await? {
            tracing::warn!(key = %rotation.kind, "finished a key rotation");
        }
        Ok(())
    }

    /// Nothing is sealed with the key yet, so another can take its place.
    fn is_new_key_lost(&self, state: &KeyState, rotation: &Rotation) -> bool {
        let store = self.ops.store();
        state.step_of(Kind::EncryptionKey) == Some(Step::Distribute)
            && now_millis().abs_diff(rotation.since_millis) >= KEY_LOST_AFTER_MILLIS
            && progress::behind(store, state, rotation).len() == progress::participants(store, rotation.kind).len()
    }

    /// Whether it has rewritten everything that had the old key.
    async fn reencrypt(&self, state: &KeyState) -> Result<bool, ApiError> {
        let (store, sealer) = (self.ops.store(), self.ops.admission().sealer());
        if state.encryption_keys.first() != Some(&sealer.key().id()) {
            return Err(try_again("this member does not use the new encryption key yet"));
        }
        let records = reseal::records(store, sealer)?;
        if !records.is_empty() && !commit(&self.ops, records).await? {
            return Ok(false);
        }
        let deadline = Instant::now() + REENCRYPT_SLICE;
        let secrets = reseal::stale_secrets(store, sealer);
        let secrets = secrets.into_iter().take_while(move |_| Instant::now() < deadline);
        let ops = self.ops.clone();
        let writes = futures::stream::iter(secrets).map(Ok).try_for_each_concurrent(CONCURRENT_WRITES, move |secret| {
            let ops = ops.clone();
            // If the condition fails, the Secret was rewritten or deleted concurrently.
            async move { commit(&ops, vec![reseal::secret(ops.admission().sealer(), &secret)?]).await.map(drop) }
        });
        let writes: futures::future::BoxFuture<'static, Result<(), ApiError>> = Box::pin(writes);
        writes.await?;
        Ok(reseal::stale_secrets(store, sealer).is_empty())
    }

    /// Commits the beginning of `rotation`'s step. `false`: a concurrent write came first.
    async fn begin(&self, mut state: KeyState, rotation: Rotation) -> Result<bool, ApiError> {
        let Rotation { kind, step, .. } = rotation;
        let mut writes = match kind {
            Kind::Ca => self.ca_step(&mut state, step).await?,
            Kind::GossipKey => self.gossip_step(step)?,
            Kind::EncryptionKey => self.encryption_step(&mut state, step)?,
            Kind::TokenKey => vec![self.ops.auth().rotate_key_ring(step)?],
        };
        // HS256 tokens are verified with a key that derives from the CA's.
        if step == Step::Retire && matches!(kind, Kind::Ca | Kind::TokenKey) {
            state.token_key_retirements += 1;
        }
        let now = now_millis();
        state.generation = now.max(state.generation + 1);
        state.rotation = Some(Rotation { since_millis: now, ..rotation });
        writes.push(state.to_op()?);
        let done = commit(&self.ops, writes).await?;
        if done {
            tracing::warn!(key = %kind, ?step, "began a step of a key rotation");
        }
        Ok(done)
    }

    async fn ca_step(&self, state: &mut KeyState, step: Step) -> Result<Vec<Op>, ApiError> {
        let store = self.ops.store();
        let mut writes = vec![front_proxy::rotate(&self.ops, step)?];
        if step == Step::Distribute {
            let (current, name) = (self.authority()?, ClusterConfig::read(store).map(|config| config.cluster_name));
            let next = current.successor(&name.unwrap_or_default()).map_err(|e| ApiError::Internal(e.to_string()))?;
            let fingerprint = |ca: &CertificateAuthority| pki::fingerprint(ca.certificate_pem()).unwrap_or_default();
            let cas = state.cas.get_or_insert_with(|| Cas {
                current: public_part(&current),
                next: None,
                first: current.certificate_pem().to_owned(),
                fingerprints: vec![fingerprint(&current)],
            });
            cas.next = Some(public_part(&next));
            cas.fingerprints.push(fingerprint(&next));
            cas.fingerprints.drain(..cas.fingerprints.len().saturating_sub(MAX_FINGERPRINTS));
            writes.push(put(names::NEXT_CA_KEY, next.seal_key(&self.ops.admission().sealer().key())));
            return Ok(writes);
        }
        // Join tokens pin the old CA, and its holder could have made them.
        for tokens in store.sys_list(names::TOKENS).chunks(MAX_TRANSACTION_OPS) {
            let deletes = tokens.iter().filter_map(|(key, _)| delete(store, key)).collect();
            if !commit(&self.ops, deletes).await? {
                return Err(try_again("the join tokens were changed concurrently"));
            }
        }
        if step == Step::Retire {
            let cas = state.cas.as_mut().ok_or_else(|| missing("CA"))?;
            cas.current = cas.next.take().ok_or_else(|| missing("CA"))?;
            let key = store.sys_get(names::NEXT_CA_KEY).ok_or_else(|| try_again("the rotation has moved on"))?;
            writes.push(put(names::CA_KEY, key.value));
            writes.extend(delete(store, names::NEXT_CA_KEY));
        }
        Ok(writes)
    }

    fn gossip_step(&self, step: Step) -> Result<Vec<Op>, ApiError> {
        let (primary, others) = keys::gossip_keys(&self.ops, &self.gossip_key)?;
        let keys = match step {
            Step::Distribute => vec![primary, Key::generate()],
            Step::Switch => others.into_iter().chain([primary]).collect(),
            Step::Reencrypt | Step::Retire => vec![primary],
        };
        Ok(vec![keys::seal_keys(&self.ops.admission().sealer().key(), names::GOSSIP_KEYS, &keys)])
    }

    fn encryption_step(&self, state: &mut KeyState, step: Step) -> Result<Vec<Op>, ApiError> {
        let (store, sealer, ids) = (self.ops.store(), self.ops.admission().sealer(), &mut state.encryption_keys);
        Ok(match step {
            Step::Distribute => {
                // Only in memory. Members store it once the record names it, and the others fetch it from this one.
                let (current, next) = (ids.first().copied().unwrap_or_else(|| sealer.key().id()), Key::generate());
                *ids = vec![current, next.id()];
                sealer.add(next);
                Vec::new()
            }
            Step::Switch => {
                ids.reverse();
                let find = |index: usize| ids.get(index).and_then(|id| sealer.find(*id));
                let (new, old) = find(0).zip(find(1)).ok_or_else(|| try_again("this member lacks the new key"))?;
                // A backup holds one key, and from now on needs both. Whoever has only the old one learns nothing.
                vec![put(SEALING_KEY_IDS, ids.concat()), keys::seal_keys(&new, names::PREVIOUS_ENCRYPTION_KEY, &[old])]
            }
            Step::Reencrypt => vec![put(SEALING_KEY_IDS, ids.first().ok_or_else(|| missing("key"))?.to_vec())],
            Step::Retire => {
                ids.truncate(1);
                let compact = put(COMPACT_SEALED_HISTORY, Vec::new());
                std::iter::once(compact).chain(delete(store, names::PREVIOUS_ENCRYPTION_KEY)).collect()
            }
        })
    }
}
