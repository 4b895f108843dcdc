//! Measures what a second backup stores, and the daemons' memory at two sizes. It prints the figures of `benchmarks.md`.

use std::time::Duration;

use super::*;

const SIZES_MIB: [u64; 2] = [102, 1024];
const SAMPLE_PERIOD: Duration = Duration::from_millis(20);
/// Far below the difference of the sizes, and above the allocator's noise.
const TOLERANCE_MB: f64 = 32.0;

/// The status files of the members and the agents.
fn daemons(cluster: &Cluster) -> Vec<String> {
    let mut files = Vec::new();
    for node in ["n1", "n2"] {
        let init = cluster.lab.init_of(node).unwrap().pid;
        let found = on_node(cluster, node, "grep -lE '^Name:.trellis-(control|node-ag)' /proc/[0-9]*/status || true");
        files.extend(found.unwrap().lines().map(|file| format!("/proc/{init}/root{file}")));
    }
    assert_eq!(files.len(), 3, "{files:?}");
    files
}

fn anonymous_megabytes(status_files: &[String]) -> f64 {
    let kibibytes = |file: &String| {
        let status = fs::read_to_string(file).unwrap();
        status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap().parse::<f64>().unwrap()
    };
    status_files.iter().map(kibibytes).sum::<f64>() * 1024.0 / 1e6
}

fn peak_megabytes(status_files: &[String], work: impl FnOnce() -> Ran + Send) -> f64 {
    thread::scope(|scope| {
        let (working, mut peak) = (scope.spawn(work), 0.0_f64);
        while !working.is_finished() {
            peak = peak.max(anonymous_megabytes(status_files));
            thread::sleep(SAMPLE_PERIOD);
        }
        working.join().unwrap().ok();
        peak
    })
}

pub(super) fn measure(_: &mut Cluster) -> Outcome {
    let Some(bin) = restic::system() else { return Outcome::Skipped(NOT_INSTALLED.into()) };
    let (cluster, mut desk) = (&small_lab(), Desk::new(&bin));
    start_application(cluster, "app", &pod("app"));
    create_passphrase(cluster);
    let daemons = daemons(cluster);
    let idle = anonymous_megabytes(&daemons);

    let [small, large] = SIZES_MIB.map(|mib| {
        let repository = cluster.lab.layout().node("n1").path("data").join(format!("repo-{mib}"));
        desk.env.insert("RESTIC_REPOSITORY", repository.display().to_string());
        desk.restic("restic init");
        let settings = format!("backup-volumes=true backup-directory=restic:/var/lib/trellis/repo-{mib}");
        desk.cluster(cluster, &format!("settings set {settings}")).ok();
        let stored = || desk.restic("du -sb $RESTIC_REPOSITORY | cut -f1").trim().parse::<f64>().unwrap();
        let fill = format!("head -c {} /dev/urandom >/data/large", mib << 20);
        run(&mut cluster.trellis_command(&["exec", "app", "--", "sh", "-ec", &fill]), LIMIT * 5).ok();

        let by_cli = peak_megabytes(&daemons, || desk.cluster(cluster, "backup $REPO --volumes")) - idle;
        let first = stored();
        give_to_members(cluster, &format!("/var/lib/trellis/repo-{mib}"));
        shell(cluster, "app", "dd if=/dev/urandom of=/data/large bs=1M seek=50 count=1 conv=notrunc");
        let scheduled = peak_megabytes(&daemons, || desk.cluster(cluster, "backup --now")) - idle;
        let added = stored() - first;
        eprintln!(
            "  {mib} MiB: the first backup stored {:.1} MB and the second {:.1} MB; the daemons took {by_cli:.1} MB \
             more for the CLI's, and {scheduled:.1} MB for the scheduled one",
            first / 1e6,
            added / 1e6
        );
        (added / first, by_cli, scheduled)
    });
    // The aim is 1%, but restic picks its chunks of up to 8 MiB at random for each repository.
    assert!(large.0 < 0.025, "the second backup stored {} of the first", large.0);
    assert!(large.1 < small.1 + TOLERANCE_MB && large.2 < small.2 + TOLERANCE_MB, "{small:?}, then {large:?}");
    Outcome::Passed
}
