//! Writes a backup to a file, a stream, S3 or a restic repository. It gets its name only when all of it is written.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;

use trellis_model::s3::Url;
use trellis_proto::api::backup_part::Part;
use trellis_restic::Verified;
use trellis_s3::Bucket;

use crate::format::{self, Partial, Writer};

/// An unfinished backup. Dropping it removes the file or aborts the upload.
///
/// Make a [`Writer`] over a reference to it, pass each part to [`Output::append`], finish the writer, and commit.
pub struct Output<'a>(Kind<'a>);

enum Kind<'a> {
    File { out: RefCell<Box<dyn Write + 'a>>, partial: Partial, path: PathBuf },
    Stream(File),
    Object(Box<trellis_s3::Upload>),
    Snapshots { objects: File, upload: Box<RefCell<trellis_restic::Upload>> },
}

/// A backup that is stored.
#[derive(Default)]
#[non_exhaustive]
pub struct Committed {
    /// Its size, before any deduplication. Zero for a stream.
    pub bytes: u64,
    /// The name that a repository has given it.
    pub name: Option<String>,
    /// In a repository, retention needs this proof.
    pub verified: Option<Verified>,
}

impl<'a> Output<'a> {
    /// `partial` will become `path`. All bytes go through `out`, which writes them to the partial file, at the pace and
    /// within the room that the caller allows.
    pub fn file(partial: Partial, path: PathBuf, out: impl Write + 'a) -> Self {
        Self(Kind::File { out: RefCell::new(Box::new(out)), partial, path })
    }

    /// Such as standard output, which cannot take back what it was given.
    pub fn stream(file: File) -> Self {
        Self(Kind::Stream(file))
    }

    /// Fails if the object cannot be written.
    pub fn object(bucket: &Bucket, url: &Url) -> io::Result<Self> {
        Ok(Self(Kind::Object(Box::new(bucket.upload(url.key())?))))
    }

    /// The objects wait in a temporary file until the volumes are in the repository.
    pub fn snapshots(upload: trellis_restic::Upload) -> io::Result<Self> {
        Ok(Self(Kind::Snapshots { objects: tempfile::tempfile()?, upload: Box::new(upload.into()) }))
    }

    /// `None` unless the backup becomes a file.
    pub fn partial_file(&self) -> Option<&File> {
        let Kind::File { partial, .. } = &self.0 else { return None };
        Some(partial.file())
    }

    /// Changes the name that a file will get in its directory. Nothing else can be renamed.
    pub fn set_file_name(&mut self, name: &str) {
        if let Kind::File { path, .. } = &mut self.0 {
            path.set_file_name(name);
        }
    }

    /// Writes the next part of the stream.
    pub fn append(&self, writer: &mut Writer<&Self>, part: Part) -> Result<(), format::Error> {
        match (&self.0, &part) {
            (Kind::Snapshots { upload, .. }, _) => {
                return upload.borrow_mut().divert(part)?.into_iter().try_for_each(|part| writer.append(part));
            }
            (Kind::Object(upload), Part::Head(head)) => upload.expect_size(head.expected_bytes),
            _ => {}
        }
        writer.append(part)
    }

    /// Makes the backup durable under its name. In a repository, it is verified first.
    pub fn commit(self) -> io::Result<Committed> {
        let bytes = match self.0 {
            Kind::File { out, partial, path } => {
                out.into_inner().flush()?;
                let bytes = partial.file().metadata()?.len();
                partial.persist(&path)?;
                bytes
            }
            Kind::Stream(file) => {
                if file.metadata().is_ok_and(|found| found.is_file()) {
                    trellis_atomic_file::sync(&file)?;
                }
                0
            }
            Kind::Object(upload) => upload.finish()?,
            Kind::Snapshots { objects, upload } => {
                let finished = upload.into_inner().finish(objects)?;
                return Ok(Committed { bytes: finished.bytes, name: Some(finished.name), verified: finished.verified });
            }
        };
        Ok(Committed { bytes, ..Committed::default() })
    }
}

impl Write for &Output<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &self.0 {
            Kind::File { out, .. } => out.borrow_mut().write(bytes),
            Kind::Stream(file) | Kind::Snapshots { objects: file, .. } => (&*file).write(bytes),
            Kind::Object(upload) => upload.as_ref().write(bytes),
        }
    }

    /// [`Output::commit`] flushes.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::path::Path;

    use super::*;

    struct FailingFlush(File);

    impl Write for FailingFlush {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Err(io::ErrorKind::StorageFull.into())
        }
    }

    fn written<W: Write + 'static>(directory: &Path, guard: impl FnOnce(File) -> W) -> Output<'static> {
        let path = directory.join("home.backup");
        let partial = Partial::create(&path).unwrap();
        let out = guard(partial.file().try_clone().unwrap());
        let output = Output::file(partial, path, out);
        (&output).write_all(b"data").unwrap();
        output
    }

    #[test]
    fn a_file_appears_only_when_it_is_committed_and_under_its_last_name() {
        let directory = tempfile::tempdir().unwrap();
        let count = || fs::read_dir(directory.path()).unwrap().count();
        drop(written(directory.path(), |file| file));
        assert_eq!(count(), 0, "abandoned");
        assert!(written(directory.path(), FailingFlush).commit().is_err());
        assert_eq!(count(), 0, "not flushed");

        let mut output = written(directory.path(), |file| file);
        output.set_file_name("other.backup");
        assert_eq!(output.commit().unwrap().bytes, 4);
        assert_eq!(fs::read(directory.path().join("other.backup")).unwrap(), b"data");
        assert_eq!(count(), 1);
    }
}
