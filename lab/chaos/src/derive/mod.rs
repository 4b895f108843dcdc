//! Derives a scenario's checks from a running application, for the commands that take `--namespace` or manifests.

mod checks;
mod pages;
mod ports;
pub(crate) mod preview;
#[cfg(test)]
mod tests;
mod visit;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use toml::{Table, Value};
use trellis_proto::patience::stretched;

use self::{
    checks::{Chooser, Permission, Prober},
    ports::Port,
};
use crate::{
    Error, Options, Result,
    backend::ChaosBackend,
    call_graph::Reach,
    client::Fetched,
    credentials,
    dependencies::{Graph, belongs_to_test},
    interrupt,
    objects::{self, Objects, PodState, Workload},
    report::printable,
    runner::{self, Inspector},
    scenario::{
        KillNodes, Request, Scenario,
        document::{Document, duration_value},
        har, manifest,
    },
    series::say,
    topology::Topology,
};

/// A Pod without a readiness probe is Ready before it listens.
const START_LIMIT: Duration = Duration::from_secs(60);
/// A server may be Ready before it works, and leaving out its check would hide that.
const WARM_UP: Duration = Duration::from_secs(20);
const RETRY_PERIOD: Duration = Duration::from_millis(500);
const ATTEMPTS: u32 = 5;

/// An application that no scenario describes.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// Without it, the application is what the manifests describe or cause to be created.
    pub namespace: Option<String>,
    /// Files or directories to deploy first.
    pub manifests: Vec<PathBuf>,
    /// Image archives to import first.
    pub images: Vec<PathBuf>,
    /// Checks in addition to the derived ones.
    pub requests: Vec<Request>,
    /// Whether to leave out the checks that write, and the faults that delete a container's files.
    pub read_only: bool,
    /// Whether to send writes, and the links that pages offer, also to an application that existed before.
    pub allow_writes: bool,
    /// A browser's recording, whose requests become checks.
    pub har: Option<PathBuf>,
    /// The `SERVICE[:PORT]` for a `HOST[:PORT]` of the recording.
    pub har_hosts: Vec<(String, String)>,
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
}

pub(crate) struct Derived {
    /// It has the candidates that are used, and no faults.
    pub scenario: Scenario,
    pub candidates: Vec<Candidate>,
    pub workloads: BTreeSet<Workload>,
    pub entries: BTreeMap<Workload, Reach>,
}

impl Candidate {
    fn check(reason: String) -> Self {
        Self { key: "check", table: Table::new(), reason, omitted: None, reach: Reach::Entry }
    }

    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.table.insert(key.to_owned(), value.into());
        self
    }

    /// A redirect to the login page must not count as a success.
    fn logged_in(self, status: u16) -> Self {
        if credentials::are_set() && status < 300 { self.with("status", i64::from(status)) } else { self }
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
    pub(crate) fn deployment(&self, topology: &Topology) -> Result<Scenario> {
        self.har.as_deref().map(har::read).transpose()?;
        let stem = self.manifests.first().and_then(|path| path.file_stem()?.to_str());
        let mut document = Document::default();
        document.set("name", self.namespace.as_deref().or(stem).unwrap_or("application"));
        let manifests = self.manifests.iter().map(|path| files(path)).collect::<Result<Vec<_>>>()?.concat();
        for (key, paths) in [("manifests", &manifests), ("images", &self.images)] {
            if !paths.is_empty() {
                document.set(key, Vec::from_iter(paths.iter().map(|path| path.display().to_string())));
            }
        }
        document.expect("resilience", true);
        document.expect("cluster_checks", false);
        let scenario = document.generated(topology)?;
        scenario.check_manifests().map(|()| scenario)
    }

    pub(crate) fn derive(
        &self,
        deployment: &Scenario,
        inspector: &Inspector<'_>,
        lab: &dyn ChaosBackend,
    ) -> Result<Derived> {
        let topology = lab.topology();
        let workloads = self.workloads(deployment, &inspector.objects, &inspector.older)?;
        let prober = Live { inspector, topology, start: Instant::now() };
        let graph = Graph(inspector.objects.clone());
        let ports = ports::all(&graph, |workload| workloads.contains(workload));
        prober.wait_for(ports.iter().map(Port::tcp));
        if let Some(port) = checks::not_started(&ports, &prober) {
            let why = format!(
                "it is Ready, but {} still refuses connections after {} s; if it starts slowly, give it a readiness probe, \
                 and otherwise correct the Service's targetPort",
                port.tcp().name(),
                stretched(START_LIMIT).as_secs()
            );
            return Err(Error::Format { what: port.workload.to_string(), why });
        }
        let permission = self.permission(lab, &workloads, &graph, &inspector.older);
        let candidates = self.candidates(&Chooser { graph: &graph, prober: &prober, permission }, &ports)?;
        for candidate in candidates.iter().filter(|one| one.is_used() && one.table.contains_key("status")) {
            if let Some(error) = prober.attempt(candidate).err().and_then(|_| prober.error_of(candidate)) {
                let why = format!("it worked at first, but no longer ({error}); did another request log out?");
                return Err(Error::Format { what: printable(&candidate.name()), why: printable(&why) });
            }
        }
        interrupt::check()?;
        if !candidates.iter().any(Candidate::is_used) {
            let failure = candidates.iter().find_map(|first| Some((first.name(), first.omitted.as_ref()?)));
            let why = failure.map_or("no Service with a TCP port leads to its Pods".to_owned(), |(name, why)| {
                format!("no check works; {name}: {why}")
            });
            return Err(self.error(&why));
        }
        let mut document = deployment.document.clone();
        for key in ["check", "data"] {
            let used = candidates.iter().filter(|candidate| candidate.key == key && candidate.is_used());
            document.set(key, Vec::from_iter(used.map(|candidate| candidate.table.clone())));
        }
        let entries = checks::entries(&graph, &candidates);
        Ok(Derived { scenario: document.generated(topology)?, candidates, workloads, entries })
    }

    fn error(&self, why: &str) -> Error {
        let what = self.namespace.as_ref().map_or("the manifests".to_owned(), |name| format!("namespace {name:?}"));
        Error::Format { what, why: printable(why) }
    }

    fn permission(
        &self,
        lab: &dyn ChaosBackend,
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
        let is_own = lab.remote().is_none() && !existed && !self.manifests.is_empty();
        if !self.read_only && (self.allow_writes || is_own) { Permission::Writes } else { Permission::Reads }
    }

    fn candidates(&self, chooser: &Chooser<'_>, ports: &[Port]) -> Result<Vec<Candidate>> {
        let mut given = Vec::new();
        for request in &self.requests {
            let candidate = Candidate::check("From --url".to_owned()).with("http", request.to_string());
            if let Some(error) = chooser.prober.error_of(&candidate) {
                return Err(Error::Format { what: format!("--url {request}"), why: printable(&error) });
            }
            given.push(candidate);
        }
        if let Some(file) = &self.har {
            given.extend(visit::checks(file, &self.har_hosts, chooser, ports)?);
        }
        Ok(chooser.choose(given, ports))
    }

    pub(crate) fn workloads(
        &self,
        deployment: &Scenario,
        all: &Objects,
        older: &Objects,
    ) -> Result<BTreeSet<Workload>> {
        let mut described = BTreeSet::new();
        for path in &deployment.manifests {
            described.extend(manifest::read(path)?.iter().map(manifest::name_of));
        }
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

    /// Adds the derived checks to `test`.
    pub fn add_checks(&self, lab: &dyn ChaosBackend, options: &Options, test: &mut KillNodes) -> Result<()> {
        let deployment = self.deployment(lab.topology())?;
        let inspect = |inspector: &Inspector<'_>| {
            let Derived { scenario, candidates, workloads, .. } = self.derive(&deployment, inspector, lab)?;
            test.checks.extend(scenario.document.tables("check").cloned());
            if test.data.is_empty() {
                test.data.extend(scenario.document.tables("data").cloned());
            }
            for candidate in &candidates {
                candidate.omitted.iter().for_each(|why| say(&format!("not checking {}: {why}", candidate.name())));
            }
            let replicas = |workload: &Workload| objects::ready_pods(&inspector.objects, workload).count();
            let single = Vec::from_iter(workloads.iter().filter(|one| replicas(one) == 1).map(Workload::to_string));
            if !single.is_empty() && test.max_outage.is_none() {
                say(&format!("the checks only have to recover, because these have one replica: {}", single.join(", ")));
                test.allow_outages();
            }
            Ok(())
        };
        runner::with_application(lab, &deployment, self.namespace.as_deref(), options, inspect, Ok)
    }
}

/// The file itself, or the manifests directly in a directory.
fn files(path: &Path) -> Result<Vec<PathBuf>> {
    let what = path.display().to_string();
    if !fs::metadata(path).map_err(Error::io(what.clone()))?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries = fs::read_dir(path).map_err(Error::io(what.clone()))?.flatten().map(|entry| entry.path());
    let mut found: BTreeSet<PathBuf> = entries.filter(|path| path.is_file() && is_manifest(path)).collect();
    // A rendered chart has files with only comments.
    found.retain(|path| !manifest::read(path).is_ok_and(|objects| objects.is_empty()));
    if found.is_empty() {
        return Err(Error::Format { what, why: "the directory has no .yaml, .yml or .json file".to_owned() });
    }
    Ok(found.into_iter().collect())
}

/// Tells manifests, and directories of them, from a scenario file.
#[must_use]
pub fn is_manifest(path: &Path) -> bool {
    path.is_dir()
        || path.extension().is_some_and(|end| ["yaml", "yml", "json"].iter().any(|own| end.eq_ignore_ascii_case(own)))
}

struct Live<'a> {
    inspector: &'a Inspector<'a>,
    topology: &'a Topology,
    start: Instant,
}

impl Live<'_> {
    fn wait_for(&self, candidates: impl Iterator<Item = Candidate>) {
        let is_early = || self.start.elapsed() < stretched(START_LIMIT);
        for candidate in candidates {
            while is_early() && !interrupt::received() && self.attempt(&candidate).is_err() {
                thread::sleep(RETRY_PERIOD);
            }
        }
    }

    fn attempt(&self, candidate: &Candidate) -> Result<()> {
        interrupt::check()?;
        let mut document = Document::default();
        let mut table = candidate.table.clone();
        if table.contains_key("http") {
            table.insert("timeout".to_owned(), "5s".into());
        }
        document.set(candidate.key, vec![table]);
        document.expect("cluster_checks", false);
        document.expect("converge_within", duration_value(stretched(START_LIMIT)));
        self.inspector.try_check(&document.generated(self.topology)?)
    }
}

impl Prober for Live<'_> {
    fn get(&self, port: &Port, path: &str) -> Option<Fetched> {
        interrupt::check().ok()?;
        let request = Request::http(&format!("http://{}{path}", port.authority())).ok()?;
        let response = self.inspector.fetch(port.address, &request);
        if response.as_ref().is_none_or(|response| response.status >= 500) {
            // Gives a starting server time before the next request.
            thread::sleep(RETRY_PERIOD);
        }
        response
    }

    /// A request must succeed twice in a row, because a form may accept the same values only once. It has several
    /// attempts, because leaving out a check for a slow moment would hide weaknesses. A data check retries by itself.
    fn error_of(&self, candidate: &Candidate) -> Option<String> {
        let mut result = self.attempt(candidate);
        if candidate.key == "check" {
            for _ in (0..).take_while(|count| *count < ATTEMPTS || self.start.elapsed() < WARM_UP) {
                result = self.attempt(candidate).and_then(|()| self.attempt(candidate));
                if result.is_ok() || interrupt::received() {
                    break;
                }
                thread::sleep(RETRY_PERIOD);
            }
        }
        result.err().map(|error| match error {
            Error::Format { why, .. } => why,
            other => other.to_string(),
        })
    }
}
