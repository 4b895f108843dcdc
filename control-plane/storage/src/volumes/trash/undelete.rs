//! Finds or creates the claims that entries of the trash go into. A restore then puts the data in place.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use tokio::time::{Instant, sleep};
use trellis_apiserver::audit;
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::delete::DeleteArgs;
use trellis_apiserver::ops::{ApiError, Call, Target, WriteOptions, WriteRequest};
use trellis_base::reader;
use trellis_controllers::reconcile::{Item, Now};
use trellis_model::{AnyObject, Resource, backup, storage};
use trellis_proto::api::{TrashEntry, UndeleteReply, UndeleteRequest, UndeletedVolume};
use trellis_proto::patience::stretched;
use trellis_store::{Op, When};

use super::{POLL_PERIOD, TrashAccess, objects};
use crate::volumes::admission::{Action, Operation, annotate};
use crate::volumes::restore::{TrashSource, describe_undelete};
use crate::volumes::{Refusal, SYSTEM, Volume, VolumeError, VolumeOps, node_of, refuse_if_moving};

pub const MAX_UNDELETED_VOLUMES: usize = 256;
const BIND_TIMEOUT: Duration = Duration::from_secs(30);

/// An entry, and the claim that gets it.
struct Undelete {
    entry: TrashEntry,
    claim: String,
    /// The claim's volume, unless the undelete creates it.
    replaced: Option<Volume>,
}

impl Undelete {
    fn volume_name(&self) -> String {
        match &self.replaced {
            Some(volume) => volume.name().to_owned(),
            None => objects::volume_name(&self.entry, &self.claim),
        }
    }

    fn claim_target(&self) -> Target {
        Target::new(Resource::PersistentVolumeClaim, &self.entry.namespace, &self.claim)
    }
}

impl VolumeOps {
    /// Returns once the data is in place. It continues if the caller goes away, and repeating it resumes it.
    pub async fn undelete(
        &self,
        caller: &Caller,
        request: UndeleteRequest,
        access: TrashAccess,
    ) -> Result<UndeleteReply, VolumeError> {
        let (ops, caller) = (self.clone(), caller.clone());
        let work = async move { ops.undelete_now(&caller, &request, access).await };
        let task = tokio::spawn(audit::scope(audit::current(), work));
        task.await.map_err(|error| ApiError::Internal(error.to_string()))?
    }

    async fn undelete_now(
        &self,
        caller: &Caller,
        request: &UndeleteRequest,
        access: TrashAccess,
    ) -> Result<UndeleteReply, VolumeError> {
        validate(request)?;
        let ids: Vec<&str> = request.items.iter().map(|item| item.id.as_str()).collect();
        annotate("trash-entries", &ids.join(","));
        self.sync().await?;
        let undeletes = self.plan_undelete(request, access).await?;
        annotate("volumes", &Vec::from_iter(undeletes.iter().map(Undelete::volume_name)).join(","));
        let description = describe_undelete(&ids);
        self.check_no_other_restore(&description)?;
        for undelete in &undeletes {
            self.admit_undelete(caller, undelete).await?;
        }
        self.create_claims(caller, &undeletes).await?;

        let (mut sources, mut reply) = (Vec::new(), UndeleteReply::default());
        for undelete in undeletes {
            let volume = match undelete.replaced {
                Some(volume) => volume,
                None => self.create_volume(&undelete.entry, &undelete.claim).await?,
            };
            let (name, node) = (volume.name().to_owned(), node_of(&volume).to_owned());
            reply.volumes.push(UndeletedVolume { claim: undelete.claim, volume: name, node });
            let needs_space = !objects::can_rename(&undelete.entry, &volume.object);
            sources.push(TrashSource { entry: undelete.entry, volume, needs_space });
        }
        self.restore_from_trash(caller, description, &sources).await?;
        // Those that were copied are still there.
        for TrashSource { entry, .. } in &sources {
            if let Err(error) = self.purge_on_node(entry).await {
                tracing::warn!(id = entry.id, %error, "an undeleted entry stays in the trash until it expires");
            }
        }
        Ok(reply)
    }

    async fn plan_undelete(
        &self,
        request: &UndeleteRequest,
        access: TrashAccess,
    ) -> Result<Vec<Undelete>, VolumeError> {
        let mut by_node = BTreeMap::new();
        let nodes: BTreeSet<&String> = request.items.iter().map(|item| &item.node).collect();
        for node in nodes {
            by_node.insert(node, self.usable_trash_of(node, &request.namespace, access).await?);
        }
        let namespace = reader::get::<Namespace>(self.ops().store(), "", &request.namespace);
        if namespace.is_none_or(|namespace| namespace.deleting()) {
            return Err(Refusal::NamespaceDeleted(request.namespace.clone()).into());
        }
        let mut undeletes = Vec::new();
        for item in &request.items {
            let entry = by_node[&item.node].find(&item.id)?.clone();
            let replaced = self.volume_to_replace(&entry, &item.claim, request.replace)?;
            undeletes.push(Undelete { entry, claim: item.claim.clone(), replaced });
        }
        Ok(undeletes)
    }

    /// `None` if the claim does not exist, or is left from an unfinished undelete of this entry.
    fn volume_to_replace(&self, entry: &TrashEntry, name: &str, replace: bool) -> Result<Option<Volume>, VolumeError> {
        let Some(claim) = self.claim(entry, name) else { return Ok(None) };
        if claim.deleting() {
            return Err(Refusal::ClaimDeleting(name.to_owned()).into());
        }
        let own_name = objects::volume_name(entry, name);
        if storage::volume_name(&claim.object) == Some(&own_name) {
            let volume = reader::get::<PersistentVolume>(self.ops().store(), "", &own_name);
            if volume.is_none_or(|volume| backup::awaits_restore(&volume.object)) {
                return Ok(None);
            }
        }
        if !replace {
            return Err(Refusal::ClaimExists(name.to_owned()).into());
        }
        let volume = self.bound_volume(&claim)?.ok_or_else(|| Refusal::ClaimUnbound(name.to_owned()))?;
        refuse_if_moving(&volume)?;
        if !self.has_trash(node_of(&volume)) {
            return Err(Refusal::Outdated(node_of(&volume).to_owned()).into());
        }
        Ok(Some(volume))
    }

    fn claim(&self, entry: &TrashEntry, name: &str) -> Option<Item<PersistentVolumeClaim>> {
        reader::get(self.ops().store(), &entry.namespace, name)
    }

    fn bound_volume(&self, claim: &Item<PersistentVolumeClaim>) -> Result<Option<Volume>, VolumeError> {
        let name = storage::volume_name(&claim.object).filter(|_| storage::claim_phase(&claim.object) == "Bound");
        let volume = name.map(|name| self.provisioned(name)).transpose()?;
        Ok(volume.filter(|volume| storage::claim_uid(&volume.object) == Some(claim.uid())))
    }

    async fn admit_undelete(&self, caller: &Caller, undelete: &Undelete) -> Result<(), ApiError> {
        let operation = Operation::begin(caller, Action::Undelete { replace: undelete.replaced.is_some() }, false);
        let new_volume = || objects::for_admission(&undelete.entry, &undelete.volume_name(), &undelete.claim);
        let volume = undelete.replaced.clone().unwrap_or_else(new_volume);
        self.admit_replacement(&operation, &volume, node_of(&volume)).await
    }

    /// Creates the missing claims as the caller, so that quotas, policies and webhooks apply. If one is refused, those
    /// before it are deleted again; they have no volume yet.
    async fn create_claims(&self, caller: &Caller, undeletes: &[Undelete]) -> Result<(), ApiError> {
        let (ops, options) = (self.ops(), WriteOptions::default());
        let mut created = Vec::new();
        for undelete in undeletes {
            if undelete.replaced.is_some() || self.claim(&undelete.entry, &undelete.claim).is_some() {
                continue;
            }
            let (target, claim) = (undelete.claim_target(), objects::claim(&undelete.entry, &undelete.claim));
            let json = AnyObject::from(claim).encode();
            if let Err(refusal) = ops.write(Call::new(caller, &target, &options), WriteRequest::create(&json)).await {
                for target in created {
                    ops.delete(&SYSTEM, &target, &DeleteArgs::default(), &options).await?;
                }
                return Err(refusal);
            }
            created.push(target);
        }
        Ok(())
    }

    /// Creates the volume that the claim names, and waits until they are bound.
    async fn create_volume(&self, entry: &TrashEntry, claim_name: &str) -> Result<Volume, VolumeError> {
        let name = objects::volume_name(entry, claim_name);
        let deadline = Instant::now() + stretched(BIND_TIMEOUT);
        while Instant::now() < deadline {
            self.ops().backend().read_barrier().await?;
            let claim = self.claim(entry, claim_name).ok_or_else(|| Refusal::ClaimDeleting(claim_name.to_owned()))?;
            if storage::volume_name(&claim.object) != Some(&name) {
                return Err(Refusal::ClaimExists(claim_name.to_owned()).into());
            }
            if let Some(volume) = self.bound_volume(&claim)? {
                return Ok(volume);
            }
            // The volume of an earlier attempt, whose claim was deleted, may take a moment to go.
            self.transact(|transaction| {
                if reader::get::<PersistentVolume>(self.ops().store(), "", &name).is_none() {
                    let volume = objects::volume(entry, &name, claim_name, Some(claim.uid()));
                    let prepared = self.ops().admission().prepare_create(volume.into(), Now::read().wall)?;
                    transaction.push(Op::Put { key: prepared.key, when: When::Absent, object: prepared.stored });
                }
                Ok(())
            })
            .await?;
            sleep(POLL_PERIOD).await;
        }
        Err(Refusal::ClaimUnbound(claim_name.to_owned()).into())
    }
}

fn validate(request: &UndeleteRequest) -> Result<(), ApiError> {
    let count = request.items.len();
    if !(1..=MAX_UNDELETED_VOLUMES).contains(&count) {
        return Err(ApiError::BadRequest(format!(
            "an undelete takes 1 to {MAX_UNDELETED_VOLUMES} entries, not {count}"
        )));
    }
    let (mut ids, mut claims) = (BTreeSet::new(), BTreeSet::new());
    for item in &request.items {
        if !ids.insert(&item.id) {
            return Err(ApiError::BadRequest(format!("trash entry {:?} is named more than once", item.id)));
        }
        if !claims.insert(&item.claim) {
            return Err(ApiError::BadRequest(format!("claim {:?} can get only one trash entry", item.claim)));
        }
    }
    Ok(())
}
