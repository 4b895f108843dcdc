//! Holds open the files that a Pod's containers write outside their volumes, so that they outlast a restart.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read},
    mem::MaybeUninit,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::{ffi::OsStrExt, fs::MetadataExt},
    },
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use rustix::{
    fs::{
        Mode, OFlags, ResolveFlags,
        inotify::{self, CreateFlags, ReadFlags, WatchFlags},
    },
    io::Errno,
};

use super::containers;
use crate::clock::Shared;

const POLL_PERIOD: Duration = Duration::from_millis(250);
const CHUNK_BYTES: u64 = 1 << 20;

/// By container ID and path. An error stands for files that could not be held.
type Held = BTreeMap<(String, PathBuf), io::Result<File>>;

#[derive(Clone, Default)]
pub(super) struct WrittenFiles(Shared<Held>);

impl WrittenFiles {
    pub(crate) fn watch_pod(&self, pod_uid: String, since: i64) -> io::Result<Option<String>> {
        let root = |pid: i32| PathBuf::from(format!("/proc/{pid}/root"));
        let (mut known, files) = (containers::running(&pod_uid), self.clone());
        known.iter().try_for_each(|(id, pid)| self.watch(id, &root(*pid), since))?;
        thread::spawn(move || {
            loop {
                thread::sleep(POLL_PERIOD);
                for (id, pid) in containers::running(&pod_uid) {
                    if !known.contains_key(&id) && files.watch(&id, &root(pid), since).is_ok() {
                        known.insert(id, pid);
                    }
                }
            }
        });
        Ok(self.0.lock().keys().next().map(|(_, path)| format!("/{}", path.display())))
    }

    fn watch(&self, id: &str, root: &Path, since: i64) -> io::Result<()> {
        let (root, inotify) = (File::open(root)?, inotify::init(CreateFlags::CLOEXEC)?);
        let mut watcher = Watcher { id: id.into(), root, inotify, since, directories: [].into(), files: self.clone() };
        watcher.visit(PathBuf::new())?;
        thread::spawn(move || {
            let Err(error) = watcher.follow();
            watcher.files.0.lock().insert((watcher.id.clone(), PathBuf::new()), Err(error));
        });
        Ok(())
    }

    /// A file ends with an empty chunk. A container's error comes after its files.
    pub(crate) fn read_lost(&self, running: &BTreeMap<String, i32>) -> io::Result<Option<(String, String)>> {
        let mut held = self.0.lock();
        let lost = held.keys().rfind(|(id, _)| !running.contains_key(id)).cloned();
        let Some(((id, path), file)) = lost.and_then(|key| held.remove_entry(&key)) else { return Ok(None) };
        let (name, file, mut chunk) = (format!("{id:.12}/{}", path.display()), file?, Vec::new());
        if (&file).take(CHUNK_BYTES).read_to_end(&mut chunk)? > 0 {
            held.insert((id, path), Ok(file));
        }
        Ok(Some((name, BASE64_STANDARD.encode(chunk))))
    }
}

struct Watcher {
    id: String,
    root: File,
    inotify: OwnedFd,
    since: i64,
    /// By watch descriptor.
    directories: BTreeMap<i32, PathBuf>,
    files: WrittenFiles,
}

impl Watcher {
    /// Follows no link and enters no mount. Python rebuilds its bytecode.
    fn visit(&mut self, start: PathBuf) -> io::Result<()> {
        let (flags, resolve) = (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV);
        let mut paths = vec![start];
        while let Some(path) = paths.pop() {
            let opened = rustix::fs::openat2(&self.root, Path::new(".").join(&path), flags, Mode::empty(), resolve);
            let handle = match opened {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => continue,
                other => File::from(other?),
            };
            let (metadata, link) = (handle.metadata()?, format!("/proc/self/fd/{}", handle.as_raw_fd()));
            if metadata.is_dir() && !path.ends_with("__pycache__") {
                let events = WatchFlags::CREATE | WatchFlags::MODIFY | WatchFlags::MOVE | WatchFlags::DELETE;
                self.directories.insert(inotify::add_watch(&self.inotify, &link, events)?, path.clone());
                paths.extend(fs::read_dir(&link)?.flatten().map(|entry| path.join(entry.file_name())));
            } else if metadata.is_file() && metadata.ctime() >= self.since {
                self.files.0.lock().insert((self.id.clone(), path), Ok(File::open(&link)?));
            }
        }
        Ok(())
    }

    fn follow(&mut self) -> io::Result<std::convert::Infallible> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(self.inotify.try_clone()?, &mut buffer);
        loop {
            let event = events.next()?;
            if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                self.visit(PathBuf::new())?;
            }
            let Some((directory, name)) = self.directories.get(&event.wd()).zip(event.file_name()) else { continue };
            let path = directory.join(OsStr::from_bytes(name.to_bytes()));
            if event.events().intersects(ReadFlags::DELETE | ReadFlags::MOVED_FROM) {
                self.files.0.lock().remove(&(self.id.clone(), path));
            } else {
                self.visit(path)?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn what_a_container_writes_outlasts_it() {
        let (directory, files) = (tempfile::tempdir().unwrap(), WrittenFiles::default());
        let at = |path: &str| directory.path().join(path);
        fs::create_dir(at("root")).unwrap();
        fs::write(at("outside"), "the node's").unwrap();
        files.watch("c0de", &at("root"), 0).unwrap();
        files.watch("unchanged", &at("root"), i64::MAX).unwrap();
        std::os::unix::fs::symlink(at("outside"), at("root/link")).unwrap();
        fs::create_dir_all(at("root/www/new")).unwrap();
        let content = vec![7; CHUNK_BYTES as usize + 1];
        fs::write(at("root/part"), &content).unwrap();
        fs::rename(at("root/part"), at("root/www/new/upload")).unwrap();
        fs::write(at("root/zero"), "").unwrap();
        crate::wait::until("the files to be held", Duration::from_secs(30), || {
            let held = Vec::from_iter(files.0.lock().keys().map(|(_, path)| path.display().to_string()));
            if held == ["www/new/upload", "zero"] { Ok(()) } else { Err(held.join(" ")) }
        })
        .unwrap();
        assert_eq!(files.read_lost(&[("c0de".to_owned(), 1)].into()).unwrap(), None);

        // A runtime deletes the upper directory of the overlay, which causes no event.
        let files = WrittenFiles(Shared::new(std::mem::take(&mut *files.0.lock())));
        fs::remove_dir_all(at("root")).unwrap();
        let mut saved = BTreeMap::<String, Vec<u8>>::new();
        while let Some((name, chunk)) = files.read_lost(&[].into()).unwrap() {
            BASE64_STANDARD.decode_vec(chunk, saved.entry(name).or_default()).unwrap();
        }
        assert!(saved == [("c0de/www/new/upload".into(), content), ("c0de/zero".into(), Vec::new())].into());
    }
}
