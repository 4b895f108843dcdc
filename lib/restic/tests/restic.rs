//! Runs every case with the system's restic and with a current one.
#![allow(clippy::unwrap_used)]

use std::io::{self, Read, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupHead, BackupVolume, BackupVolumeEnd};
use trellis_restic::{Catalog, Finished, Reference, Repository, Upload};
use trellis_test_support::restic::{AppendOnlyServer, NO_RCLONE};

const PASSWORD: &str = "correct horse battery";
const LIMIT: Duration = Duration::from_secs(120);

struct Bed {
    bin: PathBuf,
    dir: tempfile::TempDir,
}

fn with_each_restic(case: impl Fn(&Bed)) {
    let installed = trellis_test_support::restic::directories();
    if installed.is_empty() {
        eprintln!("SKIPPED: {}", trellis_test_support::restic::NOT_INSTALLED);
    }
    for bin in installed {
        eprintln!("with {}/restic", bin.display());
        let bed = Bed { bin, dir: tempfile::tempdir().unwrap() };
        trellis_test_support::restic::init(Path::new(&bed.path("repo")), PASSWORD);
        case(&bed);
    }
}

impl Bed {
    fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    fn at(&self, name: &str) -> Repository {
        self.open(&self.path(name))
    }

    fn open(&self, location: &str) -> Repository {
        let mut repository = Repository::new(location, PASSWORD.as_bytes());
        repository.set_state_directory(self.path("state").into());
        repository.set_variable("PATH", self.bin.to_str().unwrap());
        repository.set_variable("RESTIC_CACHE_DIR", &self.path("cache"));
        repository
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(self.bin.join("restic"));
        command.env_clear().env("RESTIC_PASSWORD", PASSWORD).env("RESTIC_FROM_PASSWORD", PASSWORD);
        command.args(["--no-cache", "-r", &self.path("repo")]).args(args);
        command
    }

    fn restic(&self, args: &[&str]) -> String {
        let output = self.command(args).output().unwrap();
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn count(&self, directory: &str) -> usize {
        let entries = fs::read_dir(self.path(&format!("repo/{directory}"))).unwrap().flatten();
        entries.filter(|entry| !entry.file_name().to_string_lossy().contains("tmp")).count()
    }

    fn largest_pack(&self) -> PathBuf {
        let directories = fs::read_dir(self.path("repo/data")).unwrap().flatten();
        let packs = directories.flat_map(|directory| fs::read_dir(directory.path()).unwrap().flatten());
        packs.max_by_key(|pack| pack.metadata().unwrap().len()).unwrap().path()
    }

    fn corrupt_largest_pack(&self) {
        let largest = self.largest_pack();
        fs::set_permissions(&largest, fs::Permissions::from_mode(0o600)).unwrap();
        fs::File::options().write(true).open(largest).unwrap().write_all_at(b"damage", 1000).unwrap();
    }

    fn catalog(&self) -> Catalog {
        Catalog::read(&self.at("repo")).unwrap()
    }

    fn names(&self) -> Vec<String> {
        self.catalog().backups().map(|backup| backup.location).collect()
    }

    /// Ends in the middle of a volume.
    fn begin(&self, cluster: &str, name: &str, data: &[u8]) -> io::Result<Upload> {
        begin(self.at("repo"), cluster, name, data)
    }

    fn back_up(&self, cluster: &str, name: &str, data: &[u8], state: State) -> io::Result<Finished> {
        finish(self.begin(cluster, name, data)?, state)
    }

    /// Kills a restic of the user's while it has an exclusive lock.
    fn leave_foreign_lock(&self) {
        // `check` may end before it is killed.
        until("a stale lock", || {
            let mut check = self.command(&["check"]).stdout(Stdio::null()).spawn().unwrap();
            until("a lock", || (self.count("locks") > 0 || check.try_wait().unwrap().is_some()).then_some(()));
            check.kill().and_then(|()| check.wait()).unwrap();
            (self.count("locks") > 0).then_some(())
        });
    }
}

/// The objects have only the volume's reference.
fn finish(mut upload: Upload, state: State) -> io::Result<Finished> {
    let mut objects = tempfile::tempfile()?;
    for part in upload.divert(end(state))? {
        objects.write_all(if let Part::VolumeData(reference) = &part { reference } else { b"\n" })?;
    }
    upload.finish(objects)
}

fn begin(repository: Repository, cluster: &str, name: &str, data: &[u8]) -> io::Result<Upload> {
    let manifest = json!({"version": 1, "release": "0.9.0", "cluster_name": "home", "unix_seconds": 1, "revision": 1,
        "objects": 1, "pod_cidrs": [], "service_cidr": "", "certificate_lifetime_seconds": 1, "ca_certificate": cluster,
        "ca_key_sealed": "", "key_encryption_key": "", "gossip_key": ""});
    let mut upload = Upload::begin(repository, name.to_owned())?;
    upload.divert(Part::Head(BackupHead {
        manifest: manifest.to_string().into(),
        expected_bytes: 0,
        passes: false,
    }))?;
    upload.divert(Part::Volume(BackupVolume { name: "pv".into(), claim: "shop/db".into(), node: "n1".into() }))?;
    assert_eq!(upload.divert(Part::VolumeData(data.to_vec().into()))?, []);
    Ok(upload)
}

fn end(state: State) -> Part {
    Part::VolumeEnd(BackupVolumeEnd { state: state.into(), detail: String::new(), size: None })
}

fn read_volume(catalog: &Catalog, name: &str) -> io::Result<Vec<u8>> {
    let (reference, mut data) = (Reference::read(catalog.objects(name)?)?, Vec::new());
    catalog.volume(&reference)?.read_to_end(&mut data)?;
    assert_eq!(data.len() as u64, reference.bytes);
    Ok(data)
}

/// Does not compress, and is larger than a pipe's buffer.
fn noise(mut state: u64) -> Vec<u8> {
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 56) as u8
    };
    (0..2 << 20).map(next).collect()
}

#[track_caller]
fn assert_fails<T>(result: io::Result<T>, why: &str) {
    let error = result.err().unwrap_or_else(|| panic!("expected {why:?}")).to_string();
    assert!(error.contains(why) && !error.contains(PASSWORD), "{error}");
    assert!(!["\n", "{\"", ".go:"].iter().any(|noise| error.contains(noise)), "{error}");
}

fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + LIMIT;
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn an_interrupted_or_incomplete_backup_is_never_the_newest() {
    with_each_restic(|bed| {
        drop(bed.begin("home", "dropped.backup", &noise(1)).unwrap());
        assert_eq!(bed.count("snapshots"), 0, "restic saw the end of its input");
        assert_eq!(bed.count("locks"), 0);
        let mut without_objects = bed.begin("home", "orphan.backup", b"whole").unwrap();
        without_objects.divert(end(State::Included)).unwrap();
        assert_eq!(bed.count("snapshots"), 1);
        let catalog = bed.catalog();
        assert_fails(catalog.newest(), "no complete one");
        assert_fails(catalog.objects("orphan.backup"), "no such backup");

        bed.back_up("home", "a.backup", b"first", State::Included).unwrap();
        bed.back_up("home", "b.backup", &noise(2), State::Unavailable).unwrap();
        assert_eq!(bed.count("snapshots"), 4, "the half of a volume was saved");
        assert_eq!(bed.names(), ["a.backup", "b.incomplete.backup"]);
        assert_eq!(bed.catalog().newest().unwrap(), "a.backup");
    });
}

#[test]
fn retention_spares_other_snapshots_and_newer_interrupted_backups() {
    with_each_restic(|bed| {
        fs::write(bed.path("photo"), "mine").unwrap();
        bed.restic(&["backup", "--host", "home", "--tag", "backup=ours-0.backup", &bed.path("photo")]);
        for (cluster, name) in [("shop", "theirs-1.backup"), ("home", "ours-1.backup")] {
            bed.back_up(cluster, name, name.as_bytes(), State::Included).unwrap();
        }
        for name in ["ours-11.backup", "ours-3.backup", "theirs-2.backup"] {
            bed.begin("home", name, b"orphan").unwrap().divert(end(State::Included)).unwrap();
        }
        let newest = bed.back_up("home", "ours-2.backup", b"ours-2.backup", State::Included).unwrap();

        let is_ours = |name: &str| name.starts_with("ours-");
        bed.catalog().expire(&newest.verified.unwrap(), &["ours-1.backup".to_owned()], is_ours).unwrap();
        let snapshots: Vec<Value> = serde_json::from_str(&bed.restic(&["snapshots", "--json"])).unwrap();
        let tags = snapshots.iter().flat_map(|snapshot| snapshot["tags"].as_array().unwrap());
        let mut groups: Vec<_> =
            tags.filter_map(|tag| tag.as_str()?.strip_prefix("backup=")?.split('.').next()).collect();
        groups.sort_unstable();
        assert_eq!(groups, ["ours-0", "ours-2", "ours-2", "ours-3", "theirs-1", "theirs-1", "theirs-2"]);
        let catalog = bed.catalog();
        assert_eq!(read_volume(&catalog, "ours-2.backup").unwrap(), b"ours-2.backup");
        assert_fails(catalog.newest(), r#""theirs-1.backup" of cluster "home""#);
        bed.restic(&["check"]);
    });
}

#[test]
fn a_repository_that_cannot_be_written_fails_before_the_stream() {
    with_each_restic(|bed| {
        let open = |repository| Upload::begin(repository, "a.backup".to_owned());
        assert_fails(open(bed.at("missing")), "restic -r REPOSITORY init");
        let mut wrong = bed.at("repo");
        wrong.set_password(b"another");
        assert_fails(Catalog::read(&wrong), "wrong password");
        assert_fails(open(wrong), "wrong password");

        bed.leave_foreign_lock();
        assert_eq!(bed.at("repo").remove_stale_locks().unwrap().len(), 1, "it may be of another machine of this name");
        assert_fails(open(bed.at("repo")), "restic -r REPOSITORY unlock");
        assert!(bed.names().is_empty(), "reading needs no lock");
    });
}

#[test]
fn a_copy_can_be_read_but_not_a_damaged_pack_or_a_forgotten_volume() {
    with_each_restic(|bed| {
        bed.back_up("home", "a.backup", &noise(1), State::Included).unwrap();
        bed.restic(&["init", "-r", &bed.path("copy")]);
        bed.restic(&["copy", "-r", &bed.path("copy"), "--from-repo", &bed.path("repo")]);
        assert!(read_volume(&Catalog::read(&bed.at("copy")).unwrap(), "a.backup").unwrap() == noise(1));

        bed.corrupt_largest_pack();
        assert_fails(read_volume(&bed.catalog(), "a.backup"), "check --read-data");

        let snapshots: Value =
            serde_json::from_str(&bed.restic(&["snapshots", "--json", "--path", "/shop_db.a.backup.tar"])).unwrap();
        bed.restic(&["forget", snapshots[0]["id"].as_str().unwrap()]);
        assert_fails(read_volume(&bed.catalog(), "a.backup"), "was deleted");
        assert!(bed.catalog().backups().all(|backup| backup.incomplete));
        assert_fails(bed.catalog().newest(), "no complete one");
    });
}

#[test]
fn a_backup_that_depends_on_a_lost_or_corrupted_pack_fails() {
    for damage in [|bed: &Bed| fs::remove_file(bed.largest_pack()).unwrap(), Bed::corrupt_largest_pack] {
        with_each_restic(|bed| {
            bed.back_up("home", "a.backup", &noise(1), State::Included).unwrap();
            damage(bed);
            assert_fails(bed.back_up("home", "b.backup", &noise(1), State::Included), "is damaged");
            assert_eq!(bed.names(), ["a.backup"]);
        });
    }
}

#[test]
fn a_backup_is_incomplete_once_a_rewrite_has_replaced_its_volume() {
    with_each_restic(|bed| {
        if bed.restic(&["version"]).starts_with("restic 0.14") {
            return;
        }
        bed.back_up("home", "a.backup", b"first", State::Included).unwrap();
        let incomplete = || bed.catalog().backups().map(|backup| backup.incomplete).collect::<Vec<_>>();
        bed.restic(&["rewrite", "--exclude", "shop_db.*", "--exclude", "objects.*"]);
        assert_eq!(incomplete(), [false]);
        assert_eq!(read_volume(&bed.catalog(), "a.backup").unwrap(), b"first");
        bed.restic(&["rewrite", "--exclude", "*.tar", "--forget"]);
        assert_eq!(incomplete(), [true]);
    });
}

#[test]
fn a_damaged_snapshot_is_reported_although_it_is_cached() {
    with_each_restic(|bed| {
        bed.back_up("home", "a.backup", b"", State::NotRequested).unwrap();
        assert_eq!(bed.catalog().describe_unreadable().unwrap(), None);
        let snapshot = fs::read_dir(bed.path("repo/snapshots")).unwrap().next().unwrap().unwrap().path();
        fs::set_permissions(&snapshot, fs::Permissions::from_mode(0o600)).unwrap();
        trellis_test_support::files::flip_bits(&snapshot, 40, 1);
        let mut repository = bed.at("repo");
        repository.disable_cache();
        let catalog = Catalog::read(&repository).unwrap();
        assert_eq!(catalog.backups().count(), 0);
        assert!(catalog.describe_unreadable().unwrap().unwrap().contains("cannot read 1 of"));
    });
}

#[test]
fn a_partial_pack_is_removed_unless_the_repository_is_locked() {
    with_each_restic(|bed| {
        let partial = PathBuf::from(bed.path(&format!("repo/data/00/{:064}-tmp-1", 0)));
        fs::create_dir(bed.path("repo/data/00")).unwrap();
        fs::write(&partial, "half").unwrap();
        let running = bed.begin("home", "a.backup", &noise(1)).unwrap();
        assert_fails(bed.catalog().prune_unused_packs(), "is locked");
        assert!(partial.exists());
        drop(running);
        bed.catalog().prune_unused_packs().unwrap();
        assert!(!partial.exists());
    });
}

#[test]
fn a_damaged_index_fails_the_backup_although_it_is_cached() {
    with_each_restic(|bed| {
        bed.back_up("home", "a.backup", b"first", State::Included).unwrap();
        let index = fs::read_dir(bed.path("repo/index")).unwrap().next().unwrap().unwrap().path();
        fs::set_permissions(&index, fs::Permissions::from_mode(0o600)).unwrap();
        trellis_test_support::files::flip_bits(&index, 40, 1);
        assert_fails(bed.back_up("home", "b.backup", b"second", State::Included), "is damaged");
    });
}

#[test]
fn long_test_an_object_store_is_read_back_only_now_and_then() {
    with_each_restic(|bed| {
        // Only the location says what kind of repository it is.
        let mut repository = bed.open("s3:host/bucket");
        repository.set_variable("RESTIC_REPOSITORY", &bed.path("repo"));
        let back_up = |number: u32| {
            let mut upload = begin(repository.clone(), "home", &format!("ours-{number}.backup"), &noise(1))?;
            upload.read_back_one_in(2);
            finish(upload, State::Included).map(|finished| finished.verified.is_some())
        };
        assert_eq!([1, 2, 3, 4].map(|number| back_up(number).unwrap()), [true, false, true, false]);
        bed.corrupt_largest_pack();
        assert_fails(back_up(5), "is damaged");
        assert_fails(back_up(6), "is damaged");
    });
}

#[test]
fn a_backup_without_volumes_names_the_newest_that_has_them() {
    with_each_restic(|bed| {
        bed.back_up("home", "a.backup", b"first", State::Included).unwrap();
        bed.back_up("shop", "b.backup", b"other", State::Included).unwrap();
        bed.back_up("home", "c.backup", b"", State::NotRequested).unwrap();
        let catalog = bed.catalog();
        assert_eq!(
            ["a.backup", "c.backup"].map(|name| catalog.alternative_with_volumes(name)),
            [None, Some("a.backup")]
        );
    });
}

#[test]
fn a_lock_is_removed_after_a_day_but_never_while_another_may_be_live() {
    let lock = |hours: i64| {
        let time = jiff::Timestamp::now() - jiff::SignedDuration::from_hours(hours);
        json!({"time": time.to_string(), "hostname": "laptop", "pid": 7}).to_string()
    };
    for (locks, holders, unlocks) in [
        ([lock(25), lock(48)], 0, true),
        ([lock(25), lock(23)], 1, false),
        ([lock(25), "unreadable".to_owned()], 1, false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("locks")).unwrap();
        for (number, lock) in locks.iter().enumerate() {
            fs::write(dir.path().join(format!("locks/{number:064}")), lock).unwrap();
        }
        let script = r#"cd "$DIR"; case $1 in
            version) echo restic 1.0.0 ;;
            list) ls locks ;;
            cat) cat "locks/$3" ;;
            unlock) touch unlocked ;;
            esac"#;
        let on_server = scripted_at("rest:http://nas/", dir.path(), script);
        assert_eq!(on_server.remove_stale_locks().unwrap().len(), holders);
        assert_eq!(dir.path().join("unlocked").exists(), unlocks);
        scripted_at(dir.path().to_str().unwrap(), dir.path(), script).remove_stale_locks().unwrap();
        assert_eq!(fs::read_dir(dir.path().join("locks")).unwrap().count(), holders);
    }
}

#[test]
fn a_cancellation_leaves_no_lock() {
    with_each_restic(|bed| {
        let repository = bed.at("repo");
        let cancel = repository.cancel_on_drop();
        let used = repository.clone();
        let writing = thread::spawn(move || -> io::Result<()> {
            loop {
                Upload::begin(used.clone(), "a.backup".to_owned())?;
            }
        });
        // restic 0.14 forgets a lock that it has only just written.
        until("a lock", || (bed.count("locks") > 0).then_some(()));
        drop(cancel);
        assert_fails(writing.join().unwrap(), "interrupted");
        repository.remove_own_locks().unwrap();
        assert_eq!(bed.count("locks"), 0);
    });
}

#[test]
fn a_silent_server_fails_the_call() {
    with_each_restic(|bed| {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut repository = bed.open(&format!("rest:http://{}/", server.local_addr().unwrap()));
        repository.set_stall_timeout(Duration::from_secs(2));
        assert_fails(Catalog::read(&repository), "no progress for 2 s");
    });
}

#[test]
fn long_test_a_server_that_needs_a_login_and_refuses_deletions_is_explained() {
    with_each_restic(|bed| {
        let Some(server) = AppendOnlyServer::start(bed.dir.path(), &["--user=me", "--pass=secret"]) else {
            return eprintln!("SKIPPED: {NO_RCLONE}");
        };
        let mut repository = bed.open(&server.location("repo"));
        // restic 0.14 retries a refusal for a minute.
        repository.set_stall_timeout(Duration::from_secs(10));
        assert_fails(Catalog::read(&repository), "refused the login");
        repository.set_variable("RESTIC_REST_USERNAME", "me");
        repository.set_variable("RESTIC_REST_PASSWORD", "secret");
        if bed.restic(&["version"]).starts_with("restic 0.14") {
            assert_fails(Catalog::read(&repository), "install restic 0.16.1");
            repository.set_variable("RESTIC_REPOSITORY", &server.location("repo").replace("//", "//me:secret@"));
        }
        bed.back_up("home", "a.backup", b"first", State::Included).unwrap();
        let verified = bed.back_up("home", "b.backup", b"second", State::Included).unwrap().verified.unwrap();
        let packs = bed.restic(&["list", "packs"]).len();
        let catalog = Catalog::read(&repository).unwrap();
        assert_fails(catalog.expire(&verified, &["a.backup".to_owned()], |_| true), "backup-retention=off");
        assert_eq!(bed.restic(&["list", "packs"]).len(), packs);
    });
}

/// A repository whose restic is a shell script, which has `$DIR`.
fn scripted(dir: &Path, script: &str) -> Repository {
    scripted_at("/repo", dir, script)
}

fn scripted_at(location: &str, dir: &Path, script: &str) -> Repository {
    // A file that this process has written could still be open in another test's child, and would not run.
    let install = r#"printf '#!/bin/sh\nPATH=/usr/bin:/bin\n%s\n' "$1" >restic && chmod +x restic"#;
    assert!(Command::new("sh").args(["-c", install, "sh", script]).current_dir(dir).status().unwrap().success());
    let mut repository = Repository::new(location, PASSWORD.as_bytes());
    for name in ["PATH", "DIR"] {
        repository.set_variable(name, dir.to_str().unwrap());
    }
    repository
}

#[test]
fn a_full_repository_is_named() {
    if !Command::new("unshare").args(["-rm", "true"]).status().is_ok_and(|status| status.success()) {
        return eprintln!("SKIPPED: a_full_repository_is_named: cannot make a mount namespace");
    }
    with_each_restic(|bed| {
        // Each run of restic gets a copy of the repository on a disk of 1 MiB.
        let on_small_disk = r#"cd "$DIR"; mkdir -p small; mount -t tmpfs -o size=1m none small; cp -r repo/* small"#;
        let script =
            format!(r#"exec unshare -rm sh -ec '{on_small_disk}; exec "$0" "$@"' {:?} "$@""#, bed.bin.join("restic"));
        let mut repository = scripted(bed.dir.path(), &script);
        repository.set_variable("RESTIC_REPOSITORY", &bed.path("small"));
        repository.set_variable("RESTIC_CACHE_DIR", &bed.path("cache"));
        let upload = begin(repository, "home", "a.backup", &noise(1));
        assert_fails(upload.and_then(|mut upload| upload.divert(end(State::Included))), "is full");
    });
}

#[test]
fn a_missing_or_old_restic_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let repository = scripted(dir.path(), "echo restic 0.9.6 compiled with go1.12");
    assert_fails(begin(repository.clone(), "home", "a.backup", b""), r#"version "0.9.6" is installed"#);
    assert_fails(Catalog::read(&repository), "0.14 or later");
    fs::remove_file(dir.path().join("restic")).unwrap();
    assert_fails(begin(repository, "home", "a.backup", b""), "apt install restic");
}

#[test]
fn the_password_is_no_argument_and_a_cancellation_ends_a_stuck_restic() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"echo "$@" >>"$DIR/args"; echo restic 1.0.0
        if [ "$1" = backup ]; then echo "$RESTIC_PASSWORD" >"$DIR/password"; exec sleep 600; fi"#;
    let repository = scripted(dir.path(), script);
    let (cancel, used) = (repository.cancel_on_drop(), repository.clone());
    let writing = thread::spawn(move || begin(used, "home", "a.backup", &noise(1)));
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap_or_default();
    until("restic to start", || read("password").contains(PASSWORD).then_some(()));
    assert!(read("args").contains("--stdin") && !read("args").contains(PASSWORD));
    drop(cancel);
    until("the write to fail", || writing.is_finished().then_some(()));
    assert_fails(writing.join().unwrap(), "interrupted");
    assert_fails(Catalog::read(&repository), "interrupted");
}
