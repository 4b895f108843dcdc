//! `node reset`: what `cluster init` or `cluster join` and the daemons have made on this machine is
//! taken away again. The cluster is not asked: it may be gone, or this machine cut off from it.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use trellis_proto::node_config::NodeConfig;
use trellis_proto::recovery::{ACCEPTED_FILE, REPORT_FILE, REQUEST_FILE, SNAPSHOT_FILE};
use trellis_sandbox::cleanup::{empty_tree, remove_tree};
use trellis_sandbox::mounts;

use super::{backups, disks};
use crate::error::{CliError, about};
use crate::machine::{durable, lab_node, services};
use crate::output;
use crate::verbs::cluster::prompt;

/// What lies in the configuration folder; anything else in it is not ours.
const CONFIGURATION: &[&str] = &[
    "node.json",
    "bootstrap.json",
    "bootstrap.json.done",
    "pki",
    "keys",
    REQUEST_FILE,
    ACCEPTED_FILE,
    REPORT_FILE,
    SNAPSHOT_FILE,
];
const MEMBER_DATA: &str = "control-plane";
const DATA: &[&str] = &[MEMBER_DATA, "node-agent", "netd"];
/// Directories that hold only a daemon's state. A disk that is mounted at one of them is emptied, or the machine would
/// take that state into its next cluster. Any other mount is somebody else's.
const DEDICATED: &[&str] = &[
    "control-plane",
    "control-plane/raft",
    "netd",
    "node-agent",
    "node-agent/images",
    "node-agent/logs",
    "node-agent/persistent-volumes",
    "node-agent/pods",
];
/// Sockets and folders of a running node. Where an installation made the folders, it makes them
/// again at the next boot.
const RUN: &[&str] = &["shims", "agent", "netd/attach.sock", "netd/handoff.sock", "netd-public/membership.sock"];

/// Arguments of `node reset`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Keep persistent volumes, images, logs, and the Raft log
    #[arg(long)]
    keep_data: bool,
    /// Seconds that containers get to terminate before they are killed
    #[arg(long, default_value_t = 20)]
    grace_period: u64,
    /// Directory of the node configuration
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
    /// Data directory
    #[arg(long, default_value = "/var/lib/trellis", value_name = "DIR")]
    data_dir: PathBuf,
    /// Directory of the sockets
    #[arg(long, default_value = "/run/trellis", env = "TRELLIS_RUN_DIR", value_name = "DIR")]
    run_dir: PathBuf,
}

/// Resets, step by step, each said when it is done.
pub(crate) fn run(args: &Args) -> Result<(), CliError> {
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::Usage("node reset must run as root; use sudo".into()));
    }
    let node = NodeConfig::load(&args.config_dir).ok();
    if node.is_none() && !anything_left(args) {
        eprintln!("This machine has no node configuration or data; nothing was changed.");
        return report_backups(&args.data_dir);
    }
    if !args.keep_data {
        list_volumes(args)?;
    }
    if !args.yes {
        confirm(args, node.as_ref())?;
    }
    if services::installed() {
        services::stop()?;
        output::print("stopped the services\n")?;
    } else if lab_node::is_this_machine() {
        lab_node::stop_daemons()?;
        output::print("stopped the daemons\n")?;
    }
    end_pods(args)?;
    withdraw_network(args)?;
    report_kept(&remove(&args.config_dir, CONFIGURATION, CONFIGURATION)?)?;
    if args.config_dir.exists() {
        durable::sync(&args.config_dir).map_err(|e| CliError::Local(format!("{}: {e}", args.config_dir.display())))?;
    }
    output::print(&format!("removed the configuration and keys in {}\n", args.config_dir.display()))?;
    report_kept(&remove(&args.run_dir, RUN, RUN)?)?;
    if args.keep_data {
        output::print(&format!("kept the data in {}\n", args.data_dir.display()))?;
    } else {
        disks::roots(&args.data_dir).iter().try_for_each(|root| remove_volumes(root))?;
        report_kept(&remove_data(&args.data_dir)?)?;
        // Or a power cut could bring it back, without the configuration that it belongs to.
        if let Ok(directory) = fs::File::open(&args.data_dir) {
            rustix::fs::syncfs(directory).map_err(|e| CliError::Local(format!("{}: {e}", args.data_dir.display())))?;
        }
        output::print(&format!("removed the data in {}\n", args.data_dir.display()))?;
    }
    report_backups(&args.data_dir)?;
    if let Some(node) = node {
        eprintln!("{}", afterwards(&node));
        if lab_node::is_this_machine() {
            let name = &node.node_name;
            eprintln!(
                "`trellis-lab start {name}` joins it again; `trellis-lab remove {name}` takes it out of the lab."
            );
        }
    }
    Ok(())
}

/// Names the provisioned volumes whose data is about to be deleted.
fn list_volumes(args: &Args) -> Result<(), CliError> {
    let directory = args.data_dir.join("node-agent").join(trellis_model::storage::LOCAL_DIRECTORY);
    let mut paths: Vec<PathBuf> = fs::read_dir(directory).into_iter().flatten().flatten().map(|e| e.path()).collect();
    for root in disks::roots(&args.data_dir) {
        paths.extend(disks::own_entries(&root).iter().map(|name| root.join(name)));
    }
    // The agent keeps images and mount points in hidden directories; each volume also has an entry of its own.
    let is_volume = |path: &Path| path.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b"."));
    let is_filled_trash = |path: &Path| path.ends_with(".trash") && fs::read_dir(path).is_ok_and(|all| all.count() > 0);
    paths.retain(|path| is_volume(path) || is_filled_trash(path));
    paths.sort();
    let lines: Vec<String> =
        paths.iter().map(|path| format!("  {}\n", output::escaped(&path.to_string_lossy()))).collect();
    if lines.is_empty() {
        return Ok(());
    }
    let heading = "The reset deletes the data of these PersistentVolumes, unless you pass --keep-data:";
    write!(std::io::stderr(), "{heading}\n{}", lines.concat()).map_err(CliError::local)
}

/// Removes the volumes on the disk of a `nodePath`.
fn remove_volumes(root: &Path) -> Result<(), CliError> {
    let shown = output::escaped(&root.to_string_lossy());
    let Ok(directory) = fs::File::open(root) else {
        return output::print(&format!("kept the volumes in {shown}: their disk is not mounted\n"));
    };
    let names = disks::own_entries(root);
    report_kept(&remove(root, &names.iter().map(String::as_str).collect::<Vec<_>>(), &[])?)?;
    // It stays if it holds anything else.
    let _ = fs::remove_dir(root);
    rustix::fs::syncfs(directory).map_err(|e| CliError::Local(format!("{shown}: {e}")))?;
    output::print(&format!("removed the volumes in {shown}\n"))
}

/// What a reset deletes in `data_dir`: the daemons' directories, or all that is in the member's except its backups.
fn disposable(data_dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let member = data_dir.join(MEMBER_DATA);
    let entries = backups::classify(&member).map_err(about(&member))?;
    let mut names: Vec<PathBuf> = DATA.iter().map(PathBuf::from).collect();
    if !entries.with_backups.is_empty() {
        names.retain(|name| name != Path::new(MEMBER_DATA));
        names.extend(entries.others.iter().map(|name| Path::new(MEMBER_DATA).join(name)));
    }
    Ok(names)
}

/// Returns the mount points that are somebody else's.
fn remove_data(data_dir: &Path) -> Result<Vec<PathBuf>, CliError> {
    let names = disposable(data_dir)?;
    let is_disposable = |path: &&str| names.iter().any(|name| Path::new(path).starts_with(name));
    let dedicated: Vec<&str> = DEDICATED.iter().copied().filter(is_disposable).collect();
    remove(data_dir, &names, &dedicated)
}

fn report_backups(data_dir: &Path) -> Result<(), CliError> {
    let member = data_dir.join(MEMBER_DATA);
    for name in backups::classify(&member).map_err(about(&member))?.with_backups {
        let path = output::escaped(&member.join(name).to_string_lossy());
        output::print(&format!("kept the backups in {path}; `trellis cluster restore` needs their passphrase\n"))?;
    }
    Ok(())
}

fn anything_left(args: &Args) -> bool {
    let exists = |names: Vec<PathBuf>| names.iter().any(|name| args.data_dir.join(name).exists());
    let data = !args.keep_data && disposable(&args.data_dir).map_or(true, exists);
    data || CONFIGURATION.iter().any(|name| args.config_dir.join(name).exists())
        || ["shims", "agent"]
            .iter()
            .any(|name| fs::read_dir(args.run_dir.join(name)).is_ok_and(|mut entries| entries.next().is_some()))
}

fn confirm(args: &Args, node: Option<&NodeConfig>) -> Result<(), CliError> {
    let who = node.map_or_else(
        || "The leftover node state on this machine".to_owned(),
        |n| format!("Node {:?} of cluster {:?}", n.node_name, n.cluster_name),
    );
    let data = if args.keep_data {
        ""
    } else {
        ", and its data: images, logs, and on a member the Raft log, but not its backups"
    };
    let question = format!("{who} will be removed: its Pods, network, configuration and keys{data}.");
    prompt::confirm(false, &question)
}

fn end_pods(args: &Args) -> Result<(), CliError> {
    let mut command = daemon(args, "trellis-node-agent", "node-agent")?;
    // Pods are looked for below the root that the service gives the agent.
    if services::installed() {
        command.args(["--cgroup-root", services::POD_CGROUP]);
    } else if lab_node::is_this_machine() {
        command.args(["--cgroup-root", lab_node::POD_CGROUP]);
    }
    command.args(["end-pods", "--remove", "--grace-seconds", &args.grace_period.to_string()]);
    told(command)
}

fn withdraw_network(args: &Args) -> Result<(), CliError> {
    let mut command = daemon(args, "trellis-netd", "netd")?;
    command.arg("withdraw");
    told(command)
}

fn daemon(args: &Args, name: &str, data: &str) -> Result<Command, CliError> {
    let program = services::program(name).ok_or_else(|| {
        CliError::Local(format!(
            "{name} was not found in this program's directory, /usr/lib/trellis or /usr/local/lib/trellis"
        ))
    })?;
    let mut command = Command::new(program);
    command.arg("--data-dir").arg(args.data_dir.join(data)).arg("--run-dir").arg(&args.run_dir);
    Ok(command)
}

/// Runs it; what it prints is this program's output.
fn told(mut command: Command) -> Result<(), CliError> {
    let shown = command.get_program().to_string_lossy().into_owned();
    let status = command.status().map_err(|e| CliError::Local(format!("{shown}: {e}")))?;
    if status.success() { Ok(()) } else { Err(CliError::Local(format!("{shown}: {status}: see above"))) }
}

/// Removes `names` in `base`, and empties the mounts at `dedicated`. Returns the other mount points, which are untouched.
fn remove(base: &Path, names: &[impl AsRef<Path>], dedicated: &[&str]) -> Result<Vec<PathBuf>, CliError> {
    let check = |path: &Path, result: std::io::Result<()>| match result {
        Err(e) if !matches!(e.kind(), ErrorKind::NotFound | ErrorKind::CrossesDevices) => {
            Err(CliError::Local(format!("cannot remove {}: {e}", path.display())))
        }
        _ => Ok(()),
    };
    let base = base.canonicalize().unwrap_or_else(|_| base.to_owned());
    for name in names {
        let path = base.join(name);
        let is_dir = fs::symlink_metadata(&path).is_ok_and(|m| m.is_dir());
        check(&path, if is_dir { remove_tree(&path) } else { fs::remove_file(&path) })?;
    }
    let mut kept = Vec::new();
    for mount in mounts::all().map_err(CliError::local)? {
        let path = mount.mount_point;
        if dedicated.iter().any(|name| path == base.join(name)) {
            check(&path, empty_tree(&path))?;
        } else if names.iter().any(|name| path.starts_with(base.join(name))) && !kept.contains(&path) {
            kept.push(path);
        }
    }
    Ok(kept)
}

fn report_kept(mount_points: &[PathBuf]) -> Result<(), CliError> {
    for path in mount_points {
        let path = output::escaped(&path.to_string_lossy());
        output::print(&format!("kept {path}: another file system is mounted there\n"))?;
    }
    Ok(())
}

/// What the rest of the cluster has to be told.
fn afterwards(node: &NodeConfig) -> String {
    let name = &node.node_name;
    let others = node.members.iter().any(|m| m.name != *name);
    if node.is_control_plane() && !others {
        return format!("This was the only member, so cluster {:?} no longer exists.", node.cluster_name);
    }
    let member = if node.is_control_plane() { format!("  trellis cluster remove {name}\n") } else { String::new() };
    format!(
        "To remove it from cluster {:?}, run this where you have its context:\n{member}  trellis delete node {name}",
        node.cluster_name
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use trellis_proto::node_config::{MemberAddress, Role, VERSION};

    fn node(roles: &[Role], members: &[&str]) -> NodeConfig {
        let member = |(i, n): (usize, &&str)| MemberAddress {
            id: i as u64 + 1,
            name: (*n).to_owned(),
            api_address: String::new(),
            peer_address: String::new(),
        };
        NodeConfig {
            version: VERSION,
            node_name: "n1".into(),
            cluster_name: "c".into(),
            advertise_address: "172.30.0.11".parse().unwrap(),
            members: members.iter().enumerate().map(member).collect(),
            roles: roles.to_vec(),
            api_unix_socket: None,
            labels: Default::default(),
            taints: vec![],
            insecure_registries: vec![],
        }
    }

    #[test]
    fn the_rest_of_the_cluster_is_told_what_is_true_of_it() {
        let worker = afterwards(&node(&[Role::Worker], &["n2"]));
        assert!(worker.contains("delete node n1") && !worker.contains("cluster remove"), "{worker}");
        let member = afterwards(&node(&[Role::ControlPlane, Role::Worker], &["n1", "n2"]));
        assert!(member.contains("cluster remove n1") && member.contains("delete node n1"), "{member}");
        let last = afterwards(&node(&[Role::ControlPlane], &["n1"]));
        assert!(last.contains("no longer exists") && !last.contains("delete node"), "{last}");
    }

    /// Runs `delete` on a data directory with a dedicated disk and three foreign mounts.
    fn check_mounts_survive(delete: impl FnOnce(&Path)) {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let (data, disk, share) = (root.join("data"), root.join("disk"), root.join("share"));
        let own = [disk.join("raft/log"), data.join("node-agent/persistent-volumes/a/..rows"), data.join("netd/x")];
        own.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        fs::create_dir_all(share.join("note")).unwrap();
        for (source, name) in [
            (&disk, "control-plane"),
            (&share, "control-plane/backups"),
            (&share, "node-agent/persistent-volumes/a/.odd 1\\040*\n/remote"),
            (&share, "node-agent/persistent-volumes/b"),
        ] {
            fs::create_dir_all(data.join(name)).unwrap();
            if let Err(error) = mounts::bind(source, &data.join(name), false) {
                eprintln!("SKIPPED: deleting around mounts: {error}");
                return;
            }
        }
        delete(&data);
        mounts::detach_below(&root).unwrap();
        assert!(share.join("note").exists());
        assert_eq!(own.map(|path| path.exists()), [false; 3]);
    }

    #[test]
    fn a_reset_empties_only_dedicated_mounts() {
        check_mounts_survive(|data| assert_eq!(remove_data(data).unwrap().len(), 3));
    }

    #[test]
    fn a_reset_keeps_backups_and_nothing_else() {
        let kept =
            ["backups/trellis-0-1.backup", "own/daily/x.backup", "home.backup", "repo/config", "repo/snapshots/1"];
        let removed = ["raft/log/1.log", "member.json", "restic-cache/0/snapshots/1", "tmp/x.backup.7.partial"];
        let data = tempfile::tempdir().unwrap();
        let member = data.path().join(MEMBER_DATA);
        for path in kept.iter().chain(&removed).map(|name| member.join(name)) {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        remove_data(data.path()).unwrap();
        assert_eq!(kept.map(|name| member.join(name).exists()), [true; 5]);
        assert_eq!(removed.map(|name| member.join(name).exists()), [false; 4]);
        assert!(disposable(data.path()).unwrap().iter().all(|name| !data.path().join(name).exists()));
    }

    #[test]
    fn a_reset_removes_only_volumes_from_another_disk() {
        let disk = tempfile::tempdir().unwrap();
        let root = disk.path().join("trellis-volumes");
        let paths = ["pvc-1/rows", ".images/pvc-2", "notes"].map(|name| root.join(name));
        paths.iter().for_each(|path| fs::create_dir_all(path).unwrap());
        remove_volumes(&root).unwrap();
        assert_eq!(paths.map(|path| path.exists()), [false, false, true]);
    }

    #[test]
    fn a_purge_empties_only_dedicated_mounts() {
        let functions = |script: &'static str| script.split("# ---\n").nth(1).unwrap();
        let shared = functions(include_str!("../../../../packaging/uninstall.sh"));
        assert_eq!(shared, functions(include_str!("../../../../packaging/debian/trellis-node.postrm")));
        assert!(DEDICATED.iter().all(|name| shared.contains(&format!(" /{name}"))));
        check_mounts_survive(|data| {
            let script = format!("{shared}remove_tree \"$0\"");
            let ran = Command::new("sh").args(["-euc", &script]).arg(data).output().unwrap();
            assert!(ran.status.success(), "{ran:?}");
            assert_eq!(String::from_utf8_lossy(&ran.stdout).matches("kept ").count(), 3);
        });
    }
}
