//! Random steps of Trellis, the repository's owner and bad luck. After each, three promises must hold:
//!
//! 1. Trellis deletes only what it made, and no lock of a running process.
//! 2. It never deletes the last restorable copy of a volume.
//! 3. A backup that is listed as complete restores, unless the repository was damaged after it was read back. The usual
//!    policies of `restic forget` do not take it apart.
//!
//! Also, a backup succeeds whenever nothing is in its way, and retention keeps the number of backups bounded.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use trellis_backup::retention::{Kind, Names};
use trellis_model::settings::KEEP_ALL_BACKUPS;
use trellis_proto::api::backup_volume_end::State;

use super::PASSPHRASE;
use super::checker::{Checker, View, restic_environment};
use super::member::{Export, Kill, Member, Outcome};
use super::site::{OVERSIZED_BYTES, Place, Site};

const STEPS: usize = 14;
const VOLUME_BYTES: usize = 20_000;
const FORGET_POLICIES: [&[&str]; 4] = [
    &["--keep-last", "1"],
    &["--keep-daily", "1", "--prune"],
    &["--keep-last", "1", "--group-by", "host,tags", "--prune"],
    &["--keep-weekly", "2", "--group-by", "paths"],
];

/// How often each check applied.
#[derive(Default)]
pub struct Tally(Mutex<BTreeMap<String, usize>>);

impl Tally {
    fn count(&self, what: impl Into<String>) {
        *self.0.lock().unwrap().entry(what.into()).or_default() += 1;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.lock().unwrap().iter().try_for_each(|(what, count)| writeln!(f, "{count:6} {what}"))
    }
}

struct Volume {
    name: String,
    data: Vec<u8>,
    /// Everything that it has held.
    versions: Vec<Vec<u8>>,
    is_lost: bool,
}

#[derive(Debug, Clone, Copy)]
enum Obstacle {
    None,
    Oversized,
    Kill(Kill),
}

struct RunningBackup {
    process: Child,
    /// Its first lock, and the process ID in it. restic replaces the file every five minutes.
    lock: String,
    pid: u64,
}

pub(crate) struct Sequence<'a> {
    seed: u64,
    random: StdRng,
    site: &'a Site<'a>,
    bin: &'a Path,
    tally: &'a Tally,
    member: Member,
    checker: Checker,
    view: View,
    log: Vec<String>,
    now: Timestamp,
    keep: usize,
    with_volumes: bool,
    volumes: Vec<Volume>,
    /// What each backup must restore, by name. A killed run may have written its backup too.
    sent: BTreeMap<String, BTreeMap<String, Option<Vec<u8>>>>,
    owners_backup: Option<RunningBackup>,
    is_damaged: bool,
    has_corrupted_pack: bool,
}

impl<'a> Sequence<'a> {
    pub fn new(seed: u64, site: &'a Site<'a>, bin: &'a Path, tally: &'a Tally) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let keep = if site.place == Place::AppendOnly { KEEP_ALL_BACKUPS } else { random.random_range(1..=3) };
        Self {
            member: Member::new(&site.location, bin, Names::of_cluster("CA")),
            checker: Checker::new(bin, &site.location, PASSPHRASE),
            seed,
            random,
            site,
            bin,
            tally,
            view: View::default(),
            log: Vec::new(),
            now: Timestamp::UNIX_EPOCH,
            keep,
            with_volumes: true,
            volumes: Vec::new(),
            sent: BTreeMap::new(),
            owners_backup: None,
            is_damaged: false,
            has_corrupted_pack: false,
        }
    }

    pub fn run(mut self) {
        self.add_volume();
        self.add_volume();
        self.back_up(Obstacle::None);
        for step in 0..STEPS {
            match self.random.random_range(0..24) {
                0..=2 => self.lose_or_revive_node(),
                3 => self.add_volume(),
                4 => self.delete_volume(),
                5 => self.toggle_volumes(),
                6..=8 => self.start_or_finish_owners_backup(),
                9..=10 => self.forget_by_policy(),
                11 => self.forget_one_snapshot(),
                // Nothing repairs it, so it comes late.
                12..=13 if step >= STEPS / 2 => self.damage(),
                14..=15 if self.site.place == Place::Path && self.owners_backup.is_none() => {
                    self.back_up(Obstacle::Oversized);
                }
                16..=18 => {
                    let calls = self.random.random_range(1..20);
                    let delay = Duration::from_millis(self.random.random_range(0..300));
                    let with_member = self.random.random();
                    self.back_up(Obstacle::Kill(Kill { calls, delay, with_member }));
                }
                _ => self.back_up(Obstacle::None),
            }
        }
        self.back_up(Obstacle::None);
        if self.owners_backup.is_some() {
            self.start_or_finish_owners_backup();
        }
        eprintln!("sequence {} passed", self.seed);
        self.tally.count(format!("sequences passed: {:?}, {}", self.site.place, self.bin.display()));
    }

    #[track_caller]
    fn require(&self, holds: bool, what: &str) {
        self.tally.count(what);
        let setup = format!("{:?}, {}, retention {}", self.site.place, self.bin.display(), self.keep);
        assert!(holds, "seed {} ({setup}) violates: {what}\n  {}", self.seed, self.log.join("\n  "));
    }

    fn noise(&mut self, bytes: usize) -> Vec<u8> {
        let mut data = vec![0; bytes];
        self.random.fill_bytes(&mut data);
        data
    }

    fn add_volume(&mut self) {
        let name = format!("pv{}-{}", self.log.len(), self.volumes.len());
        self.log.push(format!("add {name}"));
        let data = self.noise(VOLUME_BYTES);
        self.volumes.push(Volume { name, versions: vec![data.clone()], data, is_lost: false });
    }

    fn delete_volume(&mut self) {
        if self.volumes.len() > 1 {
            let volume = self.volumes.remove(self.random.random_range(0..self.volumes.len()));
            self.log.push(format!("delete {}", volume.name));
        }
    }

    fn lose_or_revive_node(&mut self) {
        let index = self.random.random_range(0..self.volumes.len());
        let volume = &mut self.volumes[index];
        volume.is_lost = !volume.is_lost;
        self.log.push(format!("the node of {} is lost: {}", volume.name, volume.is_lost));
    }

    fn toggle_volumes(&mut self) {
        self.with_volumes = !self.with_volumes;
        self.log.push(format!("backup-volumes={}", self.with_volumes));
    }

    fn export(&mut self, index: usize, is_oversized: bool) -> Export {
        let fresh = self.noise(if is_oversized { OVERSIZED_BYTES } else { VOLUME_BYTES });
        let is_changed = self.random.random_ratio(1, 3);
        let volume = &mut self.volumes[index];
        let (data, state) = if !self.with_volumes {
            (Vec::new(), State::NotRequested)
        } else if volume.is_lost {
            // The node may die in the middle of the archive.
            (if is_changed { fresh[..100].to_vec() } else { Vec::new() }, State::Unavailable)
        } else if is_oversized {
            (fresh, State::Included)
        } else {
            if is_changed {
                volume.versions.push(fresh.clone());
                volume.data = fresh;
            }
            (volume.data.clone(), State::Included)
        };
        Export { name: volume.name.clone(), data, state }
    }

    fn back_up(&mut self, obstacle: Obstacle) {
        let is_oversized = matches!(obstacle, Obstacle::Oversized);
        let last = self.volumes.len() - 1;
        let exports: Vec<Export> = (0..=last).map(|index| self.export(index, is_oversized && index == last)).collect();
        self.now += SignedDuration::from_hours(1);
        let included = exports.iter().filter(|export| export.state == State::Included);
        let sent = included.map(|export| (export.name.clone(), Some(export.data.clone()))).collect();
        self.sent.insert(self.member.names.name(self.now, Kind::Complete), sent);

        let kill = if let Obstacle::Kill(kill) = obstacle { Some(kill) } else { None };
        let outcome = self.member.back_up(self.now, &exports, self.keep, kill);
        self.log.push(format!("back up with obstacle {obstacle:?}: {:?}, {:?}", outcome.written, outcome.retention));
        let before = self.look();
        self.check_owners_data(&before);
        self.check_last_copies(&before);
        self.check_complete_backups(Some(&self.member.names.name(self.now, Kind::Complete)));
        match obstacle {
            Obstacle::None => self.check_recovery(&outcome),
            Obstacle::Oversized if outcome.written.is_err() => self.tally.count("backups that did not fit"),
            Obstacle::Kill(_) if outcome.written.is_err() || outcome.retention.is_err() => {
                self.tally.count("killed runs")
            }
            _ => {}
        }
    }

    /// Returns the previous view.
    fn look(&mut self) -> View {
        let view = self.checker.look(&self.view);
        std::mem::replace(&mut self.view, view)
    }

    fn check_owners_data(&self, before: &View) {
        for snapshot in
            before.snapshots.iter().filter(|snapshot| !snapshot.is_of_trellis() && snapshot.content.is_some())
        {
            let stays = self.view.snapshots.iter().any(|now| now.id == snapshot.id && now.content == snapshot.content);
            self.require(stays, "1: the owner's snapshot stays");
        }
        if let Some(running) = &self.owners_backup {
            let locks = self.site.files("locks/");
            let is_refreshed = || locks.iter().any(|lock| self.checker.holder(lock) == Some(running.pid));
            self.require(locks.contains(&running.lock) || is_refreshed(), "1: a running backup keeps its lock");
        }
        if !self.is_damaged {
            self.require(self.view.is_intact, "1: the repository stays intact");
        }
    }

    fn check_last_copies(&self, before: &View) {
        for volume in &self.volumes {
            let is_copy =
                |content: &Option<Vec<u8>>| content.as_ref().is_some_and(|data| volume.versions.contains(data));
            let has_snapshot = |view: &View| view.snapshots.iter().any(|snapshot| is_copy(&snapshot.content));
            let has_backup = |view: &View| {
                view.backups().filter_map(|name| view.restore(name)).any(|volumes| volumes.values().any(is_copy))
            };
            let whose = if volume.is_lost { "a lost volume" } else { "a volume" };
            if has_snapshot(before) {
                self.require(has_snapshot(&self.view), &format!("2: {whose} keeps a readable snapshot"));
            }
            if has_backup(before) {
                self.require(has_backup(&self.view), &format!("2: {whose} keeps a backup that restores it"));
            }
        }
    }

    /// `written` is the name of the backup that this step may have made.
    fn check_complete_backups(&self, written: Option<&str>) {
        for name in self.member.complete_backups() {
            let restores = self.view.restore(&name).as_ref() == self.sent.get(&name);
            let is_new = written == Some(name.as_str());
            // An object store is not read back every time.
            let may_be_unread = self.site.place == Place::S3 && self.has_corrupted_pack;
            if !self.is_damaged {
                self.require(restores, "3: a complete backup restores");
            } else if is_new && !may_be_unread {
                self.require(restores, "3: a new backup in a damaged repository restores");
            }
        }
    }

    fn check_recovery(&self, outcome: &Outcome) {
        if self.is_damaged {
            return self
                .tally
                .count(format!("backups in a damaged repository, succeeded: {}", outcome.written.is_ok()));
        }
        self.require(outcome.written.is_ok(), "a backup succeeds when nothing is in its way");
        if self.owners_backup.is_some() {
            return;
        }
        self.require(outcome.retention.is_ok(), "retention succeeds when nothing is in its way");
        self.require(self.site.files("locks/").is_empty(), "no lock stays");
        let has_everything = self.with_volumes && self.volumes.iter().all(|volume| !volume.is_lost);
        let newest = self.view.snapshots.last().unwrap();
        let was_read_back = self.site.place != Place::S3 || newest.tags.iter().any(|tag| tag == "read-back");
        if has_everything && was_read_back && self.keep != KEEP_ALL_BACKUPS {
            self.require(self.member.complete_backups().len() <= self.keep, "old backups expire");
        }
    }

    /// It fails if the repository is locked or damaged.
    fn run_as_owner(&mut self, args: &[&str]) -> bool {
        let mut command = Command::new(self.bin.join("restic"));
        restic_environment(&mut command, self.site.owners_location(), PASSPHRASE).arg("--no-cache").args(args);
        let succeeded = command.output().unwrap().status.success();
        self.log.push(format!("restic {}: {succeeded}", args.join(" ")));
        succeeded
    }

    fn forget_by_policy(&mut self) {
        if self.is_damaged {
            return;
        }
        let complete = self.member.complete_backups();
        let policy = FORGET_POLICIES.choose(&mut self.random).unwrap();
        let succeeded = self.run_as_owner(&[&["forget"], *policy].concat());
        self.look();
        if succeeded {
            self.require(self.member.complete_backups() == complete, "3: a forget policy takes no backup apart");
        }
        self.check_complete_backups(None);
    }

    fn forget_one_snapshot(&mut self) {
        let Some(id) = self.view.snapshots.choose(&mut self.random).map(|snapshot| snapshot.id.clone()) else { return };
        self.run_as_owner(&["forget", &id]);
        self.look();
        self.check_complete_backups(None);
    }

    fn start_or_finish_owners_backup(&mut self) {
        match self.owners_backup.take() {
            Some(running) => self.finish_owners_backup(running),
            None => self.owners_backup = self.start_owners_backup(),
        }
    }

    /// It reads its input until the next such step.
    fn start_owners_backup(&mut self) -> Option<RunningBackup> {
        let (mut command, location) = self.site.container();
        command.arg(self.bin.join("restic")).args(["--no-cache", "backup", "--stdin", "--stdin-filename", "photos"]);
        restic_environment(&mut command, location, PASSPHRASE);
        let earlier_locks = self.site.files("locks/");
        let process = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();

        // This is more than a pipe holds, and restic reads only once it has its lock.
        let photos = self.noise(100_000);
        let is_reading = process.stdin.as_ref().unwrap().write_all(&photos).is_ok();
        if !is_reading {
            let output = process.wait_with_output().unwrap();
            self.log.push(format!("the owner's backup fails: {}", String::from_utf8_lossy(&output.stderr)));
            self.require(self.is_damaged || !earlier_locks.is_empty(), "the owner's backup fails only for a reason");
            return None;
        }
        let lock = self.site.files("locks/").into_iter().find(|lock| !earlier_locks.contains(lock)).unwrap();
        let pid = self.checker.holder(&lock).unwrap();
        self.log.push("the owner's backup starts".to_owned());
        Some(RunningBackup { process, lock, pid })
    }

    fn finish_owners_backup(&mut self, running: RunningBackup) {
        let output = running.process.wait_with_output().unwrap();
        self.log.push(format!("the owner's backup ends with {}", output.status));
        self.look();
        if !self.is_damaged {
            self.require(output.status.success() && self.view.is_intact, "1: the owner's backup restores");
        }
    }

    fn damage(&mut self) {
        let directory = *["data/", "data/", "data/", "index/", "snapshots/"].choose(&mut self.random).unwrap();
        let Some(file) = self.site.files(directory).choose(&mut self.random).cloned() else { return };
        let is_removed = self.random.random_ratio(1, 4);
        if is_removed {
            self.site.remove(&file);
        } else {
            self.site.corrupt(&file);
        }
        self.log.push(format!("{} {file}", if is_removed { "remove" } else { "corrupt" }));
        self.is_damaged = true;
        self.has_corrupted_pack |= directory == "data/" && !is_removed;
        self.look();
    }
}
