//! Reads a scenario file. Every error names its line.

use std::{
    fs::File,
    io::Read,
    ops::Range,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Deserialize;
use toml::Spanned;

use super::{
    Action, Check, DEFAULT_CONVERGENCE, DEFAULT_DURATION, DEFAULT_INTERVAL, DEFAULT_MAX_OUTAGE, DEFAULT_SETTLE,
    DEFAULT_TIMEOUT, DurationRange, Fault, MAX_FAULTS, Probe, Request, Scenario, Target, Timing, or_default,
    parse_duration,
};
use crate::{Error, Result, cluster::up::daemons_of, fault::state::parse_percent, topology::Topology};

const MAX_FILE_BYTES: u64 = 1 << 20;
const DEFAULT_COMMAND_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
/// A crashed daemon restarts by itself; this is the time until the test looks for convergence.
const DEFAULT_CRASH_DURATION: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Deserialize)]
#[serde(try_from = "String")]
struct Time(Duration);

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        parse_duration(&text).map(Self)
    }
}

fn time_or(given: Option<Time>, default: Duration) -> Duration {
    or_default(given.map(|time| time.0), default)
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ScenarioTable {
    name: Option<String>,
    description: String,
    seed: Option<u64>,
    manifests: Vec<Spanned<PathBuf>>,
    images: Vec<Spanned<PathBuf>>,
    settle: Option<Time>,
    check: Vec<Spanned<CheckTable>>,
    fault: Vec<Spanned<FaultTable>>,
    expect: ExpectTable,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ExpectTable {
    max_outage: Option<Time>,
    min_success: Option<Spanned<f64>>,
    replacement_p99: Option<Time>,
    converge_within: Option<Time>,
    cluster_checks: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CheckTable {
    name: Option<String>,
    http: Option<Spanned<String>>,
    status: Option<Spanned<u16>>,
    contains: Option<Spanned<String>>,
    tcp: Option<Spanned<String>>,
    command: Option<Spanned<Vec<String>>>,
    interval: Option<Time>,
    timeout: Option<Time>,
    max_outage: Option<Time>,
    min_success: Option<Spanned<f64>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Kind {
    Kill,
    Pause,
    Wipe,
    Crash,
    Partition,
    Loss,
    Delay,
    DiskFull,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FaultTable {
    kind: Kind,
    node: Option<Spanned<Target>>,
    nodes: Option<Spanned<Vec<Target>>>,
    groups: Option<Spanned<Vec<Vec<Target>>>>,
    except: Option<Spanned<Target>>,
    at: Option<Time>,
    count: Option<Spanned<u32>>,
    duration: Option<DurationRange>,
    daemon: Option<Spanned<String>>,
    one_way: Option<Spanned<bool>>,
    percent: Option<Spanned<f64>>,
    delay: Option<Spanned<Time>>,
}

struct Source<'a> {
    path: &'a Path,
    text: &'a str,
    topology: &'a Topology,
}

impl Scenario {
    /// Reads a scenario file and validates it against the lab's nodes.
    pub fn load(path: &Path, topology: &Topology) -> Result<Self> {
        let what = path.display().to_string();
        let mut text = String::new();
        let read = File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text));
        if read.map_err(Error::io(what.clone()))? as u64 > MAX_FILE_BYTES {
            return Err(Error::Format { what, why: "the file exceeds the limit of 1 MiB".to_owned() });
        }
        Self::parse(&text, path, topology)
    }

    pub(crate) fn parse(text: &str, path: &Path, topology: &Topology) -> Result<Self> {
        let source = Source { path, text, topology };
        let table: ScenarioTable =
            toml::from_str(text).map_err(|error| source.error(error.span().unwrap_or_default(), error.message()))?;
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let files = |list: &[Spanned<PathBuf>]| list.iter().map(|file| source.file(file)).collect::<Result<Vec<_>>>();
        let scenario = Self {
            name: table.name.clone().unwrap_or_else(|| stem.into_owned()),
            description: table.description.clone(),
            seed: table.seed,
            manifests: files(&table.manifests)?,
            images: files(&table.images)?,
            checks: table.check.iter().map(|check| source.check(check, &table.expect)).collect::<Result<_>>()?,
            faults: table.fault.iter().map(|fault| source.fault(fault)).collect::<Result<_>>()?,
            settle: time_or(table.settle, DEFAULT_SETTLE),
            converge_within: time_or(table.expect.converge_within, DEFAULT_CONVERGENCE),
            replacement_p99: table.expect.replacement_p99.map(|time| time.0),
            cluster_checks: table.expect.cluster_checks.unwrap_or(true),
        };
        let invalid = |why: String| Error::Format { what: path.display().to_string(), why };
        if scenario.faults.is_empty() {
            return Err(invalid("the scenario has no [[fault]]".to_owned()));
        }
        scenario.validate_size().map_err(invalid)?;
        for (index, check) in scenario.checks.iter().enumerate() {
            if scenario.checks[..index].iter().any(|earlier| earlier.name == check.name) {
                return Err(source.error(table.check[index].span(), format!("duplicate check name {:?}", check.name)));
            }
        }
        refuse_overlaps(&scenario.faults)?;
        Ok(scenario)
    }
}

impl Source<'_> {
    fn origin(&self, span: Range<usize>) -> String {
        let line = 1 + self.text.bytes().take(span.start).filter(|byte| *byte == b'\n').count();
        format!("{}:{line}", self.path.display())
    }

    fn error(&self, span: Range<usize>, why: impl Into<String>) -> Error {
        Error::Format { what: self.origin(span), why: why.into() }
    }

    fn directory(&self) -> &Path {
        self.path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    fn file(&self, file: &Spanned<PathBuf>) -> Result<PathBuf> {
        let path = self.directory().join(file.get_ref());
        if path.is_file() { Ok(path) } else { Err(self.error(file.span(), format!("{path:?} is not a file"))) }
    }

    fn check(&self, spanned: &Spanned<CheckTable>, expect: &ExpectTable) -> Result<Check> {
        let table = spanned.get_ref();
        let probe = self.probe(spanned)?;
        let (name, interval, timeout) = match &probe {
            Probe::Request(request) => (request.to_string(), DEFAULT_INTERVAL, DEFAULT_TIMEOUT),
            Probe::Command { argv, .. } => (argv.join(" "), DEFAULT_COMMAND_INTERVAL, DEFAULT_COMMAND_TIMEOUT),
        };
        let min_success = table.min_success.as_ref().or(expect.min_success.as_ref());
        if let Some(percent) = min_success.filter(|percent| !(0.0..=100.0).contains(percent.get_ref())) {
            return Err(self.error(percent.span(), "min_success must be a percentage from 0 to 100"));
        }
        let check = Check {
            name: table.name.clone().unwrap_or(name),
            probe,
            interval: time_or(table.interval, interval),
            timeout: time_or(table.timeout, timeout),
            max_outage: time_or(table.max_outage.or(expect.max_outage), DEFAULT_MAX_OUTAGE),
            min_success: min_success.map(|percent| *percent.get_ref()),
        };
        check.validate().map_err(|why| self.error(spanned.span(), why))?;
        Ok(check)
    }

    fn probe(&self, spanned: &Spanned<CheckTable>) -> Result<Probe> {
        let table = spanned.get_ref();
        let http_only = table.status.as_ref().map(Spanned::span).or(table.contains.as_ref().map(Spanned::span));
        if let (None, Some(span)) = (&table.http, http_only) {
            return Err(self.error(span, "status and contains apply only to an http check"));
        }
        if let Some(status) = table.status.as_ref().filter(|status| !(200..600).contains(status.get_ref())) {
            return Err(self.error(status.span(), "status must be from 200 to 599"));
        }
        match (&table.http, &table.tcp, &table.command) {
            (Some(url), None, None) => {
                let mut request = Request::http(url.get_ref()).map_err(|why| self.error(url.span(), why))?;
                if let Some(http) = &mut request.http {
                    http.status = table.status.clone().map(Spanned::into_inner);
                    http.contains = table.contains.clone().map(Spanned::into_inner);
                }
                Ok(Probe::Request(request))
            }
            (None, Some(address), None) => {
                Request::tcp(address.get_ref()).map(Probe::Request).map_err(|why| self.error(address.span(), why))
            }
            (None, None, Some(argv)) if argv.get_ref().is_empty() => {
                Err(self.error(argv.span(), "the command is empty"))
            }
            (None, None, Some(argv)) => {
                Ok(Probe::Command { argv: argv.get_ref().clone(), directory: self.directory().to_owned() })
            }
            _ => Err(self.error(spanned.span(), "a check needs exactly one of http, tcp and command")),
        }
    }

    fn fault(&self, spanned: &Spanned<FaultTable>) -> Result<Fault> {
        let table = spanned.get_ref();
        let action = self.action(spanned)?;
        let (groups, span) = match (&table.node, &table.nodes, &table.groups) {
            (Some(node), None, None) => (vec![vec![node.get_ref().clone()]], node.span()),
            (None, Some(nodes), None) => (vec![nodes.get_ref().clone()], nodes.span()),
            (None, None, Some(groups)) => (groups.get_ref().clone(), groups.span()),
            _ => return Err(self.error(spanned.span(), "a fault needs exactly one of node, nodes and groups")),
        };
        self.validate_groups(&action, &groups).map_err(|why| self.error(span, why))?;
        if let Some(except) = &table.except {
            self.validate_target(except.get_ref()).map_err(|why| self.error(except.span(), why))?;
        }
        let timing = match (table.at, &table.count) {
            (Some(_), Some(count)) => return Err(self.error(count.span(), "a fault with `at` cannot have a count")),
            (Some(at), None) => Timing::At(at.0),
            (None, Some(count)) if !(1..=MAX_FAULTS).contains(count.get_ref()) => {
                return Err(self.error(count.span(), format!("count must be from 1 to {MAX_FAULTS}")));
            }
            (None, count) => Timing::Random(count.as_ref().map_or(1, |count| *count.get_ref())),
        };
        let default = if table.kind == Kind::Crash { DEFAULT_CRASH_DURATION } else { DEFAULT_DURATION };
        Ok(Fault {
            action,
            groups,
            except: table.except.clone().map(Spanned::into_inner),
            timing,
            duration: table.duration.unwrap_or_else(|| DurationRange::exactly(time_or(None, default))),
            origin: self.origin(spanned.span()),
        })
    }

    fn action(&self, spanned: &Spanned<FaultTable>) -> Result<Action> {
        let table = spanned.get_ref();
        let specific = [
            ("daemon", table.daemon.as_ref().map(Spanned::span), Kind::Crash, "crash"),
            ("groups", table.groups.as_ref().map(Spanned::span), Kind::Partition, "partition"),
            ("one_way", table.one_way.as_ref().map(Spanned::span), Kind::Partition, "partition"),
            ("percent", table.percent.as_ref().map(Spanned::span), Kind::Loss, "loss"),
            ("delay", table.delay.as_ref().map(Spanned::span), Kind::Delay, "delay"),
        ];
        for (field, span, kind, name) in specific {
            if let Some(span) = span.filter(|_| kind != table.kind) {
                return Err(self.error(span, format!("`{field}` applies only to a {name} fault")));
            }
        }
        let missing = |field: &str| self.error(spanned.span(), format!("this fault needs `{field}`"));
        Ok(match table.kind {
            Kind::Kill => Action::Kill,
            Kind::Pause => Action::Pause,
            Kind::Wipe => Action::Wipe,
            Kind::DiskFull => Action::DiskFull,
            Kind::Partition => Action::Partition { one_way: table.one_way.clone().is_some_and(Spanned::into_inner) },
            Kind::Crash => {
                let daemon = table.daemon.as_ref().ok_or_else(|| missing("daemon"))?;
                if !["control-plane", "node-agent", "netd"].contains(&daemon.get_ref().as_str()) {
                    return Err(self.error(daemon.span(), "daemon must be control-plane, node-agent or netd"));
                }
                Action::Crash { daemon: daemon.get_ref().clone() }
            }
            Kind::Loss => {
                let percent = table.percent.as_ref().ok_or_else(|| missing("percent"))?;
                let share = parse_percent(&percent.get_ref().to_string()).ok().filter(|share| *share > 0);
                let why = "percent must be from 0.01 to 100, with at most two decimals";
                Action::Loss(share.ok_or_else(|| self.error(percent.span(), why))?)
            }
            Kind::Delay => {
                let delay = table.delay.as_ref().ok_or_else(|| missing("delay"))?;
                if !(1..=60_000).contains(&delay.get_ref().0.as_millis()) {
                    return Err(self.error(delay.span(), "delay must be from 1ms to 60s"));
                }
                Action::Delay(delay.get_ref().0)
            }
        })
    }

    fn validate_groups(&self, action: &Action, groups: &[Vec<Target>]) -> Result<(), String> {
        let targets: Vec<&Target> = groups.iter().flatten().collect();
        let nodes = self.topology.nodes.len();
        if groups.is_empty() || groups.iter().any(Vec::is_empty) {
            return Err("the list of nodes is empty".to_owned());
        }
        if targets.len() > nodes {
            return Err(format!("{} nodes are listed, but the lab has {nodes}", targets.len()));
        }
        for (index, target) in targets.iter().enumerate() {
            self.validate_target(target)?;
            if matches!(target, Target::Node(_) | Target::Leader) && targets[..index].contains(target) {
                return Err(format!("{target} is listed twice"));
            }
        }
        match action {
            Action::Partition { .. } if groups.len() == 1 && targets.len() == nodes => {
                Err("no node is left for the other side of the partition".to_owned())
            }
            Action::Partition { one_way: true } if groups.len() > 2 => {
                Err("a one-way partition has at most two groups".to_owned())
            }
            Action::Wipe => self.validate_wipe(&targets),
            Action::Crash { daemon } => {
                let named = self.topology.nodes.iter().filter(|n| targets.contains(&&Target::Node(n.name.clone())));
                let mut lacking = named.filter(|node| daemons_of(node).iter().all(|spec| spec.name != *daemon));
                lacking.next().map_or(Ok(()), |node| Err(format!("node {} runs no {daemon}", node.name)))
            }
            _ => Ok(()),
        }
    }

    /// A wiped member can rejoin only while the others have a quorum.
    fn validate_wipe(&self, targets: &[&Target]) -> Result<(), String> {
        let may_be_member = |target: &&&Target| match target {
            Target::Worker => false,
            Target::Node(name) => self.topology.node(name).is_ok_and(|node| node.is_control_plane()),
            _ => true,
        };
        if targets.iter().filter(may_be_member).count() * 2 >= self.topology.control_planes().count() {
            return Err("this could wipe a majority of the control plane, which destroys the cluster".to_owned());
        }
        Ok(())
    }

    fn validate_target(&self, target: &Target) -> Result<(), String> {
        let members = self.topology.control_planes().count();
        match target {
            Target::Node(name) => match self.topology.node(name) {
                Ok(_) => Ok(()),
                Err(error) => Err(format!("{error}; other targets are any, leader, follower, worker and pod:NAME")),
            },
            Target::Follower if members == 1 => Err("the lab has no follower".to_owned()),
            Target::Worker if members == self.topology.nodes.len() => Err("the lab has no worker".to_owned()),
            _ => Ok(()),
        }
    }
}

/// Refuses timed faults that cannot be in effect together.
fn refuse_overlaps(faults: &[Fault]) -> Result<()> {
    let window = |fault: &Fault| match fault.timing {
        Timing::At(at) => Some(at..at + fault.duration.max),
        Timing::Random(_) => None,
    };
    for (index, later) in faults.iter().enumerate() {
        for earlier in &faults[..index] {
            let (Some(a), Some(b)) = (window(earlier), window(later)) else { continue };
            if a.start >= b.end || b.start >= a.end {
                continue;
            }
            let mut named = later.groups.iter().flatten().filter(|target| matches!(target, Target::Node(_)));
            let shared = named.find(|target| earlier.groups.iter().flatten().any(|other| other == *target));
            let why = match (&earlier.action, &later.action, shared) {
                (Action::Partition { .. }, Action::Partition { .. }, _) => "two partitions overlap".to_owned(),
                (Action::Wipe, Action::Wipe, _) => "two wipes overlap".to_owned(),
                (a, b, Some(node)) if a.excludes(b) => format!("{node} is still under a {} fault", a.kind()),
                _ => continue,
            };
            return Err(Error::Format { what: later.origin.clone(), why: format!("{why} (see {})", earlier.origin) });
        }
    }
    Ok(())
}
