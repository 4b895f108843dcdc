#![allow(clippy::unwrap_used)]

use std::time::Instant;

use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use super::*;

fn pod(volumes: Value) -> Pod {
    serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": {"containers": [], "volumes": volumes}})).unwrap()
}

fn volume(pod: &Pod, index: usize) -> &Volume {
    &pod.spec.as_ref().unwrap().volumes.as_ref().unwrap()[index]
}

fn persistent(annotations: Value, options: Value) -> PersistentVolume {
    let spec = json!({"nfs": {"server": "nas", "path": "/media", "readOnly": true}, "mountOptions": options});
    serde_json::from_value(json!({"metadata": {"name": "pv", "annotations": annotations}, "spec": spec})).unwrap()
}

fn claim(name: &str, claim: &str, read_only: bool) -> Value {
    json!({"name": name, "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}})
}

fn command_line(source: &Source) -> String {
    source.mount_arguments(Path::new("/t")).join(OsStr::new(" ")).into_string().unwrap()
}

#[test]
fn an_inline_volume_is_never_read_as_a_flag() {
    for (server, read_only, expected) in [
        ("nas", false, "-t nfs -- nas:/a /t"),
        ("fd00::1", true, "-t nfs -o ro -- [fd00::1]:/a /t"),
        ("--bind", false, "-t nfs -- --bind:/a /t"),
    ] {
        let pod = pod(json!([{"name": "v", "nfs": {"server": server, "path": "/a", "readOnly": read_only}}]));
        let source = Source::of(volume(&pod, 0), Path::new("/absent")).unwrap().unwrap();
        assert_eq!(command_line(&source), expected);
    }
}

#[test]
fn a_claim_has_the_options_of_its_volume() {
    let annotated = json!({"volume.beta.kubernetes.io/mount-options": "soft,,vers=3"});
    for (annotations, options, read_only, expected) in [
        (json!({}), json!([]), false, "-t nfs -- nas:/media /t"),
        (json!({}), json!(["rw", "hard,bg"]), true, "-t nfs -o rw,hard,ro -- nas:/media /t"),
        (annotated, json!(["hard"]), false, "-t nfs -o soft,vers=3 -- nas:/media /t"),
    ] {
        let pod = pod(json!([claim("v", "c", read_only)]));
        let source = Source::of_claim(&pod, volume(&pod, 0), &persistent(annotations, options)).unwrap();
        assert_eq!(command_line(&source), expected);
    }
}

#[test]
fn recorded_claims_get_mount_points_of_their_own() {
    let inline = json!({"name": "pv", "nfs": {"server": "other", "path": "/"}});
    for (volumes, expected) in [
        (json!([claim("a", "c", false), {"name": "pv", "emptyDir": {}}]), vec!["pv"]),
        (json!([claim("a", "c", false), inline]), vec!["a~claim", "pv"]),
        (json!([claim("a", "c", false), claim("b", "c", true)]), vec!["a~claim", "b~claim"]),
    ] {
        let (pod, links) = (pod(volumes), tempfile::tempdir().unwrap());
        for (volume, _) in trellis_model::storage::claims_of(&pod) {
            let source = Source::of_claim(&pod, volume, &persistent(json!({}), json!([]))).unwrap();
            record(links.path(), volume, &source).unwrap();
        }
        let found = paths(&KubeletPods::new(Path::new("/k"), Path::new("/d")), &pod, links.path());
        let plugin = Path::new("/k/pods/u/volumes/kubernetes.io~nfs");
        let found: Vec<_> = found.into_iter().map(|(_, path)| path).collect();
        assert_eq!(found, expected.iter().map(|name| plugin.join(name)).collect::<Vec<_>>());
        assert!(found.iter().all(|path| is_volume(path)));
    }
}

#[test]
fn the_closest_mount_decides_whether_a_path_is_on_nfs() {
    let table = MountTable::new(
        "1 0 8:1 / / rw - ext4 /dev/sda rw\n2 1 0:9 / /mnt/nas rw - nfs4 nas:/ rw\n3 2 0:8 / /mnt/nas/tmp rw - tmpfs t rw",
    );
    for (path, expected) in [("/mnt/nas", true), ("/mnt/nas/a", true), ("/mnt/nas2", false), ("/mnt/nas/tmp/a", false)]
    {
        assert_eq!(is_on_nfs(&table, Path::new(path)), expected, "{path}");
    }
}

#[test]
fn a_failed_program_is_quoted() {
    let error = command::run("sh", &["-c", "echo 'access\n denied' >&2; exit 32"], Duration::from_secs(60), &|| true);
    assert_eq!(error.unwrap_err().to_string(), "sh failed with exit status: 32: access denied");
}

#[test]
fn a_program_that_hangs_is_killed_with_its_children() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("pid");
    let script = format!("sleep 600 & echo $! >{0}.new; mv {0}.new {0}; wait", file.display());
    let cancelled = command::run("sh", &["-c", script.as_str()], Duration::from_secs(60), &|| !file.exists());
    assert!(matches!(cancelled, Err(CommandError::Cancelled)));
    let program = format!("/proc/{}/exe", fs::read_to_string(&file).unwrap().trim());
    let deadline = Instant::now() + Duration::from_secs(30);
    while fs::read_link(&program).is_ok() {
        assert!(Instant::now() < deadline, "the child still runs");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(matches!(command::run("sleep", &["600"], Duration::ZERO, &|| true), Err(CommandError::TimedOut(_))));
}

#[test]
fn unmounting_deletes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let (empty, full) = (dir.path().join("empty"), dir.path().join("full"));
    [&empty, &full].iter().for_each(|path| fs::create_dir(path).unwrap());
    fs::write(full.join("file"), "").unwrap();
    [&empty, &full].iter().for_each(|path| unmount(path).unwrap());
    assert!(!empty.exists() && full.join("file").exists());
}

#[test]
fn only_a_thread_in_the_nfs_client_counts_as_waiting() {
    use blocked::{Thread, classify};
    for (stack, expected) in [
        ("[<0>] folio_wait_bit_common+0x139/0x340\n[<0>] nfs_wb_all+0x21/0x120 [nfs]\n", Thread::WaitsForServer),
        ("[<0>] rpc_wait_bit_killable+0xd/0x60 [sunrpc]\n", Thread::WaitsForServer),
        ("[<0>] get_signal+0x7d5/0x8d0\n", Thread::Frozen),
        ("[<0>] folio_wait_bit_common+0x139/0x340\n[<0>] ext4_sync_file+0xf9/0x370\n", Thread::Active),
        ("", Thread::Active),
    ] {
        assert_eq!(classify(stack), expected, "{stack}");
    }
}

/// See `tests/fixtures/README.md`.
#[test]
fn a_released_source_opens() {
    let pod = pod(json!([{"name": "share", "persistentVolumeClaim": {"claimName": "share"}}]));
    let source = Source::of(volume(&pod, 0), &trellis_test_support::files::fixture("level-5")).unwrap().unwrap();
    let arguments = source.mount_arguments(source.directory.as_ref());
    assert_eq!(arguments, ["-t", "nfs", "-o", "vers=4.2", "--", "172.30.0.12:/srv", "export"]);
}
