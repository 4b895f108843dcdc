//! Backups that meet a silent server, a passphrase file from Windows, and Ctrl-C.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::*;

/// Accepts connections and never answers, until its input ends.
const SILENT_SERVER: &str = "import socket, sys
server = socket.create_server(('127.0.0.1', 0))
print(server.getsockname()[1], flush=True)
sys.stdin.read()";
const ON_MEMBER: &str = "/var/lib/trellis/repo";

pub(super) fn recovers(_: &mut Cluster) -> Outcome {
    let Some(bin) = restic::system() else { return Outcome::Skipped(NOT_INSTALLED.into()) };
    let cluster = &Cluster::up_named("a", &["--control-planes", "1", "--workers", "0"], &[]).unwrap();
    let mut desk = Desk::new(&bin);
    let repository = cluster.lab.layout().node("n1").path("data").join("repo");
    restic::init(&repository, PASSPHRASE.1);
    give_to_members(cluster, ON_MEMBER);
    desk.env.insert("RESTIC_REPOSITORY", repository.display().to_string());

    let file = desk.home.path().join("passphrase.txt");
    let utf16 = format!("\u{feff}{}\r\n", PASSPHRASE.1).encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>();
    fs::write(&file, utf16).unwrap();
    let from_file = format!("--from-file=passphrase={}", file.display());
    cluster.trellis(&["-n", "kube-system", "create", "secret", "generic", "backup-passphrase", &from_file]).ok();

    silent_server(&desk, cluster);
    for (retention, expected) in [("off", 1), ("off", 2), ("1", 1)] {
        desk.cluster(cluster, &format!("settings set backup-retention={retention}")).ok();
        desk.cluster(cluster, "backup --now").ok();
        assert_eq!(desk.backups(cluster).len(), expected);
    }
    desk.cluster(cluster, "restore $REPO --dry-run").ok();
    interruption(&desk, cluster, &repository);
    Outcome::Passed
}

fn silent_server(desk: &Desk, cluster: &Cluster) {
    let trellis = |args: &str| desk.cluster(cluster, args);
    let mut command = seaweedfs::isolated(Some(cluster.lab.init_of("n1").unwrap().pid));
    command.args(["python3", "-c", SILENT_SERVER]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut server = command.spawn().unwrap();
    let port = BufReader::new(server.stdout.take().unwrap()).lines().next().unwrap().unwrap();

    trellis(&format!("settings set backup-directory=restic:rest:http://127.0.0.1:{port}/ backup-stall-timeout=10s"))
        .ok();
    assert_says(&trellis("backup --now"), 1, &["no progress for 10 s"]);
    let events = cluster.trellis(&["-n", "kube-system", "get", "events"]).ok();
    assert!(events.contains("BackupFailed"), "{events}");

    trellis("settings set backup-stall-timeout=1h").ok();
    thread::scope(|scope| {
        let backup = scope.spawn(|| trellis("backup --now"));
        until("the run to start", || {
            let status = trellis("backup-status").ok();
            if status.contains("Running:") { Ok(()) } else { Err(status) }
        });
        trellis(&format!("settings set backup-directory=restic:{ON_MEMBER}")).ok();
        assert_says(&backup.join().unwrap(), 1, &["backup-directory has changed"]);
    });
    // This closes its input.
    server.wait().unwrap();
}

/// A terminal sends the signal to restic too.
fn interruption(desk: &Desk, cluster: &Cluster, repository: &Path) {
    // restic writes a lock under a temporary name first. An interruption can leave that file, which locks nothing.
    let is_lock = |entry: &fs::DirEntry| !entry.file_name().to_string_lossy().contains("-tmp-");
    let locks = || fs::read_dir(repository.join("locks")).unwrap().flatten().filter(is_lock).count();
    until("an interrupted backup", || {
        let mut command = desk.command(&format!("exec \"$TRELLIS\" cluster backup {}", desk.location()));
        command.env("TRELLIS", cluster.program("trellis")).env("TRELLIS_CONFIG", cluster.lab.layout().contexts());
        let mut backup = command.process_group(0).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
        while backup.try_wait().unwrap().is_none() {
            if locks() > 0 {
                killpg(Pid::from_raw(backup.id() as i32), Signal::SIGINT).unwrap();
                break;
            }
            thread::sleep(std::time::Duration::from_millis(20));
        }
        let stderr = String::from_utf8(backup.wait_with_output().unwrap().stderr).unwrap();
        if stderr.contains("interrupted") { Ok(()) } else { Err(stderr) }
    });
    assert_eq!(locks(), 0);
}
