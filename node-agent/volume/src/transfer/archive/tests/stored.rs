//! The passes in a backup unpack to the tree at the freeze.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};

use trellis_test_support::CHURN;

use super::*;

const SEEDS: u64 = 4;

struct Backup<'a> {
    root: &'a Path,
    sender: delta::Sender,
    passes: Vec<u8>,
}

impl<'a> Backup<'a> {
    fn of(root: &'a Path) -> Self {
        Self { root, sender: delta::Sender::for_backup().unwrap(), passes: Vec::new() }
    }

    fn pass(&mut self, writers: &[i32]) {
        self.sender.precopy(&Pass::begin(self.root, writers), &mut self.passes, &|| false).unwrap();
    }

    /// Returns what a restore reads, and the size of the last pass.
    fn finish(&self) -> (Vec<u8>, usize) {
        let mut last = Vec::new();
        let preface = self.sender.last_pass(self.root, None, &mut last, &|| false).unwrap();
        let mut stream = Vec::new();
        preface.write(&mut stream).unwrap();
        ([&stream[..], &self.passes, &last].concat(), last.len())
    }

    #[track_caller]
    fn restore(&self) -> TempDir {
        let (stream, _) = self.finish();
        let restored = tempdir().unwrap();
        let summary = unpack(&mut &stream[..], restored.path()).unwrap();
        let expected = digest_tree(self.root).unwrap();
        assert_eq!(digest_tree(restored.path()).unwrap(), expected);
        assert_eq!(summary, Summary { archive_bytes: stream.len() as u64, ..expected });
        restored
    }
}

/// A process that changes a tree, and is as good as frozen once it has taken the steps that it was given.
struct Application {
    process: Child,
    root: TempDir,
}

fn churn(mode: &str, root: &Path) -> Command {
    let mut command = Command::new("python3");
    command.args(["-c", CHURN, mode]).arg(root);
    command
}

fn describe(root: &Path) -> String {
    let output = churn("describe", root).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

impl Application {
    fn start(seed: u64) -> Self {
        let root = tempdir().unwrap();
        let mut command = churn("steps", root.path());
        command.arg(seed.to_string()).stdin(Stdio::piped()).stdout(Stdio::piped());
        Self { process: command.spawn().unwrap(), root }
    }

    /// Takes `steps` while `work` runs.
    fn change_during(&mut self, steps: usize, work: impl FnOnce()) {
        writeln!(self.process.stdin.as_mut().unwrap(), "{steps}").unwrap();
        work();
        let answered = BufReader::new(self.process.stdout.as_mut().unwrap()).read_line(&mut String::new());
        assert_eq!(answered.unwrap(), 1, "the application has failed");
    }
}

impl Drop for Application {
    /// Waiting closes its input, which ends it.
    fn drop(&mut self) {
        let _ = self.process.wait();
    }
}

#[test]
fn seeded_changes_during_a_backup_restore_to_the_tree_at_the_freeze() {
    if Command::new("python3").arg("--version").output().is_err() {
        return eprintln!("SKIPPED: seeded_changes_during_a_backup: needs python3");
    }
    let mut applications: Vec<_> = (0..SEEDS).map(Application::start).collect();
    for application in &mut applications {
        application.change_during(500, || ());
    }
    // Only then does a pass trust the times of some files.
    std::thread::sleep(SETTLE_TIME);
    for (seed, mut application) in applications.into_iter().enumerate() {
        let root = application.root.path().to_owned();
        let writers = [application.process.id().cast_signed()];
        let mut backup = Backup::of(&root);
        backup.pass(&writers);
        for steps in [1, 2, 5, 20, 150] {
            application.change_during(steps, || backup.pass(&writers));
            backup.pass(&writers);
            application.change_during(3, || ());
            backup.restore();
        }
        assert_eq!(describe(backup.restore().path()), describe(&root), "seed {seed}");
    }
}

#[test]
fn stored_passes_keep_all_metadata_and_notice_damage() {
    let root = sample();
    let mut backup = Backup::of(root.path());
    assert_is_sample(backup.restore().path());
    backup.pass(&[]);
    assert_is_sample(backup.restore().path());

    let unpacked = |mut stream: &[u8]| unpack(&mut stream, tempdir().unwrap().path());
    let (stream, last_bytes) = backup.finish();
    for missing in [1, last_bytes] {
        assert!(matches!(unpacked(&stream[..stream.len() - missing]), Err(ArchiveError::Truncated)));
    }
    assert!(matches!(unpacked(&[&stream[..], b"x"].concat()), Err(ArchiveError::Damaged(_))));
    let position = |text: &[u8]| stream.windows(text.len()).position(|bytes| bytes == text).unwrap();
    for text in [&b"middle"[..], b"pipe"] {
        let mut changed = stream.clone();
        changed[position(text)] ^= 1;
        assert!(matches!(unpacked(&changed), Err(ArchiveError::Mismatch)));
    }
    let mut escaping = stream.clone();
    escaping[position(b"pipe")..][..4].copy_from_slice(b"../p");
    assert!(matches!(unpacked(&escaping), Err(ArchiveError::Refused { .. })));
}

#[test]
fn the_last_pass_has_only_the_changed_block_and_the_names() {
    let root = tempdir().unwrap();
    let at = |name: &str| root.path().join(name);
    fs::write(at("large"), vec![1; 40 * BUFFER_BYTES]).unwrap();
    let mut backup = Backup::of(root.path());
    backup.pass(&[]);
    File::options().write(true).open(at("large")).unwrap().write_all_at(b"row", 5_000_000).unwrap();
    fs::rename(at("large"), at("renamed")).unwrap();
    let (_, last_bytes) = backup.finish();
    assert!((BUFFER_BYTES..BUFFER_BYTES + 1024).contains(&last_bytes), "{last_bytes}");
    backup.restore();
}

#[test]
fn files_that_are_too_many_to_remember_go_into_the_last_pass() {
    let root = tempdir().unwrap();
    for number in 0..20 {
        fs::write(root.path().join(number.to_string()), vec![number; 1000]).unwrap();
    }
    let mut backup = Backup::of(root.path());
    backup.sender.limit_table(1000);
    backup.pass(&[]);
    assert!((1000..5000).contains(&backup.passes.len()));
    backup.restore();
}

/// Records the most room that a tree takes while it is unpacked from `stream`.
struct Gauge<'a> {
    stream: &'a [u8],
    root: &'a Path,
    peak_bytes: u64,
}

impl io::Read for Gauge<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.peak_bytes = self.peak_bytes.max(measure(self.root).unwrap().allocated_bytes);
        io::Read::read(&mut self.stream, buffer)
    }
}

#[test]
fn data_that_was_deleted_during_a_backup_takes_no_room_in_its_restore() {
    let root = tempdir().unwrap();
    let at = |name: &str| root.path().join(name);
    for name in ["deleted early", "deleted late", "truncated"] {
        fs::write(at(name), vec![1; 8 * BUFFER_BYTES]).unwrap();
    }
    let mut backup = Backup::of(root.path());
    backup.pass(&[]);
    fs::remove_file(at("deleted early")).unwrap();
    backup.pass(&[]);
    fs::remove_file(at("deleted late")).unwrap();
    File::options().write(true).open(at("truncated")).unwrap().set_len(10).unwrap();

    let (stream, _) = backup.finish();
    let restored = tempdir().unwrap();
    let mut gauge = Gauge { stream: &stream, root: restored.path(), peak_bytes: 0 };
    unpack(&mut gauge, restored.path()).unwrap();
    assert!(gauge.peak_bytes < 2 * BUFFER_BYTES as u64, "{}", gauge.peak_bytes);
    assert_eq!(fs::read(restored.path().join("truncated")).unwrap(), [1; 10]);
}
