//! Copies that are made in passes end up equal to the tree at the last one.

use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{FallocateFlags, OFlags};

use super::*;
use crate::store::Pool;

const MIB: u64 = 1 << 20;

/// A local copy and a move of the same tree.
struct Copies<'a> {
    root: &'a Path,
    spool: Spool,
    sender: delta::Sender,
    stream: Vec<u8>,
}

impl<'a> Copies<'a> {
    fn of(root: &'a Path) -> Self {
        let spool = Spool::create(&std::env::temp_dir()).unwrap();
        Self { root, spool, sender: delta::Sender::for_move(None).unwrap(), stream: Vec::new() }
    }

    /// Returns how much the local copy has read, and how much the move has sent.
    fn pass(&mut self) -> (u64, usize) {
        let pass = Pass::begin(self.root, &[std::process::id().cast_signed()]);
        let (read, sent) = (self.spool.bytes_read(), self.stream.len());
        self.spool.precopy(&pass, &|| Ok(())).unwrap();
        self.sender.precopy(&pass, &mut self.stream, &|| false).unwrap();
        (self.spool.bytes_read() - read, self.stream.len() - sent)
    }

    /// Returns the stream of the move.
    #[track_caller]
    fn finish_and_compare(mut self) -> Vec<u8> {
        self.spool.fill(self.root, &|| Ok(())).unwrap();
        let sent = self.sender.finish(self.root, &mut self.stream, &|| false).unwrap();
        let expected = digest_tree(self.root).unwrap().tree_digest;
        assert_eq!(self.spool.pack(None, &mut io::sink()).unwrap().tree_digest, expected);
        let (moved, written) = received(&self.stream).unwrap();
        assert_eq!((written, digest_tree(moved.path()).unwrap().tree_digest), (sent, expected));
        self.stream
    }
}

fn received(mut stream: &[u8]) -> Result<(TempDir, Summary), ArchiveError> {
    let (staging, root) = (tempdir().unwrap(), tempdir().unwrap());
    delta::read_layout(&mut stream)?;
    let summary = delta::receive(&mut stream, Pool::create(staging.path().join("pool")).unwrap(), root.path(), &|| ())?;
    Ok((root, summary))
}

fn writable(path: &Path) -> File {
    File::options().create(true).truncate(false).write(true).open(path).unwrap()
}

/// Makes seeded changes of every kind to eight files.
struct Application<'a> {
    root: &'a Path,
    state: u64,
}

impl Application<'_> {
    fn below(&mut self, limit: u64) -> u64 {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.state >> 33) % limit
    }

    fn change(&mut self) {
        let [path, other] = [self.below(8), self.below(8)].map(|number| self.root.join(number.to_string()));
        let (file, offset, bytes) = (writable(&path), self.below(5 * MIB), 1 + self.below(MIB));
        let (before, fill) = (file.metadata().unwrap(), self.below(256) as u8);
        match self.below(10) {
            0 => file.set_len(offset).unwrap(),
            1 => fs::rename(&path, other).unwrap(),
            2 => drop(fs::hard_link(&path, other)),
            3 => fs::remove_file(&path).unwrap(),
            4 => rustix::fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)
                .unwrap(),
            5 => {
                // The same size and mtime, and probably the same inode number.
                drop(file);
                fs::remove_file(&path).unwrap();
                fs::write(&path, vec![fill; before.len() as usize]).unwrap();
                writable(&path).set_modified(before.modified().unwrap()).unwrap();
            }
            _ => {
                file.write_all_at(&vec![fill; bytes as usize], offset).unwrap();
                file.set_modified(before.modified().unwrap()).unwrap();
            }
        }
    }
}

#[test]
fn changes_between_and_during_passes_are_copied() {
    let roots = [(); 4].map(|()| tempdir().unwrap());
    let mut applications: Vec<_> =
        roots.iter().zip(1..).map(|(root, state)| Application { root: root.path(), state }).collect();
    for application in &mut applications {
        (0..40).for_each(|_| application.change());
    }
    std::thread::sleep(SETTLE_TIME);
    for mut application in applications {
        let (mut brief, mut long) = (Copies::of(application.root), Copies::of(application.root));
        brief.pass();
        long.pass();
        (0..8).for_each(|_| application.change());
        brief.finish_and_compare();
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                (0..60).for_each(|_| application.change());
                is_done.store(true, Ordering::Relaxed);
            });
            for _ in (0..10).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                long.pass();
            }
        });
        long.finish_and_compare();
    }
}

#[test]
fn a_later_pass_reads_only_doubtful_files_and_sends_only_changed_blocks() {
    let root = tempdir().unwrap();
    if !Pass::begin(root.path(), &[]).has_reliable_times {
        return eprintln!("SKIPPED: a_later_pass_reads_only_doubtful_files: needs ext4, XFS or Btrfs");
    }
    let at = |name: &str| root.path().join(name);
    for (name, mib) in [("cold", 1), ("direct", 2), ("hot", 12)] {
        fs::write(at(name), vec![1; mib << 20]).unwrap();
    }
    let direct = OFlags::DIRECT.bits().cast_signed();
    let _direct = File::options().write(true).custom_flags(direct).open(at("direct")).unwrap();
    std::thread::sleep(SETTLE_TIME);
    let mut copies = Copies::of(root.path());
    assert_eq!(copies.pass().0, 15 * MIB);
    assert_eq!(copies.pass().0, 2 * MIB);
    writable(&at("hot")).write_all_at(b"row", 9 * MIB + 5000).unwrap();
    fs::rename(at("hot"), at("renamed")).unwrap();
    let (read, sent) = copies.pass();
    assert_eq!((read, sent / BUFFER_BYTES), (14 * MIB, 1));
    copies.finish_and_compare();
}

#[test]
fn a_move_keeps_all_metadata_and_notices_damage() {
    let root = sample();
    let mut copies = Copies::of(root.path());
    copies.pass();
    let mut stream = copies.finish_and_compare();
    assert_is_sample(received(&stream).unwrap().0.path());
    assert!(matches!(received(&stream[..stream.len() - 1]), Err(ArchiveError::Truncated)));
    let contents = stream.windows(6).position(|bytes| bytes == b"middle").unwrap();
    stream[contents] ^= 1;
    assert!(matches!(received(&stream), Err(ArchiveError::Mismatch)));
}

#[test]
fn only_shared_writable_mappings_count() {
    let inode = |mode| changes::writable_mapping(&format!("7f00-7f10 {mode} 00000000 fe:00 4711   /data/a b"));
    assert_eq!(["rw-s", "r--s", "rw-p"].map(inode), [Some(4711), None, None]);
}
