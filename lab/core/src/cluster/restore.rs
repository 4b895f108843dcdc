//! `up --restore`: a lab whose cluster comes from a backup.
//!
//! `trellis cluster restore` runs on this machine before the lab exists, so it can ask for the passphrase, and a bad
//! backup leaves nothing behind. The first node then gets the configuration that it wrote. It runs a second time,
//! for the volumes, when all nodes are Ready.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, IsTerminal as _, Read, Seek as _, Write},
    os::unix::fs::{DirBuilderExt as _, FileTypeExt as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use ipnetwork::Ipv4Network;
use serde_json::Value;
use trellis_client::object::Named;
use trellis_model::{
    Resource,
    backup::awaits_restore,
    k8s_openapi::api::{core::v1::PersistentVolume, storage::v1::StorageClass},
    storage,
};
use trellis_proto::{client::request_id, file, node_config::Role, recovery};

use super::up::common;
use crate::{
    Error, Result,
    base::{
        layout::{Layout, NodeLayout},
        process::{Output, succeeded},
        topology::Topology,
    },
    client::Api,
};

const STDIN: &str = "-";

/// The first node's configuration, in a private temporary directory that is removed on drop.
#[derive(Debug)]
pub struct Staged {
    dir: PathBuf,
    /// The backup's Pod CIDR.
    pub pod_cidr: Option<Ipv4Network>,
    trellis: PathBuf,
    backup: PathBuf,
    /// What the first run has read, if the backup came through a pipe.
    copy: Option<File>,
    /// The nodes of the volumes whose data the backup has.
    volume_nodes: BTreeSet<String>,
    /// Also true if all of them are CSI volumes, which have no node.
    has_volumes: bool,
}

impl Staged {
    /// Verifies and unpacks `backup` with the program `trellis`.
    pub fn prepare(trellis: &Path, backup: &Path, topology: &Topology) -> Result<Self> {
        let first = topology.nodes.first().ok_or_else(|| Error::Topology("no nodes".to_owned()))?;
        let pipe = open_pipe(backup).map_err(Error::io(backup.display().to_string()))?;
        let backup = if pipe.is_some() { Path::new(STDIN) } else { backup };
        let dir = std::env::temp_dir().join(format!("trellis-restore-{}", request_id()));
        fs::DirBuilder::new().mode(0o700).create(&dir).map_err(Error::io(dir.display().to_string()))?;
        let mut staged = Self {
            dir,
            pod_cidr: None,
            trellis: trellis.to_owned(),
            backup: backup.to_owned(),
            copy: None,
            volume_nodes: BTreeSet::new(),
            has_volumes: false,
        };
        let mut command = Command::new(trellis);
        command.args(["cluster", "restore", "--no-start", "-o", "json", "--advertise-address"]);
        command.arg(first.address.to_string()).args(common(topology, first));
        // A new lab has no newer data that restored replicas could meet.
        command.arg("--allow-partial");
        command.args((!first.roles.contains(&Role::Worker)).then_some("--no-worker"));
        command.arg("--config-dir").arg(staged.dir.join("etc"));
        command.arg("--context-out").arg(staged.dir.join("lab/config.json")).arg("--").arg(backup);
        command.stdin(if pipe.is_some() { Stdio::piped() } else { Stdio::inherit() });
        let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.map_err(Error::io(trellis.display().to_string()))?;
        let copy = pipe.zip(child.stdin.take()).map(|(pipe, stdin)| tee(pipe, stdin));
        let ran = child.wait_with_output().map_err(Error::io(trellis.display().to_string()))?;
        staged.copy = copy.transpose().map_err(Error::io("keep a temporary copy of the backup"))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let output =
            Output { code: ran.status.code().unwrap_or(-1), stdout: text(&ran.stdout), stderr: text(&ran.stderr) };
        succeeded("trellis cluster restore", &output)?;
        let described: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        staged.pod_cidr = described["podCIDRs"][0].as_str().and_then(|cidr| cidr.parse().ok());
        for (kind, range) in [("Pod", &described["podCIDRs"][0]), ("Service", &described["serviceCIDR"])] {
            let range = range.as_str().and_then(|range| range.parse::<Ipv4Network>().ok());
            if let Some(range) = range.filter(|range| range.overlaps(topology.subnet)) {
                return Err(Error::Topology(format!(
                    "subnet: {} overlaps the backup's {kind} range {range}",
                    topology.subnet
                )));
            }
        }
        let volumes = described["volumes"].as_array().into_iter().flatten();
        let included = volumes.filter(|volume| volume["included"] == true);
        staged.has_volumes = included.clone().next().is_some();
        staged.volume_nodes = included.filter_map(|volume| Some(volume["node"].as_str()?.to_owned())).collect();
        staged.volume_nodes.remove("");
        Ok(staged)
    }

    /// Writes the backup's volumes to the nodes, and names the volumes that it does not have.
    /// The lab's storage must be set up; `driver` is that of its network disks.
    pub(crate) fn restore_volumes(&self, api: &Api, layout: &Layout, topology: &Topology, driver: &str) -> Result<()> {
        if !self.has_volumes {
            return warn_about_volumes(api);
        }
        let workers = topology.nodes.iter().filter(|node| node.roles.contains(&Role::Worker));
        let workers: Vec<&str> = workers.map(|node| node.name.as_str()).collect();
        // The restore would wait for an agent that these never get.
        for node in api.wait(api.objects(Resource::Node, "").list())?.items {
            if let Some(name) = node["metadata"]["name"].as_str().filter(|name| !workers.contains(name)) {
                api.remove(Resource::Node, "", name, None)?;
            }
        }
        let mut command = layout.cli_command(&self.trellis);
        command.args(["cluster", "restore", "--volumes-only", "--yes", "--node-timeout", "2m"]);
        // A lab is useful even if its nodes are too small for some Pods.
        command.arg("--ignore-unschedulable");
        for (old, new) in map_nodes(&self.volume_nodes, &workers) {
            eprintln!("the lab has no worker {old}; its volumes go to {new}");
            command.arg("--map-node").arg(format!("{old}={new}"));
        }
        for (old, new) in map_classes(&api.list_typed()?, &api.list_typed()?, driver) {
            if old != new {
                eprintln!("the lab has no driver for StorageClass {old:?}; its volumes go to {new}");
            }
            command.arg(format!("--map-class={old}={new}"));
        }
        command.arg("--").arg(&self.backup);
        if let Some(copy) = &self.copy {
            command.stdin(copy.try_clone().map_err(Error::io("open the copy of the backup"))?);
        }
        let status = command.stdout(Stdio::null()).status().map_err(Error::io(self.trellis.display().to_string()))?;
        let output = Output { code: status.code().unwrap_or(-1), stdout: String::new(), stderr: String::new() };
        succeeded("trellis cluster restore --volumes-only", &output)
    }

    /// Copies the configuration and the administrator's context to a node whose daemons are not running yet.
    pub(super) fn install(&self, node: &NodeLayout) -> Result<()> {
        let copy = |name: &str| copy_tree(&self.dir.join(name), &node.path(name));
        copy("etc").and_then(|()| copy("lab")).map_err(Error::io("copy the restored configuration"))
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Err(error) = trellis_sandbox::cleanup::remove_tree(&self.dir) {
            eprintln!("cannot remove {}, which holds the cluster's keys: {error}", self.dir.display());
        }
    }
}

/// Prints who can log in to the cluster that this node has restored.
pub(super) fn print_access(node: &NodeLayout) -> Result<()> {
    let path = node.path("etc").join(recovery::REPORT_FILE);
    let report = file::read::<recovery::Report>(&path, recovery::VERSION);
    let report = report.map_err(io::Error::other).map_err(Error::io("read the report of the restore"))?;
    if let Some(access) = report.and_then(|report| report.result.ok()?.access) {
        eprintln!("{}", access.lines().join("\n"));
    }
    Ok(())
}

/// The backup, if it can be read only once.
fn open_pipe(backup: &Path) -> io::Result<Option<Box<dyn Read>>> {
    if backup == Path::new(STDIN) && !io::stdin().is_terminal() {
        return Ok(Some(Box::new(io::stdin())));
    }
    if fs::metadata(backup).is_ok_and(|found| found.file_type().is_fifo()) {
        return Ok(Some(Box::new(File::open(backup)?)));
    }
    Ok(None)
}

/// Passes the input to `trellis`, and returns an unnamed copy. `trellis` stops reading, and reports why, if the input is
/// not a backup or the disk is nearly full.
fn tee(mut input: impl Read, mut trellis: impl Write) -> io::Result<File> {
    let directory = std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).unwrap_or_else(|| "/var/tmp".into());
    let mut copy = tempfile::tempfile_in(directory)?;
    let mut buffer = vec![0; 64 << 10];
    loop {
        let length = input.read(&mut buffer)?;
        if length == 0 || trellis.write_all(&buffer[..length]).is_err() {
            copy.rewind()?;
            return Ok(copy);
        }
        copy.write_all(&buffer[..length])?;
    }
}

fn warn_about_volumes(api: &Api) -> Result<()> {
    for volume in api.wait(api.objects(Resource::PersistentVolume, "").list())?.items {
        let text = |value: &Value| value.as_str().unwrap_or("-").escape_debug().to_string();
        let (name, claim) = (text(&volume["metadata"]["name"]), &volume["spec"]["claimRef"]);
        let claim = format!("{}/{}", text(&claim["namespace"]), text(&claim["name"]));
        eprintln!("Warning: the backup leaves out the data of volume {name} (claim {claim})");
    }
    Ok(())
}

/// Assigns the backup's nodes that the lab lacks to its workers, first to those that get no other volumes.
fn map_nodes<'a>(saved: &'a BTreeSet<String>, workers: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let mut candidates = workers.to_vec();
    candidates.sort_by_key(|worker| saved.contains(*worker));
    let missing = saved.iter().map(String::as_str).filter(|node| !workers.contains(node));
    missing.zip(candidates.into_iter().cycle()).collect()
}

/// A lab has none of the backup's disks. Each gets a new volume in its own class if the lab serves that, and else in the
/// default class.
fn map_classes(volumes: &[PersistentVolume], classes: &[StorageClass], driver: &str) -> BTreeMap<String, String> {
    let is_served =
        |class: &&StorageClass| class.provisioner == driver || storage::is_local_provisioner(&class.provisioner);
    let served: Vec<&StorageClass> = classes.iter().filter(is_served).collect();
    let default = served.iter().find(|class| class.annotation(storage::IS_DEFAULT_CLASS) == Some("true"));
    let disks = volumes.iter().filter(|volume| storage::csi::source(volume).is_some() && awaits_restore(volume));
    let map = |old: &str| {
        let new = served.iter().find(|class| class.name() == old).or(default).or(served.first())?;
        Some((old.to_owned(), new.name().to_owned()))
    };
    disks.map(storage::volume_class).filter_map(map).collect()
}

fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), &target)?;
            fs::File::open(target)?.sync_all()?;
        }
    }
    fs::File::open(to)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volumes_keep_their_node_if_the_lab_has_it_and_are_spread_otherwise() {
        let saved = ["a", "b", "c", "n1"].map(str::to_owned).into();
        assert_eq!(map_nodes(&saved, &["n1", "n2"]), [("a", "n2"), ("b", "n1"), ("c", "n2")]);
    }
}
