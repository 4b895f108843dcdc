//! A repository, where it is stored, and direct access to its files.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use tempfile::TempDir;
use trellis_test_support::restic::{self, AppendOnlyServer};
use trellis_test_support::seaweedfs::{self, BUCKET, KEY_ID, SECRET_KEY, SeaweedFs};
use trellis_test_support::{files, ports};

use super::PASSPHRASE;

pub(crate) const S3_KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
/// A member leaves 128 MiB free, so this has room for 3 MiB.
const SMALL_DISK: &str = "size=131m";
pub(crate) const OVERSIZED_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// On a small disk.
    Path,
    S3,
    AppendOnly,
}

/// Each starts when a sequence first needs it.
#[derive(Default)]
pub(crate) struct Servers {
    s3: OnceLock<Option<SeaweedFs>>,
    rest: OnceLock<Option<(AppendOnlyServer, TempDir)>>,
}

pub struct Site<'a> {
    pub place: Place,
    pub location: String,
    storage: Storage<'a>,
    scratch: TempDir,
    /// Its mount namespace has the small disk.
    disk_holder: Option<Child>,
}

enum Storage<'a> {
    Directory(PathBuf),
    Bucket { server: &'a SeaweedFs, prefix: String },
}

impl Servers {
    /// The error says what this machine lacks.
    pub(crate) fn create_site(&self, place: Place, seed: u64) -> Result<Site<'_>, &'static str> {
        let probe = Command::new("unshare").args(["-rpf", "--mount-proc", "true"]).status();
        if !probe.is_ok_and(|status| status.success()) {
            return Err("cannot make namespaces");
        }
        let scratch = tempfile::tempdir().unwrap();
        let name = format!("repo-{seed}");
        let mut disk_holder = None;
        let (location, storage) = match place {
            Place::Path => {
                let holder = disk_holder.insert(mount_small_disk(scratch.path()));
                let path = format!("/proc/{}/root{}/{name}", holder.id(), scratch.path().display());
                restic::init(Path::new(&path), PASSPHRASE);
                (path.clone(), Storage::Directory(path.into()))
            }
            Place::AppendOnly => {
                let (server, root) = self.rest.get_or_init(start_rest).as_ref().ok_or(restic::NO_RCLONE)?;
                restic::init(&root.path().join(&name), PASSPHRASE);
                (server.location(&name), Storage::Directory(root.path().join(&name)))
            }
            Place::S3 => {
                let server = self.s3.get_or_init(start_s3).as_ref().ok_or(seaweedfs::NOT_INSTALLED)?;
                restic::init(scratch.path(), PASSPHRASE);
                for file in files_below(scratch.path(), "") {
                    server.upload(&scratch.path().join(&file), &format!("{name}/{file}"));
                }
                (format!("s3:http://{}/{BUCKET}/{name}", server.address), Storage::Bucket { server, prefix: name })
            }
        };
        Ok(Site { place, location, storage, scratch, disk_holder })
    }
}

fn start_s3() -> Option<SeaweedFs> {
    let ports = std::array::from_fn(|_| ports::reserve().unwrap().port());
    Some(SeaweedFs::start(&seaweedfs::program()?, None, Ipv4Addr::LOCALHOST.into(), ports))
}

fn start_rest() -> Option<(AppendOnlyServer, TempDir)> {
    let root = tempfile::tempdir().unwrap();
    Some((AppendOnlyServer::start(root.path(), &[])?, root))
}

/// The process ends with its input.
fn mount_small_disk(directory: &Path) -> Child {
    let mut command = Command::new("unshare");
    command
        .args(["-rm", "sh", "-ec", r#"mount -t tmpfs -o "$0" none "$1"; echo; exec cat"#, SMALL_DISK])
        .arg(directory);
    let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(holder.stdout.take().unwrap()).lines().next().expect("cannot mount a tmpfs").unwrap();
    holder
}

/// Relative to `root`. `directory` is empty or ends in a slash.
fn files_below(root: &Path, directory: &str) -> Vec<String> {
    let mut files = Vec::new();
    for entry in fs::read_dir(root.join(directory)).unwrap().flatten() {
        let name = format!("{directory}{}", entry.file_name().to_str().unwrap());
        if entry.path().is_dir() {
            files.extend(files_below(root, &format!("{name}/")));
        } else if !name.contains("-tmp-") {
            files.push(name);
        }
    }
    files
}

impl Site<'_> {
    /// Where the repository's owner may also delete.
    pub(crate) fn owners_location(&self) -> &str {
        match &self.storage {
            Storage::Directory(path) => path.to_str().unwrap(),
            Storage::Bucket { .. } => &self.location,
        }
    }

    /// A command that runs its arguments in a container with the host's name, and the repository's location in there.
    /// The process gets an ID that none outside has, so `restic unlock` would take it for dead.
    pub fn container(&self) -> (Command, &str) {
        let is_free = |pid: &u32| (0..20).all(|offset| !Path::new(&format!("/proc/{}", pid + offset)).exists());
        let free_pid = (1000..32_000).rev().step_by(20).find(is_free).unwrap();
        let mut command = Command::new("nsenter");
        let mut location = self.location.as_str();
        if let Some(holder) = &self.disk_holder {
            command.args(["--user", "--mount", "--preserve-credentials", "--target", &holder.id().to_string()]);
            location = location.split_once("/root").unwrap().1;
        }
        let script = format!(r#"echo {free_pid} >/proc/sys/kernel/ns_last_pid; "$@"; exit"#);
        command.args(["unshare", "-rpf", "--mount-proc", "sh", "-c", &script, "sh"]);
        (command, location)
    }

    /// The files below a directory such as `locks/`.
    pub fn files(&self, directory: &str) -> Vec<String> {
        let mut files = match &self.storage {
            Storage::Directory(path) => files_below(path, directory),
            Storage::Bucket { server, prefix } => {
                let keys = server.keys(&format!("{prefix}/{directory}"));
                keys.iter().map(|key| key[prefix.len() + 1..].to_owned()).collect()
            }
        };
        files.sort();
        files
    }

    pub fn remove(&self, file: &str) {
        match &self.storage {
            Storage::Directory(path) => fs::remove_file(path.join(file)).unwrap(),
            Storage::Bucket { server, prefix } => drop(server.request("DELETE", &format!("/{prefix}/{file}"))),
        }
    }

    /// Changes a byte in the middle, which in a pack is data and not its header.
    pub fn corrupt(&self, file: &str) {
        let flip = |path: &Path| files::flip_bits(path, fs::metadata(path).unwrap().len() as usize / 2, 1);
        let copy = self.scratch.path().join("copy");
        match &self.storage {
            Storage::Directory(path) => {
                // restic's files are read-only.
                fs::write(&copy, fs::read(path.join(file)).unwrap()).unwrap();
                flip(&copy);
                self.remove(file);
                fs::copy(&copy, path.join(file)).unwrap();
            }
            Storage::Bucket { server, prefix } => {
                server.download(&format!("{prefix}/{file}"), &copy);
                flip(&copy);
                server.upload(&copy, &format!("{prefix}/{file}"));
            }
        }
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        if let Some(holder) = &mut self.disk_holder {
            // This closes its input.
            let _ = holder.wait();
        }
    }
}
