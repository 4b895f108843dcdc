//! The volumes that tie Pods to a node that is being drained.

use std::time::Duration;

use tokio::time::Instant;
use trellis_model::k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use trellis_model::node_affinity::selector_matches;
use trellis_model::{resources, storage};

use crate::error::CliError;
use crate::output;
use crate::session::{Query, Session};
use crate::verbs::volume::relocate::{self, Options};

/// How often a move that a PodDisruptionBudget refuses is tried again.
const RETRY_PERIOD: Duration = Duration::from_secs(1);

/// A bound volume that only this node can reach.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LocalVolume {
    name: String,
    /// `NAMESPACE/NAME`
    claim: String,
    provisioned: bool,
    /// The Pods of the drain that mount it, as `NAMESPACE/NAME`.
    pods: Vec<String>,
}

pub(crate) async fn local_to(session: &Session, node: &str, pods: &[Pod]) -> Result<Vec<LocalVolume>, CliError> {
    let volumes = session.list_typed(&Query::default()).await?;
    let nodes = if volumes.is_empty() { Vec::new() } else { session.list_typed(&Query::default()).await? };
    Ok(volumes.iter().filter_map(|volume| as_local(volume, node, &nodes, pods)).collect())
}

fn as_local(volume: &PersistentVolume, node: &str, nodes: &[Node], pods: &[Pod]) -> Option<LocalVolume> {
    let spec = volume.spec.as_ref().filter(|_| storage::volume_phase(volume) == "Bound")?;
    let selector = spec.node_affinity.as_ref()?.required.as_ref()?;
    let reaching = nodes.iter().filter_map(|candidate| {
        let name = candidate.metadata.name.as_deref()?;
        selector_matches(selector, name, &candidate.metadata.labels.clone().unwrap_or_default()).then_some(name)
    });
    if !reaching.eq([node]) {
        return None;
    }
    let reference = spec.claim_ref.as_ref()?;
    let (namespace, claim) = (reference.namespace.as_deref()?, reference.name.as_deref()?);
    let mut users = Vec::new();
    for pod in pods.iter().filter(|pod| pod.metadata.namespace.as_deref() == Some(namespace)) {
        match storage::claims_of(pod).find(|(_, name)| name == claim) {
            // It is deleted with its Pod, whose successor gets a new one.
            Some((mount, _)) if mount.ephemeral.is_some() => return None,
            Some(_) if !resources::is_finished(pod) => {
                users.push(format!("{namespace}/{}", pod.metadata.name.as_deref()?))
            }
            _ => {}
        }
    }
    let (name, provisioned) = (volume.metadata.name.clone()?, storage::provisioned_on(volume).is_some());
    Some(LocalVolume { name, claim: format!("{namespace}/{claim}"), provisioned, pods: users })
}

/// One warning for each volume whose Pods could not start again elsewhere.
pub(crate) fn warnings(volumes: &[LocalVolume], node: &str, moving: bool) -> Vec<String> {
    let staying = volumes.iter().filter(|volume| !(volume.pods.is_empty() || (moving && volume.provisioned)));
    let warning = |LocalVolume { claim, provisioned, pods, .. }: &LocalVolume| {
        let advice =
            if *provisioned { "use --move-volumes to move it" } else { "a static or CSI volume cannot be moved" };
        let pods = pods.join(", ");
        format!("pod {pods} will be stranded in Pending: the data of claim {claim} is on node {node} ({advice})")
    };
    staying.map(warning).collect()
}

/// What `drain --move-volumes` was asked for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moves {
    /// With a Pod selector, volumes that no selected Pod mounts stay.
    pub only_mounted: bool,
    pub dry_run: bool,
    pub deadline: Option<Instant>,
}

impl Moves {
    fn select(self, volumes: &[LocalVolume]) -> impl Iterator<Item = &LocalVolume> {
        volumes.iter().filter(move |volume| volume.provisioned && !(self.only_mounted && volume.pods.is_empty()))
    }

    /// Fails if a volume cannot move. The drain has already judged bare Pods, and waits for budgets.
    pub(crate) async fn check(self, session: &Session, volumes: &[LocalVolume]) -> Result<(), CliError> {
        let options = Options { force: true, dry_run: true, ..Options::default() };
        for volume in self.select(volumes) {
            let checked = relocate::request(session, &volume.name, &options).await;
            checked.inspect_err(|_| eprintln!("cannot move claim {}; the node stays cordoned", volume.claim))?;
        }
        Ok(())
    }

    /// Moves one at a time, so that one application at a time is down.
    pub(crate) async fn run(self, session: &Session, node: &str, volumes: &[LocalVolume]) -> Result<(), CliError> {
        let Self { dry_run, deadline, .. } = self;
        let options = Options { to: None, force: dry_run, dry_run, wait: true, deadline };
        for volume in self.select(volumes) {
            // It may have moved along with an earlier one.
            if storage::provisioned_on(&session.get_typed("", &volume.name).await?) != Some(node) {
                continue;
            }
            let mut warned = false;
            while let Err(error) = relocate::run(session, &volume.name, &options).await {
                if !error.is_disruption_budget() {
                    return Err(error);
                }
                if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                    return Err(CliError::Timeout(format!("waiting to move claim {}: {error}", volume.claim)));
                }
                if !std::mem::replace(&mut warned, true) {
                    eprintln!(
                        "Warning: retrying the move of claim {}: {}",
                        volume.claim,
                        output::escaped(&error.to_string())
                    );
                }
                tokio::time::sleep(RETRY_PERIOD).await;
            }
        }
        Ok(())
    }

    /// Whether the Pod is stopped by a move instead of being evicted first.
    pub(crate) fn stops(self, volumes: &[LocalVolume], pod: &str) -> bool {
        self.select(volumes).any(|volume| volume.pods.iter().any(|user| user == pod))
    }
}
