//! What would be lost with a node's disk. It asks the node, so it works on VMs too.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use trellis_client::object::{Named, Parts};
use trellis_model::{failover::LocalData, host_data, k8s_openapi::api::core::v1::Pod, storage};

use super::volumes;
use crate::{
    Result,
    backend::{ChaosBackend, Durability},
    base::process::succeeded,
    client::Api,
};

/// What is in these is no data: it is in memory, or comes with the system or with Trellis. They are patterns of `find`.
const SYSTEM_PATHS: &[&str] = &[
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib32",
    "/lib64",
    "/libx32",
    "/nix",
    "/opt/cni",
    "/opt/trellis",
    "/proc",
    "/root/.*",
    "/run",
    "/sbin",
    "/sys",
    "/tmp",
    "/usr",
    "/var/lib/cni",
    "/var/lib/kubelet",
    "/var/lib/trellis/chaos-*",
    "/var/lib/trellis/control-plane",
    "/var/lib/trellis/netd",
    "/var/lib/trellis/node-agent",
    "/var/log",
];
/// An installed operating system has files of its own here too.
const INSTALLED_PATHS: &[&str] = &["/home/vagrant/.*", "/opt/VBox*", "/swap*", "/vagrant", "/var"];
const DATA: &str = "/var/lib/trellis";
const BACKUPS: &str = "/var/lib/trellis/control-plane/backups";
/// Prints the first file that is not empty. Its arguments are a directory, and tests for what to leave out.
const FIND_FILE: &str = r#"top=$1; shift
test ! -e "$top" || find -H "$top" -ignore_readdir_race "$@" -type f -size +0 -print -quit"#;

/// The same for each entry of `/`, without the first argument.
const FIND_FILES: &str = r#"for top in /* /.[!.]*; do
  test ! -e "$top" || find "$top" -ignore_readdir_race "$@" -type f -size +0 -print -quit
done"#;

/// Data that may be lost.
#[derive(Debug, Default)]
pub struct Expendable {
    /// The names of PersistentVolumes.
    pub volumes: BTreeSet<String>,
    /// The UIDs of Pods, for their `emptyDir` volumes.
    pub pods: BTreeSet<String>,
    /// Files and directories of the node.
    pub paths: BTreeSet<String>,
}

/// Describes the node's volumes, host data and backups. The node must be on.
pub fn stored_on(lab: &dyn ChaosBackend, api: &Api, node: &str, except: &Expendable) -> Result<Vec<String>> {
    let directory = format!("{}/{}", storage::AGENT_DATA_DIRECTORY, storage::LOCAL_DIRECTORY);
    let listing = shell(lab, node, r#"test ! -d "$1" || ls "$1""#, &[&directory])?;
    let directories = Vec::from_iter(listing.lines().map(str::to_owned));
    let mut found = volumes::on_node(api, &directories, node, &except.volumes)?;
    found.extend(files_on(lab, api, node, &except.paths)?);
    found.extend(empty_dirs(api, node, &except.pods)?);
    Ok(found)
}

pub(super) fn empty_dirs(api: &Api, node: &str, except: &BTreeSet<String>) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for pod in pods_on(api, node)? {
        let is_expendable = pod.metadata.uid.as_ref().is_some_and(|uid| except.contains(uid));
        if !is_expendable && LocalData::of(pod.spec()) == Some(LocalData::EmptyDir) {
            found.push(format!("the emptyDir of Pod {}/{}", pod.namespace(), pod.name()));
        }
    }
    Ok(found)
}

/// Like [`stored_on`], without the volumes of claims and Pods. It names one file of each place.
pub(super) fn files_on(
    lab: &dyn ChaosBackend,
    api: &Api,
    node: &str,
    except: &BTreeSet<String>,
) -> Result<Vec<String>> {
    let expendable = Vec::from_iter(except.iter().map(|path| path.trim_end_matches('/').to_owned()));
    let shared = lab.topology().mounts.iter().map(|mount| mount.node.to_string_lossy().into_owned());
    let mut left_out = Vec::from_iter(SYSTEM_PATHS.iter().map(|path| (*path).to_owned()).chain(shared));
    if lab.daemons_start_themselves() {
        left_out.extend(INSTALLED_PATHS.iter().map(|path| (*path).to_owned()));
    }
    let mut found = Vec::new();
    let setting = api.settings()?.remove("backup-directory").flatten();
    for directory in [BACKUPS].into_iter().chain(setting.as_deref()) {
        found.extend(first_file(lab, node, directory, &[])?.map(|_| format!("the backups in {directory}")));
    }
    left_out.extend_from_slice(&expendable);
    let mut files = Vec::from_iter(shell(lab, node, FIND_FILES, &pruning(&left_out))?.lines().map(str::to_owned));
    files.extend(first_file(lab, node, DATA, &left_out)?);
    // A Pod may keep its data among the system's files.
    for pod in pods_on(api, node)? {
        for source in host_data::volumes(pod.spec()).filter_map(|volume| volume.host_path.as_ref()) {
            if Path::new(&source.path) != Path::new("/") && !except.contains(&source.path) {
                files.extend(first_file(lab, node, &source.path, &expendable)?);
            }
        }
    }
    files.sort();
    files.dedup();
    found.extend(files.iter().map(|file| format!("the file {}", file.escape_debug())));
    found.dedup();
    Ok(found)
}

pub(super) fn pods_on(api: &Api, node: &str) -> Result<Vec<Pod>> {
    let mut pods: Vec<Pod> = api.list_typed()?;
    pods.retain(|pod| pod.spec().node_name.as_deref() == Some(node) && pod.metadata.deletion_timestamp.is_none());
    Ok(pods)
}

pub(super) fn first_file(lab: &dyn ChaosBackend, node: &str, top: &str, left_out: &[String]) -> Result<Option<String>> {
    let path = Path::new(top);
    if !path.is_absolute() || matches!(lab.durability(node, path), Durability::Shared | Durability::Erased) {
        return Ok(None);
    }
    let arguments = [vec![top], pruning(left_out)].concat();
    Ok(shell(lab, node, FIND_FILE, &arguments)?.lines().next().map(str::to_owned))
}

fn pruning(patterns: &[String]) -> Vec<&str> {
    patterns.iter().flat_map(|pattern| ["-path", pattern, "-prune", "-o"]).collect()
}

pub(super) fn shell(lab: &dyn ChaosBackend, node: &str, script: &str, arguments: &[&str]) -> Result<String> {
    let argv = [&["sh", "-ec", script, "sh"], arguments].concat();
    let output = lab.run(node, &argv, &BTreeMap::new())?;
    succeeded(&format!("listing the files of {node}"), &output).map(|()| output.stdout)
}
