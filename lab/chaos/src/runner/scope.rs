//! Which workloads are the application under test, and which of them each check depends on.

use std::{borrow::Cow, collections::BTreeSet, fs::File, io::Read, path::Path};

use trellis_model::{
    AnyObject, Resource,
    k8s_openapi::api::{
        core::v1::{PersistentVolume, Pod},
        networking::v1::Ingress,
    },
};

use super::Runner;
use crate::{
    Result,
    admission::guard,
    application::sources,
    data,
    dependencies::{self, Dependencies, Graph},
    environment::{host_paths, ingress},
    faults,
    objects::{Metadata, Objects, Workload},
    record::OffDiskPath,
    scenario::{Fault, Probe, Survival, document, manifest},
    survival::{Rules, Volumes},
};

/// Only the start of a script is searched for names.
const MAX_FILE_BYTES: u64 = 4 << 20;

#[derive(Default)]
pub(super) struct Scope {
    pub graph: Graph,
    pub application: BTreeSet<Workload>,
    /// In the order of the scenario's checks.
    pub checks: Vec<Dependencies>,
    /// In the order of its data checks.
    pub data: Vec<Dependencies>,
    pub off_disk_paths: BTreeSet<OffDiskPath>,
    pub volumes: Volumes,
    pub survival: Option<Rules>,
}

/// The running application, from which faults can be planned.
pub(crate) struct Deployed<'a> {
    /// Also the PersistentVolumes and PodDisruptionBudgets.
    pub objects: &'a Objects,
    pub application: &'a BTreeSet<Workload>,
    /// The workloads that a check names.
    pub checked: &'a BTreeSet<Workload>,
    /// Refuses faults that the lab cannot inject, or not into their targets.
    pub accepts: &'a dyn Fn(&[Fault]) -> Result<()>,
}

impl Runner<'_> {
    pub(super) fn offer_to<T>(&self, plan: impl FnOnce(Deployed<'_>) -> Result<T>) -> Result<T> {
        let Scope { graph, application, checks, .. } = &self.scope;
        let data = self.scenario.document.0.get("data").map(document::strings).unwrap_or_default();
        let mut checked = graph.of_texts(data).direct;
        checked.extend(checks.iter().flat_map(|check| check.direct.clone()));
        let accepts = |planned: &[Fault]| {
            planned.iter().try_for_each(|fault| faults::check_support(self.lab, fault))?;
            self.check_targets(planned)
        };
        let mut objects = graph.0.clone();
        for kind in [Resource::PersistentVolume, Resource::PodDisruptionBudget] {
            objects.extend(self.api.list_any(kind, "", "")?);
        }
        plan(Deployed { objects: &objects, application, checked: &checked, accepts: &accepts })
    }

    /// A test of services ignores the Namespaces that its manifests, checks and faults do not lead to.
    pub(super) fn find_namespaces(&mut self) -> Result<()> {
        let scenario = self.scenario;
        if !scenario.resilience || scenario.cluster_checks {
            return Ok(());
        }
        for object in sources::objects(scenario)?.iter().map(manifest::name_of) {
            self.namespaces.insert(if object.kind == "Namespace" { object.name } else { object.namespace });
        }
        let graph = Graph(self.observed.lock().history.objects.clone());
        let tables = ["check", "data"].into_iter().filter_map(|key| scenario.document.0.get(key));
        self.namespaces
            .extend(graph.of_texts(tables.flat_map(document::strings)).into_all().into_iter().map(|one| one.namespace));
        self.namespaces.extend(scenario.faults.iter().flat_map(guard::namespaces_of));
        Ok(())
    }

    pub(super) fn watched<'o>(&self, all: &'o Objects) -> Cow<'o, Objects> {
        let is_watched =
            |object: &&AnyObject| object.namespace().is_empty() || self.namespaces.contains(object.namespace());
        if self.namespaces.is_empty() {
            return Cow::Borrowed(all);
        }
        let mut watched = Objects::default();
        watched.extend(all.0.values().filter(is_watched).cloned());
        Cow::Owned(watched)
    }

    pub(super) fn find_scope(&self) -> Result<Scope> {
        let scenario = self.scenario;
        let mut graph = Graph(self.observed.lock().history.objects.clone());
        graph.0.extend(self.api.list_any(Resource::ConfigMap, "", "")?);
        if scenario.survival.is_some() {
            let secrets = self.secrets_of(graph.0.pods());
            graph.0.extend(secrets);
        }
        let ingresses = self.api.list::<Ingress>("", "")?;
        let of_probe = |probe: &Probe| match probe {
            Probe::Request(request) => match ingress::backend(&ingresses, request) {
                Some(backend) => graph.of_texts([request.host.as_str(), backend.as_str()]),
                None => graph.of_host(&request.host),
            },
            Probe::Command { argv, directory } => {
                let scripts: Vec<String> = argv.iter().filter_map(|word| read_text(&directory.join(word))).collect();
                graph.of_texts(argv.iter().chain(&scripts).map(String::as_str))
            }
        };
        let checks: Vec<Dependencies> = scenario.checks.iter().map(|check| of_probe(&check.probe)).collect();

        let manifests = sources::objects(scenario)?;
        let data = scenario.document.0.get("data").map(document::strings).unwrap_or_default();
        let mut application = graph.of_texts(sources::strings(&manifests).into_iter().chain(data)).into_all();
        application.extend(checks.iter().cloned().flat_map(Dependencies::into_all));
        if let Some(survival) = scenario.survival.as_ref().filter(|survival| !survival.workloads.is_empty()) {
            // A word of a manifest may be the name of an unrelated workload.
            application = checks.iter().cloned().flat_map(Dependencies::into_all).collect();
            let is_listed = |one: &Workload| survival.workloads.iter().any(|name| Survival::names(name, one));
            application.extend(graph.0.pods().map(Workload::of).filter(is_listed));
        } else if application.is_empty() {
            application = graph.user_workloads();
        } else if scenario.resilience {
            application = graph.neighbors(&application);
        }
        let pods = graph.0.pods().filter(|pod| application.contains(&Workload::of(pod)));
        let volumes = self.list_volumes()?;
        let off_disk_paths = host_paths::find(self.lab, pods, &volumes.persistent);
        let of_data = |check| graph.of_texts(data::mentions(check).iter().map(String::as_str));
        let data = scenario.data.iter().map(of_data).collect();
        Ok(Scope { graph, application, checks, data, off_disk_paths, volumes, survival: None })
    }

    fn list_volumes(&self) -> Result<Volumes> {
        let drivers = match self.lab.remote() {
            None => Some(self.api.list("", "")?),
            // The user need not have access to them.
            Some(context) if context.is_trellis() => self.api.list("", "").ok(),
            Some(_) => None,
        };
        let attachments = match self.lab.remote() {
            None => self.api.list("", "")?,
            Some(context) if context.is_trellis() => self.api.list("", "").unwrap_or_default(),
            Some(_) => Vec::new(),
        };
        Ok(Volumes { persistent: self.api.list::<PersistentVolume>("", "")?, drivers, attachments })
    }

    /// A database's URL is often in a Secret. The user need not have access to it.
    pub(super) fn secrets_of<'p>(&self, pods: impl Iterator<Item = &'p Pod>) -> Vec<AnyObject> {
        let names = pods.flat_map(|pod| dependencies::secret_names(pod).map(|name| (pod.namespace(), name)));
        let get = |(namespace, name)| self.api.get_any(Resource::Secret, namespace, name).ok().flatten();
        BTreeSet::from_iter(names).into_iter().filter_map(get).collect()
    }
}

/// `None` unless it is a regular file without binary data.
fn read_text(path: &Path) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
    (!bytes.contains(&0)).then(|| String::from_utf8_lossy(&bytes).into_owned())
}
