//! Memory of the daemons, as the kernel shares it out (PSS): `/proc/PID/smaps_rollup`.

use std::{collections::BTreeMap, fs, io, os::unix::fs::PermissionsExt as _, path::Path, thread, time::Duration};

use procfs::process::{Process, all_processes};
use trellis_sandbox::mountinfo::MountTable;

use super::{
    Bench,
    report::{Aim, Figure},
};
use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    cluster::{contexts, up},
    layout::Layout,
    programs::Programs,
    progress::Progress,
    topology::Topology,
};

/// The kernel's name of a member's process.
pub(super) const MEMBER: &str = "trellis-control";
pub(super) const AGENT: &str = "trellis-node-ag";
pub(super) const NETD: &str = "trellis-netd";
pub(super) const SHIM: &str = "trellis-shim";
/// How long a new cluster idles before it is measured.
pub(super) const SETTLE: Duration = Duration::from_secs(15);

pub(super) fn idle(bench: &mut Bench<'_>) -> Result<()> {
    measure(bench, "idle");
    Ok(())
}

pub(super) fn single_node(bench: &mut Bench<'_>) -> Result<()> {
    let all = of_new_cluster(bench, 1, 0)?;
    let name = |what: &str| format!("PSS of {what}, idle on its own machine");
    bench.report.add(Figure::limit(name("a control plane"), "MB", all.of(MEMBER), Aim::AtMost(30.0)));
    let worker = all.together(AGENT, NETD);
    bench.report.add(Figure::limit(name("agent and netd"), "MB", worker, Aim::AtMost(30.0)));
    Ok(())
}

/// The idle daemons of a new cluster.
pub(super) fn of_new_cluster(bench: &Bench<'_>, members: usize, workers: usize) -> Result<Found> {
    with_new_cluster(&bench.request.name, bench.exe, bench.programs, (members, workers), |lab| {
        thread::sleep(SETTLE);
        Ok(pss_megabytes(lab))
    })
}

/// Calls `measure` with a new cluster. It runs copies of the programs, so it shares none of their pages with other labs.
pub(super) fn with_new_cluster<T>(
    bench_name: &str,
    exe: &Path,
    programs: &Programs,
    size: (usize, usize),
    measure: impl FnOnce(&Namespaces) -> Result<T>,
) -> Result<T> {
    with_prepared_cluster(bench_name, exe, programs, size, |_| Ok(()), measure)
}

/// Like [`with_new_cluster`], and calls `prepare` before the nodes start.
pub(super) fn with_prepared_cluster<T>(
    bench_name: &str,
    exe: &Path,
    programs: &Programs,
    (members, workers): (usize, usize),
    prepare: impl FnOnce(&Namespaces) -> Result<()>,
    measure: impl FnOnce(&Namespaces) -> Result<T>,
) -> Result<T> {
    let name = format!("{bench_name}-new");
    let bin_dir = Layout::of(&name).root.join("bin");
    let lab = Namespaces::new(Topology::simple(&name, members, workers)?, bin_dir, exe.to_owned())?;
    lab.create()?;
    let copied = copy_programs(programs, lab.bin_dir()).map_err(Error::io("copy the programs"));
    let prepared = copied.and_then(|()| prepare(&lab));
    let measured =
        prepared.and_then(|()| up::bring_up(&lab, lab.layout(), &Progress::quiet())).and_then(|()| measure(&lab));
    lab.destroy().and(contexts::remove_from_users(&name)).and(measured)
}

fn copy_programs(programs: &Programs, directory: &Path) -> io::Result<()> {
    let public = || fs::Permissions::from_mode(0o755);
    fs::create_dir_all(directory)?;
    fs::set_permissions(directory, public())?;
    for (name, path) in programs.iter() {
        fs::copy(path, directory.join(name))?;
        let copy = fs::File::open(directory.join(name))?;
        copy.set_permissions(public())?;
        // As after a boot. How much of a file a page fault maps depends on what is cached.
        copy.sync_all()?;
        rustix::fs::fadvise(&copy, 0, None, rustix::fs::Advice::DontNeed)?;
    }
    Ok(())
}

pub(super) fn measure(bench: &mut Bench<'_>, when: &str) {
    let all = pss_megabytes(bench.lab);
    let mut add = |name: &str, values: Vec<f64>, aim| {
        bench.report.add(Figure::limit(format!("PSS of {name}, {when}"), "MB", values, Aim::AtMost(aim)));
    };
    add("a control plane", all.of(MEMBER), 50.0);
    add("agent and netd", all.together(AGENT, NETD), 30.0);
    add("a shim", all.of(SHIM), 3.0);
}

/// Megabytes of each process, by the kernel's name of it (15 bytes) and the node that it runs on.
#[derive(Debug, Default)]
pub(super) struct Found(BTreeMap<(String, String), Vec<f64>>);

impl Found {
    pub(super) fn total(&self) -> f64 {
        self.0.values().flatten().sum()
    }

    /// Of each process of that name.
    fn of(&self, name: &str) -> Vec<f64> {
        self.0.iter().filter(|((n, _), _)| n == name).flat_map(|(_, values)| values.iter().copied()).collect()
    }

    /// Of both daemons together, on each node that has both.
    fn together(&self, one: &str, other: &str) -> Vec<f64> {
        let on = |name: &str, node: &str| {
            let values = self.0.get(&(name.to_owned(), node.to_owned()))?;
            Some(values.iter().sum::<f64>())
        };
        let nodes = self.0.keys().filter(|(n, _)| n == one).map(|(_, node)| node.as_str());
        nodes.filter_map(|node| Some(on(one, node)? + on(other, node)?)).collect()
    }
}

/// The PSS of each control-plane member, in megabytes.
pub(super) fn of_members(lab: &Namespaces) -> Vec<f64> {
    pss_megabytes(lab).of(MEMBER)
}

/// The PSS of the member on one node, in megabytes.
pub(super) fn of_member(lab: &Namespaces, node: &str) -> Vec<f64> {
    pss_megabytes(lab).0.remove(&(MEMBER.to_owned(), node.to_owned())).unwrap_or_default()
}

/// The PSS of all members and node agents together, in megabytes.
pub(super) fn of_daemons(lab: &Namespaces) -> f64 {
    let all = pss_megabytes(lab);
    all.of(MEMBER).into_iter().chain(all.of(AGENT)).sum()
}

/// [`of_daemons`] before some work. Without any daemon, its growth would look like 0.
pub(super) fn baseline(lab: &Namespaces) -> Result<f64> {
    let megabytes = of_daemons(lab);
    if megabytes > 0.0 { Ok(megabytes) } else { Err(Error::Topology("no daemon was found".to_owned())) }
}

pub(super) fn has_shims(lab: &Namespaces) -> bool {
    daemons(lab).iter().any(|daemon| daemon.name == SHIM)
}

pub(super) fn pid_of(lab: &Namespaces, name: &str) -> Result<String> {
    let found = daemons(lab).into_iter().find(|daemon| daemon.name == name);
    found.map(|daemon| daemon.pid).ok_or_else(|| Error::Topology(format!("{name} does not run")))
}

/// The heap and stacks of a process, in megabytes.
pub(super) fn anonymous_of(pid: &str) -> Result<f64> {
    let ended = || Error::Format { what: "measuring memory".to_owned(), why: format!("process {pid} has ended") };
    rollup_megabytes(pid, "Anonymous").ok_or_else(ended)
}

/// The PSS of a process, in megabytes.
pub(super) fn pss_of(pid: impl std::fmt::Display) -> Option<f64> {
    rollup_megabytes(pid, "Pss")
}

fn rollup_megabytes(pid: impl std::fmt::Display, field: &str) -> Option<f64> {
    let rollup = process(&pid.to_string())?.smaps_rollup().ok()?.memory_map_rollup;
    let bytes = *rollup.0.first()?.extension.map.get(field)?;
    Some(bytes as f64 / f64::from(1 << 20))
}

pub(super) fn process(pid: &str) -> Option<Process> {
    Process::new(pid.parse().ok()?).ok()
}

/// The CPU time of a process so far.
pub(super) fn cpu_seconds(pid: &str) -> Option<f64> {
    let stat = process(pid)?.stat().ok()?;
    Some((stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64)
}

/// Also that of its children that have ended.
pub(super) fn cpu_seconds_with_children(pid: &str) -> Option<f64> {
    let stat = process(pid)?.stat().ok()?;
    let ticks = (stat.utime + stat.stime).saturating_add_signed(stat.cutime + stat.cstime);
    Some(ticks as f64 / procfs::ticks_per_second() as f64)
}

pub(super) fn cpu_seconds_of_members(lab: &Namespaces) -> f64 {
    daemons(lab).iter().filter(|daemon| daemon.name == MEMBER).filter_map(|member| cpu_seconds(&member.pid)).sum()
}

/// A process of Trellis on a node of the lab.
pub(super) struct Daemon {
    pub pid: String,
    pub name: String,
    node: String,
}

pub(super) fn daemons(lab: &Namespaces) -> Vec<Daemon> {
    let root = lab.layout().root.to_string_lossy();
    let daemon = |process: Process| {
        let name = process.stat().ok()?.comm;
        if !name.starts_with("trellis-") || name == "trellis-lab" {
            return None;
        }
        let mounts = MountTable::of(process.pid).ok()?;
        Some(Daemon { pid: process.pid.to_string(), name, node: node_of(&mounts, &root)? })
    };
    all_processes().into_iter().flatten().flatten().filter_map(daemon).collect()
}

fn pss_megabytes(lab: &Namespaces) -> Found {
    let mut all = Found::default();
    for Daemon { pid, name, node } in daemons(lab) {
        all.0.entry((name, node)).or_default().extend(pss_of(pid));
    }
    all
}

/// The node of this lab that a process with these mounts runs on: it sees that node's folder, and no other's. The
/// kernel tells paths from the file system's root on, so the lab's may be shorter there.
fn node_of(table: &MountTable, lab: &str) -> Option<String> {
    let folder = format!("{}/nodes/", lab.trim_start_matches("/var/lib"));
    let line = table.lines_mentioning(&folder).next()?;
    let (_, rest) = line.split_once(&folder)?;
    rest.split(['/', ' ']).next().filter(|node| !node.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemons_are_told_together_with_those_of_their_own_node() {
        let lab = "/var/lib/trellis-lab/bench";
        let mounts = |node: &str| {
            MountTable::new(format!(
                "30 1 8:1 /lib/x /a rw - ext4 d rw\n31 1 8:1 /var/lib/trellis-lab/bench/nodes/{node}/data /b rw - ext4 d rw\n"
            ))
        };
        assert_eq!(node_of(&mounts("n1"), lab).as_deref(), Some("n1"));
        assert_eq!(node_of(&mounts("n1"), "/var/lib/trellis-lab/other"), None);
        let mut found = Found::default();
        for (name, node, value) in [("a", "n1", 1.0), ("a", "n2", 2.0), ("b", "n2", 10.0), ("b", "n3", 20.0)] {
            found.0.entry((name.to_owned(), node.to_owned())).or_default().push(value);
        }
        assert_eq!(found.together("a", "b"), [12.0], "n1 and n3 have one of them only");
        assert_eq!(found.of("a"), [1.0, 2.0]);
    }
}
