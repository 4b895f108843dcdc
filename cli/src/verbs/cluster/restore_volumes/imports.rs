//! Restores volumes with plain imports, for a control plane or nodes of an earlier release.
//!
//! All volumes are marked and their Pods replaced before the first import, and the marks stay until after the last. So
//! an interrupted run can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;
use trellis_client::k8s_openapi::api::core::v1::{Node, Pod};
use trellis_client::object::{Named, Parts, items, text};
use trellis_client::{Api, Error};
use trellis_model::backup::RESTORE_PENDING;
use trellis_model::{conditions, storage};
use trellis_proto::api::{BackupVolume, ImportVolumeRequest};

use super::operation::Operation;
use super::{Candidate, inspect_all, message, unreachable_volumes};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::object::typed;
use crate::output;
use crate::session::{Deletion, Write};
use crate::verbs::cluster::left_out::{self, label};
use crate::verbs::volume::progress::Progress;
use crate::verbs::volume::upload;

/// For a Pod that is deleted with a grace period of one second.
const STOP_WITHIN: Duration = Duration::from_secs(60);
const STOP_POLL: Duration = Duration::from_millis(200);

impl Operation<'_> {
    pub(super) async fn import_all(&self) -> Result<(), CliError> {
        let cluster = left_out::list(self.session).await?;
        let mut candidates = Vec::new();
        for target in self.targets {
            let volume = cluster.iter().find(|volume| volume.metadata.name.as_ref() == Some(&target.volume));
            let node = volume.and_then(storage::provisioned_on).unwrap_or_default().to_owned();
            let claim = self.archives.volumes[target.archive].id.claim.clone();
            candidates.push(Candidate::new(
                target.archive,
                BackupVolume { name: target.volume.clone(), claim, node },
                self.args,
            ));
        }
        inspect_all(self.session, &mut candidates, self.args).await?;
        unreachable_volumes(&candidates, self.resume)?;
        let names = candidates.iter().flat_map(|candidate| &candidate.usage).flat_map(|usage| &usage.pods);
        let pods: BTreeSet<_> = names.filter_map(|pod| pod.split_once('/')).collect();
        if candidates.len() > 1 {
            for (namespace, name) in &pods {
                self.check_replaceable(namespace, name).await?;
            }
        }
        let imported = self.replace_together(&candidates, pods).await;
        imported.inspect_err(|_| eprintln!("The restore is incomplete. To continue, run `{}`.", self.resume))
    }

    async fn replace_together(&self, candidates: &[Candidate], pods: BTreeSet<(&str, &str)>) -> Result<(), CliError> {
        // The import of a single volume restarts its containers by itself.
        if candidates.len() > 1 {
            for candidate in candidates {
                self.mark(&candidate.id.name, "true".into()).await?;
            }
            for (namespace, name) in pods {
                self.replace_pod(namespace, name).await?;
            }
        }
        for candidate in candidates {
            self.import(candidate).await?;
        }
        for candidate in candidates {
            self.mark(&candidate.id.name, Value::Null).await?;
        }
        Ok(())
    }

    /// Deletes a Pod, and creates it again unless a controller does.
    async fn replace_pod(&self, namespace: &str, name: &str) -> Result<(), CliError> {
        let Some((pod, object)) = self.pod(namespace, name).await? else { return Ok(()) };
        // Its data is about to be replaced, so it needs no time to save any.
        let grace_seconds = i64::from(!self.is_given_up(text(&pod.spec().node_name)).await?);
        let deletion =
            Deletion { grace_period_seconds: Some(grace_seconds), uid: pod.uid().into(), ..Deletion::default() };
        self.session.remove(Kind::POD, namespace, name, &deletion).await?;
        let deadline = Instant::now() + STOP_WITHIN;
        while self.pod(namespace, name).await?.is_some_and(|(now, _)| now.uid() == pod.uid()) {
            if Instant::now() >= deadline {
                return Err(CliError::Timeout(format!("waiting for Pod {namespace}/{name} to stop")));
            }
            tokio::time::sleep(STOP_POLL).await;
        }
        let Some(mut successor) = successor(&pod, &object) else { return Ok(()) };
        if grace_seconds == 0 {
            successor["spec"]["nodeName"] = Value::Null;
        }
        let created = self.session.write(Write::Create, Kind::POD, &successor, false).await;
        let manifest = output::escaped(&successor.to_string());
        created
            .map(drop)
            .inspect_err(|_| eprintln!("Pod {namespace}/{name} was deleted. Create it again from:\n{manifest}"))
    }

    /// Whether the node is mapped to another and is down, so that it will not confirm that a Pod has stopped.
    async fn is_given_up(&self, node: &str) -> Result<bool, CliError> {
        if self.args.map_node.iter().all(|(old, _)| old != node) {
            return Ok(false);
        }
        let node = Api::<Node>::all(self.session.conn()?).get_opt(node).await?;
        Ok(node.is_none_or(|node| !conditions::is_true(node.status().conditions.as_ref(), "Ready")))
    }

    /// Fails if replacing the Pod would lose it, or its data.
    async fn check_replaceable(&self, namespace: &str, name: &str) -> Result<(), CliError> {
        let Some((pod, object)) = self.pod(namespace, name).await? else { return Ok(()) };
        let why = if has_ephemeral_volume(&pod) {
            "its ephemeral volumes would be deleted with it".to_owned()
        } else {
            let Some(successor) = successor(&pod, &object) else { return Ok(()) };
            match self.session.write(Write::Create, Kind::POD, &successor, true).await {
                Err(error) if !is_caused_by_predecessor(&error) => message(&error),
                _ => return Ok(()),
            }
        };
        Err(CliError::Local(format!(
            "cannot recreate Pod {namespace}/{name}: {why}. No volume was changed. Finish the upgrade first, or restore \
             one claim at a time with `{} --claim NAMESPACE/NAME`, which deletes no Pod.",
            self.resume
        )))
    }

    /// Also as JSON, which has the fields of newer releases.
    async fn pod(&self, namespace: &str, name: &str) -> Result<Option<(Pod, Value)>, CliError> {
        let Some(object) = self.session.get_opt(Kind::POD, namespace, name).await? else { return Ok(None) };
        Ok(Some((typed(&object)?, object)))
    }

    async fn import(&self, candidate: &Candidate) -> Result<(), CliError> {
        let Candidate { archive, id, new_node, .. } = candidate;
        let request = ImportVolumeRequest {
            volume: id.name.clone(),
            replace: candidate.may_lose_data(),
            node: new_node.clone().unwrap_or_default(),
            ..ImportVolumeRequest::default()
        };
        let node = new_node.as_ref().unwrap_or(&id.node).clone();
        let name = output::escaped(&label(&BackupVolume { node, ..id.clone() }));
        let progress = Progress::new(&name, self.archives.volumes[*archive].bytes);
        let uploaded = upload(self.session, request, self.archives.open(*archive)?, &progress).await;
        progress.clear();
        uploaded?;
        eprintln!("Restored {name}.");
        Ok(())
    }

    /// Sets the annotation, or removes it for `null`.
    async fn mark(&self, volume: &str, value: Value) -> Result<(), CliError> {
        let patch = json!({"metadata": {"annotations": {RESTORE_PENDING: value}}});
        self.session.patch(Kind::VOLUME, "", volume, &patch, false).await.map(drop)
    }
}

/// The manifest that recreates a Pod, unless a controller does that or it is being deleted.
fn successor(pod: &Pod, object: &Value) -> Option<Value> {
    if pod.controller().is_some() || pod.is_deleted() {
        return None;
    }
    let (metadata, mut spec) = (&pod.metadata, object["spec"].clone());
    spec["ephemeralContainers"] = Value::Null;
    Some(json!({"apiVersion": "v1", "kind": "Pod", "spec": spec, "metadata": {
        "namespace": metadata.namespace, "name": metadata.name, "labels": metadata.labels,
        "annotations": metadata.annotations, "ownerReferences": metadata.owner_references}}))
}

fn has_ephemeral_volume(pod: &Pod) -> bool {
    items(&pod.spec().volumes).any(|volume| volume.ephemeral.is_some())
}

/// Whether a dry run failed only because the old Pod still has the name, or uses the quota.
fn is_caused_by_predecessor(error: &CliError) -> bool {
    let CliError::Server(status) = error else { return false };
    matches!((&**status).into(), Error::AlreadyExists(_) | Error::QuotaExceeded(_))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tonic::Status;

    use super::*;

    #[test]
    fn ephemeral_volumes_and_failing_admission_keep_a_pod_from_being_replaced() {
        let pod = |source: &str| typed(&json!({"spec": {"volumes": [{"name": "data", source: {}}]}})).unwrap();
        assert!(has_ephemeral_volume(&pod("ephemeral")));
        assert!(!has_ephemeral_volume(&pod("persistentVolumeClaim")));
        assert!(is_caused_by_predecessor(&Status::already_exists("db").into()));
        assert!(!is_caused_by_predecessor(&Status::internal("failed calling webhook").into()));
    }
}
