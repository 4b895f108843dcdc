use std::fs::File;
use std::io;
use std::path::Path;

use trellis_atomic_file::AtomicFile;

/// A private file, `TARGET.PID.partial`, that is deleted unless it gets its final name.
#[derive(Debug)]
pub struct Partial(AtomicFile);

impl Partial {
    /// Creates the file next to `target`.
    pub fn create(target: &Path) -> io::Result<Self> {
        let mut path = target.as_os_str().to_owned();
        path.push(format!(".{}.partial", std::process::id()));
        AtomicFile::create(path, 0o600).map(Self)
    }

    /// The open file.
    pub fn file(&self) -> &File {
        self.0.file()
    }

    /// Syncs the file and renames it to `target`, which must be in the same directory.
    pub fn persist(self, target: &Path) -> io::Result<()> {
        self.0.persist(target)
    }
}
