//! Changes the image of a workload, and changes it back.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trellis_model::{
    AnyObject, Resource,
    k8s_openapi::api::core::v1::{Container, Pod, PodSpec},
};
use trellis_proto::patience::stretched;

use super::{
    Context, Injector, Observation,
    journal::{Entry, Undo},
};
use crate::{
    Error, Result,
    backend::ChaosTarget,
    checks::convergence,
    cluster::{Client, Kubectl},
    environment::host,
    job::{self, Progress},
    objects::{self, Metadata, Objects, PodState, Replicas, Workload, text},
    plan::PodTarget,
    record::FaultRecord,
    reversal::{self, Change, Reversal},
    scenario::ImageChange,
};

const REQUEST_LIMIT: Duration = Duration::from_secs(30);

/// One container of a workload, with an image.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct ContainerImage {
    kind: String,
    namespace: String,
    name: String,
    container: String,
    image: String,
}

impl ContainerImage {
    fn workload(&self) -> Workload {
        Workload::new(&self.kind, &self.namespace, &self.name)
    }

    fn resource(&self) -> Result<Resource> {
        let unknown = || Error::Format { what: self.workload().to_string(), why: "unknown kind".to_owned() };
        Resource::from_resource_name(&self.kind).ok_or_else(unknown)
    }

    fn set_arguments(&self) -> [String; 5] {
        let Self { kind, namespace, name, container, image } = self;
        let (resource, change) = (format!("{}/{name}", kind.to_lowercase()), format!("{container}={image}"));
        ["set".to_owned(), "image".to_owned(), resource, change, format!("--namespace={namespace}")]
    }

    fn set(&self, lab: &dyn ChaosTarget) -> Result<()> {
        let command = host::cli(lab, &self.set_arguments().each_ref().map(String::as_str));
        job::run(command, stretched(REQUEST_LIMIT)).map(drop)
    }

    /// Sets the image, unless the workload is gone, and deletes the Pods that cannot run with the `replaced` one.
    /// A StatefulSet would wait for those for ever.
    pub fn roll_back(&self, lab: &dyn ChaosTarget, replaced: &str) -> Result<()> {
        let api = Client::open(lab)?;
        if api.get_any(self.resource()?, &self.namespace, &self.name)?.is_none() {
            return Ok(());
        }
        self.set(lab)?;
        for pod in api.list::<Pod>(&self.namespace, "")? {
            let is_stuck = self.kind == "StatefulSet" && PodState::of(&pod) == PodState::NotReady;
            if is_stuck && Workload::of(&pod) == self.workload() && self.image_in(pod.spec.as_ref()) == Some(replaced) {
                api.delete::<Pod>(&self.namespace, pod.name(), None)?;
            }
        }
        Ok(())
    }

    fn image_in<'a>(&self, spec: Option<&'a PodSpec>) -> Option<&'a str> {
        objects::containers(spec?).find(|container| container.name == self.container)?.image.as_deref()
    }

    /// Whether all Pods of the workload are Ready with this image.
    fn observe(&self, all: &Objects) -> Observation {
        let (workload, image) = (self.workload(), &self.image);
        let Some(object) = all.workload(&workload) else {
            return Observation::NotYet(format!("{workload} has been deleted"));
        };
        let Replicas { desired, updated, existing, observed_generation } = Replicas::of(object);
        let is_current = Some(observed_generation) >= object.meta().generation;
        if !is_current || self.image_in(object.pod_spec()) != Some(image.as_str()) {
            return Observation::NotYet(format!("{workload} does not have the image {image}"));
        }
        let progress = format!("{updated} of the {desired} Pods of {workload} have the image {image}");
        match convergence::workload_problems(all).into_iter().find(|(other, _)| *other == workload) {
            Some((_, problem)) => Observation::NotYet(format!("{progress}; {problem}")),
            None if updated == desired && existing <= desired => {
                Observation::Seen(format!("{progress}, and are Ready"))
            }
            None => Observation::NotYet(progress),
        }
    }
}

/// Whether a change of the workload's template replaces all of its Pods.
pub(crate) fn rolls_out(workload: &AnyObject) -> bool {
    match workload {
        AnyObject::Deployment(deployment) => deployment.spec.paused != Some(true),
        AnyObject::StatefulSet(set) => {
            let strategy = set.spec.update_strategy.clone().unwrap_or_default();
            let partition = strategy.rolling_update.and_then(|update| update.partition).unwrap_or(0);
            text(&strategy.type_) != "OnDelete" && partition == 0
        }
        AnyObject::DaemonSet(set) => {
            let strategy = set.spec.update_strategy.as_ref();
            strategy.is_none_or(|strategy| text(&strategy.type_) != "OnDelete")
        }
        _ => false,
    }
}

pub(super) struct Rollout {
    change: ImageChange,
    old: ContainerImage,
    undo: Option<Undo>,
    rollback: Option<Entry>,
    /// The evidence that the rollout was complete.
    completed: Option<String>,
}

impl Rollout {
    pub fn new(change: ImageChange) -> Self {
        Self { change, old: ContainerImage::default(), undo: None, rollback: None, completed: None }
    }

    fn refusal(&self, why: String) -> Error {
        Error::Format { what: self.change.workload.to_string(), why }
    }

    fn current_image(&self, cx: &Context<'_>) -> Result<ContainerImage> {
        let Workload { kind, namespace, name } = self.change.workload.clone();
        let object = cx.observed.lock().history.objects.workload(&self.change.workload).cloned();
        let object = object.ok_or_else(|| self.refusal("not found".to_owned()))?;
        if !rolls_out(&object) {
            return Err(self.refusal("it is paused, has a partition or updates only on delete".to_owned()));
        }
        let wanted = self.change.container.as_deref();
        let is_wanted = |container: &&Container| wanted.is_none_or(|name| container.name == name);
        let Some(found) = object.pod_spec().into_iter().flat_map(objects::containers).find(is_wanted) else {
            return Err(self.refusal(format!("it has no container {:?}", wanted.unwrap_or_default())));
        };
        let (container, image) = (found.name.clone(), text(&found.image).to_owned());
        Ok(ContainerImage { kind, namespace, name, container, image })
    }

    /// It must know the new image as the cluster will store it, which a webhook may rewrite.
    fn prepare_reversal(&self, kubectl: &Kubectl) -> Result<Reversal> {
        let mut args = self.new_image().set_arguments().to_vec();
        args.extend(["--dry-run=server", "--output=json"].map(String::from));
        let json = kubectl.run_within(&args, &[], stretched(REQUEST_LIMIT))?;
        let object = AnyObject::decode(self.old.resource()?, json.as_bytes());
        let object = object.map_err(|error| self.refusal(error.to_string()))?;
        let new = self.old.image_in(object.pod_spec()).unwrap_or(&self.change.image).to_owned();
        let change = Change::Image { container: self.old.container.clone(), old: self.old.image.clone(), new };
        Reversal::prepare(kubectl, &object, change)
    }

    fn new_image(&self) -> ContainerImage {
        ContainerImage { image: self.change.image.clone(), ..self.old.clone() }
    }
}

impl Injector for Rollout {
    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        self.current_image(cx)?;
        reversal::check_support(cx.lab)
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.old = self.current_image(cx)?;
        if self.old.image == self.change.image {
            return Err(self.refusal(format!("it already has the image {}", self.old.image)));
        }
        if self.change.rollback {
            self.undo = Some(match cx.lab.kubectl() {
                Some(kubectl) => Undo::Reverse(self.prepare_reversal(kubectl)?),
                None => Undo::RollBack { to: self.old.clone(), replaced: self.change.image.clone() },
            });
        }
        Ok(())
    }

    fn describe(&self, cx: &Context<'_>, _: &str, record: &mut FaultRecord) {
        let ImageChange { workload, image, .. } = &self.change;
        record.label = format!("rollout of {image} to {workload}");
        let observed = cx.observed.lock();
        let pods = observed.history.objects.pods().filter(|pod| Workload::of(pod) == *workload);
        record.pods = pods.map(|pod| PodTarget::of(pod).to_string()).collect();
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        if let Some(undo) = self.undo.take() {
            self.rollback = Some(Entry::record(cx.lab, undo)?);
        }
        self.new_image().set(cx.lab)
    }

    fn advance(&mut self, cx: &Context<'_>) -> Result<Progress> {
        match self.new_image().observe(&cx.observed.lock().history.objects) {
            Observation::Seen(evidence) => self.completed = Some(evidence),
            Observation::NotYet(why) | Observation::Masked(why) | Observation::Partly(why) => {
                return Ok(Progress::Waiting(why));
            }
        }
        Ok(Progress::Done)
    }

    fn prove_effect(&mut self, _: &Context<'_>) -> Result<Observation> {
        Observation::of_each(&self.completed, |evidence| Ok(Observation::Seen(evidence.clone())))
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.rollback.as_ref().map_or(Ok(()), |entry| entry.run(cx.lab))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        if !self.change.rollback {
            return Ok(Observation::Seen("the new image stays, as the scenario asks".to_owned()));
        }
        Ok(self.old.observe(&cx.observed.lock().history.objects))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::{deployment, pod};

    #[test]
    fn a_rollout_is_complete_when_only_ready_and_updated_pods_are_left() {
        let [kind, namespace, name, container, image] =
            ["Deployment", "default", "web", "c", "web:2"].map(String::from);
        let wanted = ContainerImage { kind, namespace, name, container, image };
        let is_complete = |image: &str, observed: u32, updated: u32, pods: &[&str]| {
            let mut web = deployment(1);
            web["metadata"]["generation"] = json!(2);
            web["spec"]["template"] = json!({"spec": {"containers": [{"name": "c", "image": image}]}});
            web["status"] = json!({"observedGeneration": observed, "updatedReplicas": updated, "replicas": pods.len()});
            let all = Objects::with(pods.iter().map(|name| pod(name, "n1")).chain([web]));
            matches!(wanted.observe(&all), Observation::Seen(_))
        };
        assert!(is_complete("web:2", 2, 1, &["new"]));
        assert!(!is_complete("web:1", 2, 1, &["old"]) && !is_complete("web:2", 1, 1, &["old"]));
        assert!(!is_complete("web:2", 2, 0, &["old"]) && !is_complete("web:2", 2, 1, &["old", "new"]));
    }
}
