//! Measurements, each beside a peer or a limit in the same run: `trellis-lab bench`.
//!
//! A figure alone says what the machine did that minute. So ours and the peer's are taken in
//! turn, each several times, and what is reported is medians, their spread, and the ratio.
//! A missed target only shows in the table; a measurement that fails also fails the command.
#![forbid(unsafe_code)]

mod api;
mod everyday;
mod failover;
mod idle;
mod images;
pub mod in_use;
mod load;
mod memory;
mod network;
mod recovery;
mod report;
pub mod scale;
mod storage;
mod tools;
mod workloads;

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::Duration,
};

use trellis_lab_chaos::interrupt;
use trellis_lab_core::{
    Error, Result,
    backend::{
        self,
        namespaces::{outside, peer},
    },
    base::{cgroup, http, layout, netlink, netns, programs, progress, topology, wait},
    cluster::{self, workload},
    faults as fault, lifecycle, node,
};

use crate::{
    backend::{Backend, Namespaces},
    cluster::{Api, contexts, up},
    layout::Layout,
    programs::Programs,
    progress::Progress,
    report::{output, provenance::Provenance},
    topology::{Options, Topology},
};

pub use report::{Aim, Figure, Report};

/// What `bench` is asked for.
#[derive(Clone, Debug)]
pub struct Request {
    /// The lab's name.
    pub name: String,
    /// Only groups whose name holds one of these; empty for all.
    pub only: Vec<String>,
    /// Not the groups whose name holds one of these.
    pub skip: Vec<String>,
    /// A third of the rounds.
    pub quick: bool,
    /// The limit for one group.
    pub deadline: Duration,
    /// The programs of earlier releases, one directory for each.
    pub old_bin_dirs: Vec<PathBuf>,
    /// Where the JSON goes.
    pub output: PathBuf,
    /// How often a failure is repeated.
    pub failovers: usize,
    /// The size of the volume that is backed up and restored.
    pub backup_mib: u32,
    /// The compressed size of the large image.
    pub image_megabytes: u32,
    /// How long Pods come and go in the group `churn`.
    pub churn_duration: Duration,
}

/// What a group of measurements works on.
struct Bench<'a> {
    lab: &'a Namespaces,
    api: &'a Api,
    progress: &'a Progress,
    report: &'a mut Report,
    request: &'a Request,
    /// The `trellis-lab` program.
    exe: &'a Path,
    programs: &'a Programs,
}

impl Bench<'_> {
    /// How many of the usual rounds to run.
    fn rounds(&self, usual: usize) -> usize {
        if self.request.quick { usual.div_ceil(3) } else { usual }
    }
}

/// The group that every run measures.
const STARTUP: &str = "startup";
/// The group whose duration is an option, and is added to its deadline.
const CHURN: &str = "churn";
/// Room for 8,192 nodes.
const LARGE_POD_CIDR: &str = "10.128.0.0/11";

/// A group: its name and what it does.
type Group = (&'static str, fn(&mut Bench<'_>) -> Result<()>);

/// In the order in which they disturb the cluster least.
const GROUPS: &[Group] = &[
    ("memory", memory::idle),
    ("idle", idle::run),
    // Before the loads, whose objects stay.
    ("memory-with-pods", workloads::memory::with_pods),
    ("data-checker", tools::data_checker::run),
    ("manifest-check", tools::check::run),
    ("single-node", memory::single_node),
    ("kubelet", workloads::kubelet::run),
    ("in-use", in_use::run),
    ("everyday", everyday::run),
    ("churn", workloads::churn::run),
    ("pod-turnover", scale::turnover::run),
    ("leader-memory", api::rest::leader_memory),
    ("earlier-release", api::releases::run),
    ("rest-api", api::rest::run),
    ("webhook", api::webhook::run),
    ("pod-creates", api::pods::creates),
    ("unary-writes", api::writes::unary),
    ("api-writes", api::writes::run),
    ("pod-start", workloads::starts::run),
    ("pod-start-beside-podman", workloads::beside::run),
    ("job-beside-podman", workloads::job::run),
    ("pod-network", network::run),
    ("vxlan-throughput", network::vxlan),
    ("dual-stack", network::dual_stack::run),
    ("service-throughput", network::services::throughput),
    ("dns", network::dns::run),
    ("service-scale", network::services::scale),
    ("flow-recording", network::flows::run),
    ("data-clients", tools::data_clients::run),
    ("volume-move", storage::volume_move::run),
    ("volume-backup", storage::backup::with_restic::run),
    ("backup", storage::backup::run),
    ("image-pull", images::pull::run),
    ("snapshot", storage::snapshot::run),
    ("leader-failover", failover::leader),
    ("node-failover", failover::node),
    ("client-failover", recovery::clients::run),
    ("image-failover", images::failover::run),
    ("disk-failover", recovery::disk_failover::run),
    ("nomad", recovery::nomad::run),
    ("virtual-ip-failover", recovery::virtual_ip::run),
];

/// Makes a lab of its own, measures, prints, writes the JSON, takes the lab down.
pub fn run(exe: PathBuf, programs: &Programs, request: &Request) -> Result<()> {
    check_selection(&request.only)?;
    output::check(&request.output)?;
    // Any lab of such a name is removed at the end.
    if let Some(taken) = extra_labs(&request.name).iter().map(|name| Layout::of(name)).find(|lab| lab.file().exists()) {
        return Err(Error::Exists { name: taken.name, path: taken.root });
    }
    let given =
        Options { name: Some(request.name.clone()), control_planes: Some(3), workers: Some(2), ..Options::default() };
    let bin_dir = programs.bin_dir(&Layout::of(&request.name));
    let topology = Topology { insecure_registries: vec![images::REGISTRY.to_owned()], ..Topology::load(None, &given)? };
    let lab = Namespaces::new(topology, bin_dir, exe.clone())?;
    let options = serde_json::json!({"only": request.only, "skip": request.skip, "quick": request.quick,
        "failovers": request.failovers, "backup-size": request.backup_mib, "image-size": request.image_megabytes,
        "churn-duration": request.churn_duration.as_secs()});
    let mut report = Report::new(Provenance::collect(programs, options)?);
    report.begin_group(STARTUP);
    let progress = Arc::new(Progress::new());
    interrupt::watch()?;
    lab.create()?;
    programs.gather(lab.bin_dir())?;
    let measured = up::bring_up(&lab, lab.layout(), &progress).and_then(|()| {
        report.add(Figure::limit(
            "lab up, 5 nodes Ready",
            "s",
            vec![progress.elapsed().as_secs_f64()],
            Aim::AtMost(10.0),
        ));
        measure(&lab, &exe, programs, &progress, &mut report, request)
    });
    progress.finish();
    let removed = lab.destroy().and(remove_extra_labs(&exe, &request.name));
    let context = contexts::remove_from_users(&request.name);
    print!("{}", report.table());
    if output::write(&request.output, &report)? {
        println!("written to {}", request.output.display());
    }
    measured.and(removed).and(context).and(report.outcome())
}

/// Whether a word of `--only` selects a group, or a part of it.
fn selects(word: &str, group: &str) -> bool {
    group.contains(word) || (group == everyday::GROUP && everyday::has_sequence(word))
}

fn check_selection(only: &[String]) -> Result<()> {
    let names = || GROUPS.iter().map(|(name, _)| *name).chain([STARTUP]);
    let is_unknown = |word: &&String| names().all(|name| !selects(word, name));
    let Some(word) = only.iter().find(is_unknown) else { return Ok(()) };
    let what = format!("no group of measurements has {word:?} in its name");
    Err(Error::lacking(what, "see `trellis-lab bench --help` for the groups"))
}

/// Runs each group on a thread of its own, which is abandoned at the deadline or on a signal. That ends the run,
/// because the group would disturb the next.
fn measure(
    lab: &Namespaces,
    exe: &Path,
    programs: &Programs,
    progress: &Arc<Progress>,
    report: &mut Report,
    request: &Request,
) -> Result<()> {
    let api = Arc::new(Api::open(&lab.layout().contexts())?);
    let is_selected = |name: &str| request.only.is_empty() || request.only.iter().any(|word| selects(word, name));
    let wanted = |name: &str| is_selected(name) && !request.skip.iter().any(|word| name.contains(word.as_str()));
    for &(name, group) in GROUPS.iter().filter(|(name, _)| wanted(name)) {
        progress.done(&format!("measuring {name}"));
        report.begin_group(name);
        let (lab, api, shown, mut figures) = (lab.clone(), Arc::clone(&api), Arc::clone(progress), report.clone());
        let (exe, programs, asked) = (exe.to_owned(), programs.clone(), request.clone());
        let worker = thread::spawn(move || {
            let (report, request) = (&mut figures, &asked);
            let mut bench =
                Bench { lab: &lab, api: &api, progress: &shown, report, request, exe: &exe, programs: &programs };
            let measured = group(&mut bench);
            (figures, measured)
        });
        let deadline = match name {
            CHURN => request.deadline + request.churn_duration,
            everyday::GROUP => request.deadline * 3,
            _ => request.deadline,
        };
        let waited = wait::until_true(name, deadline, || worker.is_finished() || interrupt::received());
        let finished = (waited.is_ok() && !interrupt::received()).then(|| worker.join());
        let Some(Ok((figures, measured))) = finished else {
            let late = format!("it did not finish within {} s", deadline.as_secs());
            let why = if interrupt::received() { "interrupted".to_owned() } else { late };
            report.missing(name, &why);
            return Err(Error::Format { what: format!("the group {name}"), why });
        };
        *report = figures;
        // One group's failure leaves the others' figures standing.
        if let Err(error) = measured {
            report.failed(name, &error);
        }
        progress.done(&format!("measured {name}\n{}", report.group_table()));
        // A pipe takes only the final report.
        if request.output.is_file() || !request.output.exists() {
            output::write(&request.output, report)?;
        }
    }
    report.finish();
    Ok(())
}

/// Looks for a peer's program in `variable`, on `PATH`, and where `scripts/need bench` installs it.
fn find_peer(program: &str, version: &str, variable: &str) -> Result<PathBuf> {
    let installed = env::home_dir().map(|home| home.join(format!(".cache/trellis/{program}-{version}/bin/{program}")));
    let found = env::var_os(variable).map(PathBuf::from).or_else(|| which::which(program).ok()).or(installed);
    let how = format!("install micromamba and run make bench again, or set {variable}");
    found.filter(|file| file.is_file()).ok_or_else(|| Error::lacking(format!("no {program} on this machine"), how))
}

fn run_command(command: &mut Command) -> Result<()> {
    let what = command.get_program().to_string_lossy().into_owned();
    stdout_of(&what, command.output()).map(drop)
}

fn stdout_of(what: &str, output: std::io::Result<std::process::Output>) -> Result<String> {
    let output = output.map_err(Error::io(format!("run {what}")))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    if output.status.success() {
        return Ok(stdout);
    }
    Err(Error::command(what, output.status, format!("\n{stderr}{stdout}")))
}

/// Calls `measure` with a new lab of three members that are not started yet, and removes that lab afterwards.
fn with_members<T>(
    exe: &Path,
    programs: &Programs,
    name: &str,
    measure: impl FnOnce(&Namespaces) -> Result<T>,
) -> Result<T> {
    let options = Options { name: Some(name.to_owned()), workers: Some(0), ..Options::default() };
    let topology = Topology { pod_cidr: LARGE_POD_CIDR.parse().ok(), ..Topology::load(None, &options)? };
    let lab = Namespaces::new(topology, programs.bin_dir(&Layout::of(name)), exe.to_owned())?;
    lab.create()?;
    let measured = programs.gather(lab.bin_dir()).and_then(|()| measure(&lab));
    lab.destroy().and(contexts::remove_from_users(name)).and(measured)
}

fn extra_labs(name: &str) -> [String; 6] {
    ["new", "old", "demo", "nomad", "disks", "ipv6"].map(|suffix| format!("{name}-{suffix}"))
}

/// Removes the labs that an abandoned group has made.
fn remove_extra_labs(exe: &Path, name: &str) -> Result<()> {
    for name in extra_labs(name) {
        if let Ok(lab) = Namespaces::open(&name, exe.to_owned()) {
            lab.destroy().and(contexts::remove_from_users(&name))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_word_that_selects_no_group_is_refused() {
        let check = |words: &[&str]| super::check_selection(&words.iter().map(ToString::to_string).collect::<Vec<_>>());
        assert!(check(&["memory", "startup", "everyday/cp"]).is_ok());
        assert!(check(&["everyday/nope"]).is_err());
        assert!(check(&["memory", "nope"]).is_err_and(|error| error.to_string().contains("\"nope\"")));
    }
}
