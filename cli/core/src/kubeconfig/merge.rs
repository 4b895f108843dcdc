//! `config kubeconfig --merge` and `--remove`.
//!
//! `CONFIG.kubeconfigs` records each merge, so that a removal needs neither the context nor the same `KUBECONFIG`.
//! `trellis-lab down` runs `--remove` if that file exists.

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;
use trellis_proto::file::{self, FileError};

use super::entries::{self, CURRENT, Fingerprint, LISTS};
use super::file::{Kubeconfig, Lock};
use crate::error::CliError;
use crate::platform;

const VERSION: u32 = 1;

/// The record of a context that was merged into a kubeconfig.
#[derive(Clone, Serialize, Deserialize)]
pub struct Merge {
    context: String,
    /// The kubeconfig that has the entries.
    pub file: PathBuf,
    /// The name of the entries. It differs from the context's if that was taken.
    pub name: String,
    /// The rest of `KUBECONFIG`.
    other_files: Vec<PathBuf>,
    /// Two after a renewal, because the record is written before the kubeconfig.
    fingerprints: Vec<Fingerprint>,
    previous_context: String,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    merges: Vec<Merge>,
}

/// The merges of one contexts file, locked until this is dropped.
pub struct Merges {
    path: PathBuf,
    all: Vec<Merge>,
    _lock: File,
}

/// The files that kubectl reads, in order.
pub fn search_path() -> Vec<PathBuf> {
    let listed = std::env::var_os("KUBECONFIG").unwrap_or_default();
    let mut files: Vec<PathBuf> = std::env::split_paths(&listed).filter(|path| path != Path::new("")).collect();
    if files.is_empty() {
        files.extend(platform::kubectl_home().map(|home| home.join(".kube/config")));
    }
    files.into_iter().map(|path| std::path::absolute(&path).unwrap_or(path)).collect()
}

impl Merges {
    /// Reads the records that belong to the configuration file `config`.
    pub fn open(config: &Path) -> Result<Self, CliError> {
        let path = config.with_added_extension("kubeconfigs");
        let lock_path = path.with_added_extension("lock");
        let opened = File::open(&lock_path).or_else(|_| File::create(&lock_path));
        let locked = opened.and_then(|lock| lock.lock().map(|()| lock));
        let lock = locked.map_err(FileError::io(&lock_path)).map_err(CliError::local)?;
        let stored: Option<Stored> = file::read(&path, VERSION).map_err(CliError::local)?;
        Ok(Self { path, all: stored.map(|stored| stored.merges).unwrap_or_default(), _lock: lock })
    }

    /// Merges into the first of `files` that exists, because its entries and its current context take precedence.
    pub fn add(&mut self, files: &[PathBuf], generated: &Value, namespace: Option<&str>) -> Result<Merge, CliError> {
        let path = files.iter().find(|path| path.exists()).or(files.first());
        let path = path.ok_or_else(|| CliError::local("cannot find your kubeconfig; set KUBECONFIG or HOME"))?;
        let context = generated[CURRENT].as_str().unwrap_or_default();
        let other_files: Vec<PathBuf> = files.iter().filter(|other| *other != path).cloned().collect();
        let others = read_all(&other_files);
        let _lock = Lock::acquire(path)?;
        let kubeconfig = Kubeconfig::read(path)?;
        let mut config = kubeconfig.value.clone();

        let earlier = self.all.extract_if(.., |merge| merge.context == context && merge.file == *path).next();
        let mut fingerprints = vec![Fingerprint::of(generated)];
        let mut name = context.to_owned();
        if let Some(earlier) = &earlier {
            let is_in_file =
                |old: &&Fingerprint| entries::is_available(&config, &earlier.name, std::slice::from_ref(old));
            fingerprints.extend(earlier.fingerprints.iter().find(is_in_file).cloned());
            fingerprints.dedup();
            name.clone_from(&earlier.name);
        }
        let mut suffix = 1;
        while !others.iter().chain([&config]).all(|file| entries::is_available(file, &name, &fingerprints)) {
            suffix += 1;
            name = format!("{context}-{suffix}");
        }
        let previous_context = match config[CURRENT].as_str().unwrap_or_default() {
            current if current == name => earlier.map(|merge| merge.previous_context).unwrap_or_default(),
            current => current.to_owned(),
        };
        entries::insert(&mut config, &name, generated, namespace);

        let merge = Merge {
            context: context.to_owned(),
            file: path.clone(),
            name,
            other_files,
            fingerprints,
            previous_context,
        };
        self.all.push(merge.clone());
        self.store()?;
        kubeconfig.write(&config)?;
        Ok(merge)
    }

    /// The files that the context was merged into.
    pub fn files_of(&self, context: &str) -> Vec<PathBuf> {
        self.all.iter().filter(|merge| merge.context == context).map(|merge| merge.file.clone()).collect()
    }

    /// Undoes a merge. Returns the name of the removed context, if the file still had it.
    pub fn remove(&mut self, context: &str, path: &Path) -> Result<Option<String>, CliError> {
        let Some(index) = self.all.iter().position(|merge| merge.context == context && merge.file == path) else {
            return Ok(None);
        };
        let merge = self.all[index].clone();
        let _lock = path.exists().then(|| Lock::acquire(path)).transpose()?;
        let kubeconfig = Kubeconfig::read(path)?;
        let mut config = kubeconfig.value.clone();
        if !entries::is_available(&config, &merge.name, &merge.fingerprints) {
            eprintln!("Warning: kept {:?} in {}: its cluster or user was replaced", merge.name, path.display());
            self.all.remove(index);
            return self.store().map(|()| None);
        }
        let others = read_all(&merge.other_files);
        entries::remove(&mut config, &merge.name, &others);
        if config[CURRENT] == merge.name {
            let previous = merge.previous_context.as_str();
            let exists = others.iter().chain([&config]).any(|file| entries::has(file, "contexts", previous));
            config[CURRENT] = Value::from(if exists { previous } else { "" });
        }
        kubeconfig.write(&config)?;
        // The next merge updates a cluster or user that another context has kept.
        if !LISTS.iter().any(|(list, _)| entries::has(&config, list, &merge.name)) {
            self.all.remove(index);
        } else {
            let what = if entries::has(&config, "users", &merge.name) { "credentials" } else { "cluster" };
            eprintln!("Warning: kept the {what} of {:?} in {} for another context", merge.name, path.display());
        }
        for later in self.all.iter_mut().filter(|later| later.file == path && later.previous_context == merge.name) {
            later.previous_context.clone_from(&merge.previous_context);
        }
        self.store()?;
        Ok(entries::has(&kubeconfig.value, "contexts", &merge.name).then_some(merge.name))
    }

    fn store(&self) -> Result<(), CliError> {
        let stored = if self.all.is_empty() {
            fs::remove_file(&self.path).map_err(FileError::io(&self.path))
        } else {
            file::write(&self.path, &Stored { version: VERSION, merges: self.all.clone() })
        };
        stored.map_err(CliError::local)
    }
}

/// These files are never changed, so a broken one is left for kubectl to report.
fn read_all(files: &[PathBuf]) -> Vec<Value> {
    files.iter().filter_map(|path| Kubeconfig::read(path).ok()).map(|file| file.value).collect()
}
