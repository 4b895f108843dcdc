//! Compares a Namespace in a backup with the cluster. Pure.

use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use trellis_apiserver::admission::{has_finalizers, restored_services, set_propagation};
use trellis_base::token_secret;
use trellis_model::storage::{self, CLAIM_PROTECTION};
use trellis_model::{AnyObject, Resource, batch, conditions, virtual_ip};
use trellis_proto::api::namespace_restore_change::Action;
use trellis_proto::api::{NamespaceRestoreChange, NamespaceRestoreOptions, NamespaceRestorePlan};

use super::contents::{Contents, Objects, key, name_of};
use super::selection::{self, is_derived, is_pod, owners, retain_owners};
use super::writes::Write;
use super::{claims, copy, dependencies, pause, pods};

#[derive(Clone, Copy)]
pub(super) struct Input<'a> {
    pub saved: &'a Contents,
    pub current: &'a Contents,
    pub options: &'a NamespaceRestoreOptions,
    pub now: Timestamp,
    pub new_uid: fn() -> String,
}

impl Input<'_> {
    /// The UID of a Namespace that only has the name of the backup's. The restore replaces it, because the UID decides
    /// whose trash the restored RoleBindings give access to.
    pub(crate) fn replaced_namespace_uid(&self) -> Option<&str> {
        let (saved, existing) = (self.saved.namespace.as_ref()?, self.current.namespace.as_ref()?);
        (self.saved.copy_of.is_none() && saved.uid() != existing.uid()).then(|| existing.uid())
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub report: NamespaceRestorePlan,
    /// See [`claims::VolumeWrites`].
    pub placeholders: Vec<Write>,
    /// Without the annotation that pauses it.
    pub namespace: Option<Write>,
    /// Removes the Services that hold another's address. One transaction cannot both free and allocate it.
    pub displaced: Vec<Write>,
    /// Everything else but Pods, in order. The writes of a group commit together.
    pub groups: Vec<Vec<Write>>,
}

pub(super) fn change(action: Action, object: &AnyObject) -> NamespaceRestoreChange {
    let (kind, name) = (object.kind().name().to_owned(), object.name().to_owned());
    NamespaceRestoreChange { action: action.into(), kind, name }
}

/// `wanted` comes from [`selection::select`].
pub(super) fn plan(input: &Input<'_>, mut wanted: Objects) -> Plan {
    let mut plan = Plan::default();
    plan.check_cluster(input);
    plan.restore_namespace(input);
    plan.restore_definitions(input, &wanted);
    pods::stop(input, u64::MAX, &mut plan.report);
    pods::describe(input, &wanted, &mut plan.report);
    dependencies::report(input, &mut plan.report);
    let mut volumes = claims::plan(input, &mut wanted, &mut plan.report);
    plan.placeholders = volumes.placeholders;
    plan.groups.extend(volumes.retained.into_iter().map(|write| vec![write]));

    let mut ordered: Vec<&AnyObject> = wanted.values().filter(|object| object.kind() != Resource::Pod).collect();
    ordered.sort_by_key(|object| rank(object.kind()));
    for saved in ordered {
        let mut group = Vec::from_iter(plan.restore_object(input, saved));
        if saved.kind() == Resource::PersistentVolumeClaim {
            // Even if it is unchanged: it may be deleted before its volume is written.
            if group.is_empty() {
                group.extend(input.current.objects.get(&key(saved)).cloned().map(Write::Update));
            }
            group.extend(volumes.bindings.remove(saved.name()));
        }
        plan.groups.push(group);
    }
    plan.delete_newer(input, &wanted);
    let services: Vec<&Service> = wanted.values().filter_map(AnyObject::downcast_ref).collect();
    for held in input.current.all::<Service>() {
        if services.iter().any(|other| name_of(*other) != name_of(held) && restored_services::overlap(held, other)) {
            plan.displaced.push(Write::Remove(held.clone().into()));
        }
    }
    plan
}

/// What a controller would create if it were missing comes before that controller's object.
fn rank(kind: Resource) -> u8 {
    match kind {
        Resource::PersistentVolumeClaim | Resource::ServiceAccount => 0,
        Resource::ReplicaSet | Resource::Job => 2,
        _ if kind.is_custom() => 4,
        _ if !kind.info().pod_spec_path.is_empty() => 3,
        _ => 1,
    }
}

impl Plan {
    fn check_cluster(&mut self, input: &Input<'_>) {
        let Input { saved, current, options, .. } = input;
        let [then, now] = [saved, current].map(|contents| contents.cluster_uid(Resource::Namespace, "kube-system"));
        if then != now {
            self.report.warnings.push("the backup is of another cluster".to_owned());
        }
        for node in options.node_map.values().filter(|node| !current.ready_nodes.contains(*node)) {
            self.report.blockers.push(format!("--map-node: the cluster has no Ready node {node:?}"));
        }
        let knows = |contents: &Contents, node: &str| {
            contents.cluster_uid(Resource::Node, node).is_some()
                || contents.volumes.values().any(|volume| storage::provisioned_on(volume) == Some(node))
        };
        for node in options.node_map.keys().filter(|node| !knows(saved, node) && !knows(current, node)) {
            let why = format!("neither the backup nor the cluster has a node {node:?}");
            self.report.warnings.push(format!("--map-node has no effect: {why}"));
        }
    }

    fn restore_namespace(&mut self, input: &Input<'_>) {
        let Some(mut saved) = input.saved.namespace.clone() else { return };
        let Some(existing) = &input.current.namespace else {
            selection::follow_cluster_owners(&mut saved, input.saved, input.current, &mut self.report.warnings);
            self.report.changes.push(change(Action::Create, &saved));
            self.namespace = Some(Write::Create(saved));
            return;
        };
        self.report.blockers.extend(copy::blocker(input.saved, input.current));
        if existing.meta().deletion_timestamp.is_some() {
            let name = existing.name();
            self.report.terminating = true;
            self.report.blockers.push(format!(
                "Namespace {name} is terminating; `trellis describe namespace {name}` shows what it is waiting for"
            ));
        }
        let mut existing = existing.clone();
        pause::annotate(&mut existing, None);
        let mut restored = existing.clone();
        restored.meta_mut().labels.clone_from(&saved.meta().labels);
        restored.meta_mut().annotations.clone_from(&saved.meta().annotations);
        if input.replaced_namespace_uid().is_some() {
            restored.meta_mut().uid.clone_from(&saved.meta().uid);
            restored.meta_mut().creation_timestamp.clone_from(&saved.meta().creation_timestamp);
            self.report.warnings.push(format!(
                "Namespace {} is not the one in the backup, and gets that one's UID; only administrators keep access \
                 to its present trash",
                existing.name()
            ));
        }
        if restored != existing {
            self.report.changes.push(change(Action::Replace, &restored));
        }
        self.namespace = Some(Write::Update(restored));
    }

    /// Creates the definitions that are gone. One that exists also serves other Namespaces, and is not changed.
    fn restore_definitions(&mut self, input: &Input<'_>, wanted: &Objects) {
        let custom = wanted.values().filter(|object| object.kind().is_custom());
        let versions: BTreeSet<_> = custom.map(|object| (object.kind(), object.api_version())).collect();
        let mut created = BTreeSet::new();
        for (kind, api_version) in versions {
            let Some(saved) = input.saved.definition(kind) else { continue };
            let (name, version) = (name_of(saved), api_version.rsplit('/').next().unwrap_or_default());
            let problem = match input.current.definition(kind) {
                Some(crd) if crd.metadata.deletion_timestamp.is_some() => "is being deleted".to_owned(),
                Some(crd) if crd.spec.scope != saved.spec.scope => "is now cluster-scoped".to_owned(),
                Some(crd) if crd.spec.versions.iter().all(|known| known.name != version) => {
                    format!("no longer has version {version}; add it to spec.versions")
                }
                Some(_) => continue,
                None if input.current.cluster_uid(Resource::CustomResourceDefinition, name).is_some() => {
                    "now defines another kind".to_owned()
                }
                None => {
                    if created.insert(name) {
                        let mut definition = AnyObject::from(saved.clone());
                        undelete(&mut definition);
                        definition.meta_mut().owner_references = None;
                        self.report.changes.push(change(Action::Create, &definition));
                        self.groups.push(vec![Write::Create(definition)]);
                    }
                    continue;
                }
            };
            let kind = kind.name();
            self.report
                .blockers
                .push(format!("the backup has a {kind}, but CustomResourceDefinition {name} {problem}"));
        }
    }

    fn restore_object(&mut self, input: &Input<'_>, saved: &AnyObject) -> Option<Write> {
        let existing = input.current.objects.get(&key(saved));
        let same = existing.filter(|existing| existing.uid() == saved.uid());
        let mut object = saved.clone();
        undelete(&mut object);
        // Its Pod is about to be replaced.
        retain_owners(object.meta_mut(), |owner| !is_pod(owner));
        if let AnyObject::Secret(secret) = &mut object
            && token_secret::keep_current(secret, same.and_then(AnyObject::downcast_ref))
            && input.saved.copy_of.is_none()
        {
            let name = saved.name();
            self.report
                .warnings
                .push(format!("Secret {name} gets a new token; update the clients that have the old one"));
        }
        let mut object = self.with_status(object, same, input.now);
        if let Some(same) = same {
            let (meta, current) = (object.meta_mut(), same.meta());
            meta.resource_version.clone_from(&current.resource_version);
            meta.generation = current.generation;
            let managed_fields = std::mem::replace(&mut meta.managed_fields, current.managed_fields.clone());
            if object == *same {
                self.report.unchanged_objects += 1;
                return None;
            }
            object.meta_mut().managed_fields = managed_fields;
            object.meta_mut().generation = current.generation.max(saved.meta().generation).map(|last| last + 1);
        }
        self.report.changes.push(change(if existing.is_some() { Action::Replace } else { Action::Create }, &object));
        Some(match existing {
            None => Write::Create(object),
            // It may be bound meanwhile, to a volume that this plan does not retain.
            Some(claim @ AnyObject::PersistentVolumeClaim(_)) => {
                object.meta_mut().resource_version.clone_from(&claim.meta().resource_version);
                Write::Update(object)
            }
            Some(_) => Write::Overwrite(object),
        })
    }

    /// The status of a Job or a custom resource is state, and is restored. Other statuses describe the present.
    fn with_status(&mut self, mut object: AnyObject, same: Option<&AnyObject>, now: Timestamp) -> AnyObject {
        match (&mut object, same) {
            (AnyObject::Job(job), _) if batch::finished(job).is_some() => {}
            (AnyObject::Job(job), Some(AnyObject::Job(current))) if batch::finished(current).is_some() => {
                let name = name_of(&**job);
                self.report.warnings.push(format!("Job {name} has finished since the backup, and does not run again"));
                job.spec.clone_from(&current.spec);
                job.status.clone_from(&current.status);
            }
            (AnyObject::Job(job), _) => {
                // activeDeadlineSeconds counts from here.
                let status = job.status.get_or_insert_default();
                status.start_time = status.start_time.take().map(|_| Time(now));
            }
            // The runs since the backup are not made up for.
            (AnyObject::CronJob(cron), None) => {
                cron.status.get_or_insert_default().last_schedule_time = Some(Time(now))
            }
            // The target's replicas go back too, and only this condition tells an idle target from a stopped one.
            (AnyObject::HorizontalPodAutoscaler(saved), Some(AnyObject::HorizontalPodAutoscaler(current)))
                if has_scaled_to_zero(saved) != has_scaled_to_zero(current) => {}
            // Its allocation is settled already.
            (AnyObject::Service(service), _) if virtual_ip::address(service).is_some() => {}
            (AnyObject::Custom(_), _) | (_, None) => {}
            (_, Some(same)) => return object.with_status_of(same),
        }
        object
    }

    fn delete_newer(&mut self, input: &Input<'_>, wanted: &Objects) {
        for (key, object) in &input.current.objects {
            if wanted.contains_key(key) || object.kind() == Resource::Pod || is_derived(object, input.current) {
                continue;
            }
            let finalizers = object.meta().finalizers.iter().flatten().filter(|name| *name != CLAIM_PROTECTION);
            for finalizer in finalizers {
                let (kind, name) = (object.kind().name(), object.name());
                self.report.warnings.push(format!("{kind} {name} stays until its finalizer {finalizer} is removed"));
            }
            if object.meta().deletion_timestamp.is_some() || owners(object.meta()).iter().any(is_pod) {
                continue;
            }
            self.report.changes.push(change(Action::Delete, object));
            let object = object.clone();
            let write = if has_finalizers(&object) {
                Write::Terminate { object, grace_seconds: 0 }
            } else {
                Write::Remove(object)
            };
            self.groups.push(vec![write]);
        }
    }
}

fn has_scaled_to_zero(autoscaler: &HorizontalPodAutoscaler) -> bool {
    conditions::is_true(autoscaler.status.as_ref().and_then(|status| status.conditions.as_ref()), "ScaledToZero")
}

fn undelete(object: &mut AnyObject) {
    let meta = object.meta_mut();
    if meta.deletion_timestamp.take().is_some() {
        meta.deletion_grace_period_seconds = None;
        set_propagation(meta, None);
    }
}
