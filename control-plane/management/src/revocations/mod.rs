//! Keeps a restore from readmitting those whom the member refused before it.
//!
//! [`records`] keeps the revocations of certificates and join tokens, and [`accounts`] those of ServiceAccount tokens.
//! [`readmitted`] names whoever they cannot keep out: everyone, unless the member's state is known to be the latest.

mod accounts;
mod readmitted;
mod records;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::ensure;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{Sealer, now_millis};
use trellis_apiserver::settings;
use trellis_base::reader;
use trellis_base::reader::has_peers;
use trellis_model::Resource;
use trellis_model::settings::oidc::ISSUER_URL;
use trellis_proto::recovery::RestoredAccess;
use trellis_store::{Command, Key, Op, Store, Versioned};

use self::records::Records;
use crate::pki::token_secrets;

const MAX_LISTED: usize = 200;

/// How much of the member's state could be read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Extent {
    Complete,
    /// It may lack later revocations.
    #[default]
    Partial,
}

/// The objects of the member's state whose deletion takes access away.
type Objects = HashMap<Key, Arc<Versioned>>;

/// What a member knew about access before a restore. The default is that of a new machine.
#[derive(Debug, Default)]
pub struct Revocations {
    extent: Extent,
    cluster_uid: Option<String>,
    revision: u64,
    records: Records,
    objects: Objects,
    /// Its peers may have committed revocations that it never received.
    may_lag: bool,
    oidc_issuer: String,
}

impl Revocations {
    pub fn of(member: &Store, extent: Extent) -> Self {
        let kinds = [
            Resource::ServiceAccount,
            Resource::Role,
            Resource::ClusterRole,
            Resource::RoleBinding,
            Resource::ClusterRoleBinding,
            Resource::Node,
        ];
        let found = kinds.into_iter().flat_map(|kind| reader::all(member, kind)).chain(token_secrets::all(member));
        Self {
            extent,
            cluster_uid: cluster_uid(member),
            revision: member.revision(),
            records: Records::of(member),
            may_lag: has_peers(member),
            oidc_issuer: settings::read(member).get(&ISSUER_URL),
            objects: found.map(|object| (object.key.clone(), object)).collect(),
        }
    }

    /// Leaves out what the backup knows better. Call it before anything is written to `backup`.
    #[must_use]
    pub fn since(mut self, backup: &Store) -> Self {
        // `node reset --keep-data` can leave another cluster's data behind.
        if self.cluster_uid != cluster_uid(backup) {
            return Self::default();
        }
        if self.revision < backup.revision() {
            self.extent = Extent::Partial;
        }
        self.records.retain_current(backup);
        self
    }

    /// Rewrites a store that is renumbered, but not replicated yet.
    pub fn carry_over(&self, restored: &Store, sealer: &Sealer) -> anyhow::Result<RestoredAccess> {
        apply(restored, self.records.of_people(restored))?;
        let mut readmitted = Vec::new();
        if self.extent == Extent::Complete {
            apply(restored, self.records.of_machines(restored, &self.objects))?;
            apply(restored, self.records.of_join_tokens(restored))?;
            apply(restored, accounts::renew_accounts(restored, &self.objects, sealer)?)?;
            apply(restored, accounts::renew_secrets(restored, &self.objects, sealer)?)?;
            readmitted.extend(readmitted::by_objects(restored, &self.objects)?);
        }
        let is_latest = self.extent == Extent::Complete && !self.may_lag;
        if !is_latest {
            apply(restored, Records::default().of_join_tokens(restored))?;
            readmitted.extend(readmitted::everyone(restored)?);
        }
        let issuer = settings::read(restored).get(&ISSUER_URL);
        if !issuer.is_empty() && (!is_latest || issuer != self.oidc_issuer) {
            readmitted.insert(0, format!("the users of the OpenID Connect provider {issuer}"));
        }
        let unlisted = readmitted.len().saturating_sub(MAX_LISTED);
        readmitted.truncate(MAX_LISTED);
        Ok(RestoredAccess { kept_revocations: is_latest, readmitted, unlisted })
    }
}

fn cluster_uid(store: &Store) -> Option<String> {
    let namespace = store.get(&key_of(Resource::Namespace, "", "kube-system"))?;
    Some(namespace.object.index.uid.clone())
}

fn apply(store: &Store, writes: Vec<Op>) -> anyhow::Result<()> {
    let commands = writes.into_iter().map(|write| (0, Command::new(now_millis(), vec![write])));
    for outcome in store.apply_commands(commands.collect()) {
        ensure!(outcome.done().is_some(), "cannot keep a revocation: {outcome:?}");
    }
    Ok(())
}
