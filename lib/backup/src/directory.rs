//! The directory of scheduled backups.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::path::PathBuf;

use trellis_s3::Listed;

use crate::retention::{Kind, Names};

/// It may hold other files.
#[derive(Debug, Clone)]
pub struct Directory {
    /// It need not exist yet.
    pub path: PathBuf,
    /// It is in the data directory, so it shares its disk with the log and the Pods.
    pub is_default: bool,
}

impl Directory {
    /// Creates it, and removes what a crash has left of this cluster's backups.
    ///
    /// Any member may send a copy to the default directory, so this first waits for its lock. Keep the result until the
    /// new file has its name, or the next writer removes that file too.
    pub fn prepare(&self, names: &Names) -> io::Result<Option<File>> {
        let mut builder = DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        builder.recursive(true).create(&self.path)?;
        let lock = self.is_default.then(|| File::open(&self.path)).transpose()?;
        lock.iter().try_for_each(File::lock)?;
        let mut partial = self.list()?.into_iter().filter(|file| names.kind_of(&file.name) == Some(Kind::Partial));
        partial.try_for_each(|file| self.remove(&file.name))?;
        Ok(lock)
    }

    /// The regular files.
    pub fn list(&self) -> io::Result<Vec<Listed>> {
        let mut files = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let entry = entry?;
            if let (Ok(name), Ok(metadata)) = (entry.file_name().into_string(), entry.metadata())
                && metadata.is_file()
            {
                files.push(Listed { name, bytes: metadata.len() });
            }
        }
        Ok(files)
    }

    /// Deletes one file.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::format::Partial;

    #[test]
    fn only_this_clusters_partial_files_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory { path: dir.path().to_owned(), is_default: true };
        let (ours, theirs) = (Names::of_cluster("our CA"), Names::of_cluster("their CA"));
        let file = |names: &Names| dir.path().join(names.name(jiff::Timestamp::UNIX_EPOCH, Kind::Complete));
        fs::write(file(&ours), "").unwrap();
        let _in_progress = Partial::create(&file(&theirs)).unwrap();
        let files =
            || std::collections::BTreeSet::from_iter(directory.list().unwrap().into_iter().map(|file| file.name));
        let before = files();
        let _crashed = Partial::create(&file(&ours)).unwrap();
        assert_eq!(files().len(), 3);
        directory.prepare(&ours).unwrap();
        assert_eq!(files(), before);
    }
}
