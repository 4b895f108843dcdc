//! Reads a backup from a file, from S3 or from a restic repository, as often as a restore needs.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::time::SystemTime;

use trellis_restic::{Catalog, Reference};
use trellis_s3::Object;

use crate::Location;
use crate::format::{self, Reader, Volume};

const PROGRESS_BYTES: u64 = 1 << 20;

/// An open backup. If the original is replaced, readers get the old bytes or an error.
pub struct Source {
    location: Location,
    file: SourceReader,
    /// The volumes' data, if the backup is in a repository.
    catalog: Option<Catalog>,
}

impl Source {
    /// A backup that is one file or object.
    pub fn new(location: Location, file: SourceReader) -> Self {
        Self { location, file, catalog: None }
    }

    /// `objects` is a copy of [`Catalog::objects`].
    pub fn in_repository(location: Location, objects: File, catalog: Catalog) -> Self {
        Self { location, file: SourceReader::file(objects), catalog: Some(catalog) }
    }

    /// In a repository, it includes the backup's name.
    pub fn location(&self) -> &Location {
        &self.location
    }

    /// Whether each seek in the file costs a request to a server.
    pub fn is_remote(&self) -> bool {
        matches!(self.file.data, Data::Remote(_))
    }

    /// A reader at the start, independent of all others.
    pub fn reader(&self) -> SourceReader {
        SourceReader { data: self.file.data.clone(), position: 0 }
    }

    /// The data of an included volume, wherever it is stored.
    pub fn volume_data(
        &self,
        reader: &Reader<SourceReader>,
        volume: &Volume,
    ) -> Result<Box<dyn Read + Send>, format::Error> {
        match self.snapshot_of(reader, volume)? {
            Some(snapshot) => Ok(Box::new(snapshot.open(&volume.id.claim)?)),
            None => Ok(Box::new(reader.volume_data(self.reader(), volume)?)),
        }
    }

    /// `None` unless the backup is in a repository.
    pub fn snapshot_of(
        &self,
        reader: &Reader<SourceReader>,
        volume: &Volume,
    ) -> Result<Option<VolumeSnapshot<'_>>, format::Error> {
        let Some(catalog) = &self.catalog else { return Ok(None) };
        let reference = Reference::read(reader.volume_data(self.reader(), volume)?)?;
        Ok(Some(VolumeSnapshot { catalog, reference }))
    }
}

/// The archive of one volume in a repository.
pub struct VolumeSnapshot<'a> {
    catalog: &'a Catalog,
    reference: Reference,
}

impl VolumeSnapshot<'_> {
    /// Its size when the backup was made.
    pub fn bytes(&self) -> u64 {
        self.reference.bytes
    }

    /// Reads all of it, and tells `advance` the bytes of each step. `claim` names it in an error.
    pub fn verify(&self, claim: &str, mut advance: impl FnMut(u64)) -> io::Result<()> {
        let mut archive = self.open(claim)?;
        while let bytes @ 1.. = io::copy(&mut archive.by_ref().take(PROGRESS_BYTES), &mut io::sink())? {
            advance(bytes);
        }
        Ok(())
    }

    fn open(&self, claim: &str) -> io::Result<impl Read + Send + use<>> {
        let archive = self.catalog.volume(&self.reference)?;
        Ok(Whole { archive, claim: claim.to_owned(), read_bytes: 0, expected_bytes: self.bytes() })
    }
}

/// Fails at the end of an archive of another size. `restic repair snapshots` cuts lost chunks out of a file.
struct Whole<R> {
    archive: R,
    claim: String,
    read_bytes: u64,
    expected_bytes: u64,
}

impl<R: Read> Read for Whole<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.archive.read(out)?;
        self.read_bytes += length as u64;
        if length == 0 && !out.is_empty() && self.read_bytes != self.expected_bytes {
            let why = format!("{:?} has {} of its {} bytes", self.claim, self.read_bytes, self.expected_bytes);
            return Err(trellis_restic::Error::Unreadable(why).into());
        }
        Ok(length)
    }
}

/// Reads a backup file. Each clone has its own position.
#[derive(Clone)]
pub struct SourceReader {
    data: Data,
    position: u64,
}

#[derive(Clone)]
enum Data {
    /// With its modification time when it was opened.
    File(Arc<File>, Option<SystemTime>),
    Remote(Box<Object>),
}

impl SourceReader {
    /// Reads fail once the file has been modified.
    pub fn file(file: File) -> Self {
        let opened = modified(&file);
        Self { data: Data::File(Arc::new(file), opened), position: 0 }
    }

    /// Each clone downloads the object again.
    pub fn object(object: Object) -> Self {
        Self { data: Data::Remote(Box::new(object)), position: 0 }
    }

    fn size(&self) -> io::Result<u64> {
        match &self.data {
            Data::File(file, _) => Ok(file.metadata()?.len()),
            Data::Remote(object) => Ok(object.size()),
        }
    }
}

fn modified(file: &File) -> Option<SystemTime> {
    file.metadata().ok()?.modified().ok()
}

impl Read for SourceReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = match &mut self.data {
            // Otherwise the objects would be replaced before the damage to a volume's data is found.
            Data::File(file, opened) if modified(file) != *opened => {
                return Err(io::Error::other("the backup file was modified while it was being read"));
            }
            Data::File(file, _) => read_at(file, out, self.position)?,
            Data::Remote(object) => object.read_at(out, self.position)?,
        };
        self.position += length as u64;
        Ok(length)
    }
}

fn read_at(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
    cfg_select! {
        unix => std::os::unix::fs::FileExt::read_at(file, buffer, offset),
        windows => std::os::windows::fs::FileExt::seek_read(file, buffer, offset),
    }
}

impl Seek for SourceReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
            SeekFrom::End(offset) => self.size()?.checked_add_signed(offset),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::FileExt as _;

    use super::*;
    use crate::format::Intact;

    fn fixture() -> File {
        File::open(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/level-3/volumes.backup")).unwrap()
    }

    #[test]
    fn a_shortened_snapshot_fails_at_its_end() {
        let read = |archive: &[u8]| {
            let mut whole = Whole { archive, claim: "shop/db".into(), read_bytes: 0, expected_bytes: 4 };
            io::copy(&mut whole, &mut io::sink())
        };
        assert_eq!(read(b"rows").unwrap(), 4);
        let error = read(b"row").unwrap_err();
        assert!(error.to_string().contains("has 3 of its 4 bytes"), "{error}");
    }

    #[test]
    fn a_change_after_verification_fails_the_next_read_of_any_part() {
        let mut file = tempfile::tempfile().unwrap();
        let length = io::copy(&mut fixture(), &mut file).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let data = SourceReader::file(file.try_clone().unwrap());
        assert!(Intact::check(data.clone()).is_ok());
        file.write_all_at(b"x", length - 1).unwrap();
        let error = data.clone().read_exact(&mut [0; 7]).unwrap_err();
        assert!(error.to_string().contains("was modified"), "{error}");
    }
}
