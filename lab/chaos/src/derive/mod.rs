//! Derives a scenario's checks from a running application, for the commands that take `--namespace` or manifests.

mod checks;
mod commands;
mod healthy;
mod kill_nodes;
mod live;
mod pages;
mod ports;
pub(crate) mod preview;
mod site;
#[cfg(test)]
mod tests;
mod visit;
mod writes;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use toml::{Table, Value};
use trellis_model::k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use trellis_proto::patience::stretched;

pub use self::writes::{CommandImage, WriteCommands};
use self::{
    checks::{Chooser, Permission, Prober, Refusal},
    live::Live,
    ports::Port,
};
use crate::{
    Error, Result,
    application::sources,
    backend::ChaosTarget,
    call_graph::Reach,
    dependencies::{Graph, belongs_to_test},
    interrupt,
    objects::{self, Metadata, Objects, PodState, Workload},
    report::{printable, write_flags},
    runner::{Inspector, Trial},
    scenario::{HookTime, RESILIENCE_INTERVAL, Request, Scenario, document::Document, har, manifest},
    topology::Topology,
};

/// A Pod without a readiness probe is Ready before it listens.
const START_LIMIT: Duration = Duration::from_secs(60);

/// An application that no scenario describes.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// Without it, the application is what the manifests describe or cause to be created.
    pub namespace: Option<String>,
    /// Files, directories, charts or kustomizations to deploy first, or `-` for standard input.
    pub manifests: Vec<PathBuf>,
    /// Files with values for the charts.
    pub values: Vec<PathBuf>,
    /// Image archives to import first.
    pub images: Vec<PathBuf>,
    /// Checks in addition to the derived ones.
    pub requests: Vec<Request>,
    /// Whether to leave out the checks that write.
    pub read_only: bool,
    /// Whether to send writes, and the links that pages offer, also to an application that existed before.
    pub allow_writes: bool,
    /// A browser's recording, whose requests become checks.
    pub har: Option<PathBuf>,
    /// The `SERVICE[:PORT]` for a `HOST[:PORT]` of the recording.
    pub har_hosts: Vec<(String, String)>,
    /// The time between two requests of a check. Without it, that follows the healthy latency.
    pub interval: Option<Duration>,
    /// For `kill-nodes`: a data check through the application's own interface.
    pub writes: Option<WriteCommands>,
    /// For `kill-nodes`: shell commands that the application needs.
    pub hooks: Vec<(HookTime, String)>,
    /// For `writes` and `hooks`.
    pub command_image: CommandImage,
    /// For `kill-nodes`, whose errors can suggest `writes`.
    pub can_write: bool,
}

/// A `[[check]]` or `[[data]]` table.
#[derive(Clone, Debug)]
pub(crate) struct Candidate {
    pub key: &'static str,
    pub table: Table,
    pub reason: String,
    /// Why it is not used.
    pub omitted: Option<String>,
    pub reach: Reach,
    /// Its Service is for the members of a replicated workload: it also leads to Pods that are not Ready, or to one of them.
    pub is_for_peers: bool,
    /// Of the healthy application.
    pub latency: Duration,
}

pub(crate) struct Derived {
    /// It has the candidates that are used, and no faults.
    pub scenario: Scenario,
    pub candidates: Vec<Candidate>,
    pub workloads: BTreeSet<Workload>,
    pub entries: BTreeMap<Workload, Reach>,
    /// The workloads of which the checks see only a health endpoint or a port.
    pub health_only: BTreeSet<Workload>,
}

impl Candidate {
    fn check(reason: String) -> Self {
        Self {
            key: "check",
            table: Table::new(),
            reason,
            omitted: None,
            reach: Reach::Entry,
            is_for_peers: false,
            latency: Duration::ZERO,
        }
    }

    fn given(request: &Request) -> Self {
        Self::check("From --url".to_owned()).with("http", request.to_string())
    }

    fn with_headers<'h>(self, headers: impl IntoIterator<Item = (&'h String, &'h String)>) -> Self {
        let headers: Table = headers.into_iter().map(|(name, value)| (name.clone(), value.as_str().into())).collect();
        if headers.is_empty() { self } else { self.with("headers", headers) }
    }

    /// `HOST[:PORT]`. A path may contain another Service's name.
    fn authority(&self) -> &str {
        let target = ["http", "grpc", "tcp", "service"].iter().find_map(|key| self.table.get(*key)?.as_str());
        target.map_or("", |target| target.split('/').nth(2).unwrap_or(target))
    }

    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.table.insert(key.to_owned(), value.into());
        self
    }

    fn shallow(self) -> Self {
        Self { reach: Reach::Port, ..self }
    }

    fn omit(self, why: &str) -> Self {
        Self { omitted: Some(why.to_owned()), ..self }
    }

    fn is_used(&self) -> bool {
        self.omitted.is_none()
    }

    pub fn name(&self) -> String {
        let target =
            ["name", "http", "grpc", "tcp", "service"].into_iter().find_map(|key| self.table.get(key)?.as_str());
        let prefix = match self.key {
            "data" => "the data of ",
            _ if self.table.contains_key("body") => "POST ",
            _ => "",
        };
        format!("{prefix}{}", target.unwrap_or_default())
    }
}

impl Subject {
    /// A scenario that only deploys.
    pub fn deployment(&self, topology: &Topology) -> Result<Scenario> {
        self.har.as_deref().map(har::read).transpose()?;
        let stem =
            self.manifests.iter().filter_map(|path| path.file_stem()?.to_str()).find(|stem| *stem != manifest::STDIN);
        let mut document = Document::default();
        document.set("name", self.namespace.as_deref().or(stem).unwrap_or("application"));
        for path in self.manifests.iter().filter(|path| *path != Path::new(manifest::STDIN)).chain(&self.values) {
            fs::metadata(path).map_err(Error::io(path.display().to_string()))?;
        }
        if let Some(namespace) = &self.namespace
            && !self.manifests.is_empty()
        {
            document.set("namespace", namespace.as_str());
        }
        for (key, paths) in [("manifests", &self.manifests), ("values", &self.values), ("images", &self.images)] {
            if !paths.is_empty() {
                document.set(key, Vec::from_iter(paths.iter().map(|path| path.display().to_string())));
            }
        }
        document.expect("resilience", true);
        document.expect("cluster_checks", false);
        let scenario = document.generated(topology)?;
        sources::check_manifests(&scenario).map(|()| scenario)
    }

    /// The checks for `explore`.
    pub(crate) fn derive(
        &self,
        deployment: &Scenario,
        inspector: &Inspector<'_>,
        lab: &dyn ChaosTarget,
    ) -> Result<Derived> {
        let mut derived = self.examine(deployment, &Live::new(inspector, lab.topology()), lab)?;
        let graph = Graph(inspector.objects.clone());
        healthy::pace(&graph, &mut derived.candidates, self.interval, RESILIENCE_INTERVAL);
        let mut document = deployment.document.clone();
        for key in ["check", "data"] {
            let used = derived.candidates.iter().filter(|candidate| candidate.key == key && candidate.is_used());
            document.set(key, Vec::from_iter(used.map(|candidate| candidate.table.clone())));
        }
        Ok(Derived { scenario: document.generated(lab.topology())?, ..derived })
    }

    /// The result's scenario has no checks yet.
    fn examine(&self, deployment: &Scenario, prober: &Live<'_>, lab: &dyn ChaosTarget) -> Result<Derived> {
        let Inspector { objects, older, .. } = prober.inspector;
        let workloads = self.workloads(deployment, objects, older)?;
        let graph = Graph(objects.clone());
        let ports = ports::all(&graph, |workload| workloads.contains(workload));
        prober.wait_for(ports.iter().map(Port::tcp), stretched(START_LIMIT));
        if let Some(port) = checks::not_started(&ports, prober) {
            let why = format!(
                "it is Ready, but {} still refuses connections after {} s; if it starts slowly, give it a readiness probe, \
                 and otherwise correct the Service's targetPort",
                port.tcp().name(),
                stretched(START_LIMIT).as_secs()
            );
            return Err(Error::Format { what: port.workload.to_string(), why });
        }
        let permission = self.permission(lab, &workloads, &graph, older);
        let candidates = self.candidates(&prober.chooser(&graph, permission), &ports)?;
        for candidate in candidates.iter().filter(|one| one.is_used() && one.table.contains_key("status")) {
            if let Some(error) = prober.attempt(candidate).err().and_then(|_| prober.sample(candidate).err()) {
                let why = format!("it worked at first, but no longer ({error}); did another request log out?");
                return Err(Error::Format { what: printable(&candidate.name()), why: printable(&why) });
            }
        }
        interrupt::check()?;
        if self.writes.is_some() {
            require_writes(permission)?;
        } else if !candidates.iter().any(Candidate::is_used) {
            let failure = candidates.iter().find_map(|first| Some((first.name(), first.omitted.as_ref()?)));
            let is_down = |one: &&Workload| one.kind != "Job" && objects::ready_pods(objects, one).next().is_none();
            if let Some(down) = workloads.iter().find(is_down) {
                return Err(self.error(&format!("{down} was Ready, and no longer is; see its logs")));
            }
            let mut why = failure.map_or("no Service with a TCP port leads to its Pods".to_owned(), |(name, why)| {
                format!("no check works; {name}: {why}")
            });
            if self.can_write {
                why +=
                    &format!(". To test it with commands of your own, add: {}", write_flags(None, workloads.first()));
            }
            return Err(self.error(&why));
        }
        let (entries, health_only) = (checks::entries(&graph, &candidates), checks::health_only(&graph, &candidates));
        Ok(Derived { scenario: deployment.clone(), candidates, workloads, entries, health_only })
    }

    fn error(&self, why: &str) -> Error {
        let what = self.namespace.as_ref().map_or("the manifests".to_owned(), |name| format!("namespace {name:?}"));
        Error::Format { what, why: printable(why) }
    }

    fn permission(
        &self,
        lab: &dyn ChaosTarget,
        workloads: &BTreeSet<Workload>,
        graph: &Graph,
        older: &Objects,
    ) -> Permission {
        // A new front end may use an old database.
        let reachable = graph.closure(workloads.clone());
        let existed = older
            .pods()
            .map(Workload::of)
            .chain(older.0.values().map(Workload::named))
            .any(|one| reachable.contains(&one));
        // A new database may start on an old claim.
        let has_older_claim = |pod: &Pod| {
            let mut claims = objects::volumes(pod).filter_map(|volume| volume.persistent_volume_claim.as_ref());
            claims.any(|claim| older.get::<PersistentVolumeClaim>(pod.namespace(), &claim.claim_name).is_some())
        };
        let has_older_data = graph.0.pods().any(|pod| reachable.contains(&Workload::of(pod)) && has_older_claim(pod));
        let is_own = lab.remote().is_none() && !existed && !has_older_data && !self.manifests.is_empty();
        if !self.read_only && (self.allow_writes || is_own) { Permission::Writes } else { Permission::Reads }
    }

    /// The checks of `--url`. Each must work.
    fn given(&self, chooser: &Chooser<'_>, ports: &[Port]) -> Result<Vec<Candidate>> {
        let mut given = Vec::new();
        for request in &self.requests {
            let port = ports.iter().find(|port| port.serves(request));
            let site = port.zip(request.http.as_ref()).and_then(|(port, http)| chooser.find_site(port, &http.path));
            let candidate = Candidate::given(request).with_headers(site.iter().flat_map(|(site, _)| site.headers()));
            let invalid =
                |why: Refusal| Error::Format { what: format!("--url {request}"), why: printable(&why.to_string()) };
            let trials = chooser.prober.sample(&candidate).map_err(invalid)?;
            given.push(candidate.expecting(&trials));
        }
        Ok(given)
    }

    fn candidates(&self, chooser: &Chooser<'_>, ports: &[Port]) -> Result<Vec<Candidate>> {
        let mut given = self.given(chooser, ports)?;
        if let Some(file) = &self.har {
            given.extend(visit::checks(file, &self.har_hosts, chooser, ports)?);
        }
        let mut ports = ports.to_vec();
        ports.iter_mut().for_each(|port| port.wants_preset = self.writes.is_none());
        Ok(chooser.choose(given, &ports))
    }

    pub(crate) fn workloads(
        &self,
        deployment: &Scenario,
        all: &Objects,
        older: &Objects,
    ) -> Result<BTreeSet<Workload>> {
        let described = BTreeSet::from_iter(sources::objects(deployment)?.iter().map(manifest::name_of));
        let older: BTreeSet<Workload> = older.pods().map(Workload::of).collect();
        let is_included = |workload: &Workload| match &self.namespace {
            Some(namespace) => workload.namespace == *namespace,
            None => described.contains(workload) || !older.contains(workload),
        };
        let pods = all.pods().filter(|pod| PodState::of(pod) < PodState::Terminating && !belongs_to_test(pod));
        let workloads = BTreeSet::from_iter(pods.map(Workload::of).filter(is_included));
        if workloads.is_empty() {
            return Err(self.error("no running Pod was found; see `trellis get pods -A`"));
        }
        Ok(workloads)
    }
}

fn require_writes(permission: Permission) -> Result<()> {
    if permission < Permission::Writes {
        return Err(Error::lacking(
            "--write leaves test data in an application that existed before",
            "add --allow-writes",
        ));
    }
    Ok(())
}

/// Tells manifests, charts, directories and standard input from a scenario file.
#[must_use]
pub fn is_manifest(path: &Path) -> bool {
    path.is_dir()
        || path == Path::new(manifest::STDIN)
        || path
            .extension()
            .is_some_and(|end| ["yaml", "yml", "json", "tgz"].iter().any(|own| end.eq_ignore_ascii_case(own)))
}
