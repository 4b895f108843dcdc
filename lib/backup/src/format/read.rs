use std::io::{self, Read, Seek, SeekFrom, Write};
use std::sync::Arc;

use prost::Message;
use trellis_proto::passphrase::variants;
use trellis_proto::pki::{self, PkiError};
use trellis_proto::recovery::{self, Manifest};
use zeroize::Zeroizing;

use super::checksum::Checksum;
use super::pieces::Catalog;
use super::{
    CHECKSUM_BYTES, Cipher, Contents, Error, HEADER_BYTES, MAGIC, MAGIC_WITH_CRC, MAX_RECORD_BYTES, Position,
    VERSION_WITH_PASSES, VERSION_WITH_VOLUMES, VERSION_WITHOUT_VOLUMES, Volume,
};

/// A file that begins like a backup.
pub struct Unverified<R> {
    input: R,
    header: [u8; HEADER_BYTES],
    checksum_offset: u64,
}

impl<R: Read + Seek> Unverified<R> {
    /// Reads the header.
    pub fn open(mut input: R) -> Result<Self, Error> {
        let length = input.seek(SeekFrom::End(0))?;
        input.rewind()?;
        let mut start = Vec::new();
        input.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut start)?;
        let known_versions: &[u8] = match start.first_chunk::<7>() {
            Some(magic) if magic == MAGIC => &[VERSION_WITHOUT_VOLUMES, VERSION_WITH_VOLUMES],
            Some(magic) if magic == MAGIC_WITH_CRC => &[VERSION_WITH_PASSES],
            _ => return Err(Error::NotABackup),
        };
        let covered = length.checked_sub(CHECKSUM_BYTES as u64).filter(|covered| *covered >= HEADER_BYTES as u64);
        let (Ok(header), Some(checksum_offset)) = (<[u8; HEADER_BYTES]>::try_from(start), covered) else {
            return Err(Error::Damaged("the file is truncated".into()));
        };
        if !known_versions.contains(&header[7]) {
            verify_checksum(&mut input, &header, checksum_offset)?;
            return Err(Error::Format(header[7].into()));
        }
        Ok(Self { input, header, checksum_offset })
    }

    /// Verifies the checksum and authenticates every record, in one pass over an intact file.
    ///
    /// Tries each of the passphrase's [`variants`].
    pub fn unlock(mut self, passphrase: &[u8]) -> Result<(Contents, Reader<R>), Error> {
        let mut result = self.authenticate(passphrase);
        if !matches!(result, Ok(_) | Err(Error::Io(_))) {
            // Damage can look like a wrong passphrase.
            verify_checksum(&mut self.input, &self.header, self.checksum_offset)?;
        }
        for variant in variants(passphrase).iter().skip(1) {
            if matches!(result, Err(Error::WrongPassphrase)) {
                result = self.authenticate(variant);
            }
        }
        let (contents, cipher) = result?;
        Ok((contents, Reader { input: self.input, cipher, position: Position::FIRST }))
    }

    /// Like [`Self::unlock`], but passes over the data of volumes and the checksum. [`Reader::volume_data`] authenticates
    /// that data as it reads it, so the caller must be able to undo what it does with a volume's first part.
    pub fn unlock_index(mut self, passphrase: &[u8]) -> Result<(Contents, Reader<R>), Error> {
        let cipher = Cipher::new(self.header, passphrase).map(Arc::new);
        let indexed = cipher.and_then(|cipher| {
            let mut reader = Reader { input: &mut self.input, cipher, position: Position::FIRST };
            reader.seek(Position::FIRST)?;
            let contents = reader.contents(self.checksum_offset, Reader::skip_data)?;
            Ok((contents, reader.cipher, reader.position))
        });
        match indexed {
            Ok((contents, cipher, end)) if end.offset == self.checksum_offset => {
                Ok((contents, Reader { input: self.input, cipher, position: Position::FIRST }))
            }
            Err(Error::Io(error)) => Err(error.into()),
            // Only the checksum tells damage from a wrong passphrase, or from the records of a later release.
            _ => self.unlock(passphrase),
        }
    }

    fn authenticate(&mut self, passphrase: &[u8]) -> Result<(Contents, Arc<Cipher>), Error> {
        let cipher = Arc::new(Cipher::new(self.header, passphrase)?);
        let mut checksum = Checksum::start(&self.header)?;
        checksum.update(&self.header)?;
        self.input.seek(SeekFrom::Start(Position::FIRST.offset))?;
        let records = self.input.by_ref().take(self.checksum_offset - Position::FIRST.offset);
        let mut reader = Reader { input: Checksummed { input: records, checksum }, cipher, position: Position::FIRST };
        let contents = reader.contents(self.checksum_offset, |reader| reader.copy_data(&mut io::sink()))?;
        // A later release may append records.
        io::copy(&mut reader.input, &mut io::sink())?;
        let Reader { input: Checksummed { checksum, .. }, cipher, .. } = reader;
        expect_checksum(&mut self.input, &checksum.finish()?)?;
        Ok((contents, cipher))
    }
}

struct Checksummed<R> {
    input: R,
    checksum: Checksum,
}

impl<R: Read> Read for Checksummed<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(out)?;
        self.checksum.update(&out[..length])?;
        Ok(length)
    }
}

fn verify_checksum(input: &mut (impl Read + Seek), header: &[u8], checksum_offset: u64) -> Result<(), Error> {
    input.rewind()?;
    let mut checksum = Checksum::start(header)?;
    let mut buffer = vec![0; MAX_RECORD_BYTES];
    for offset in (0..checksum_offset).step_by(MAX_RECORD_BYTES) {
        let piece = &mut buffer[..(checksum_offset - offset).min(MAX_RECORD_BYTES as u64) as usize];
        input.read_exact(piece)?;
        checksum.update(piece)?;
    }
    expect_checksum(input, &checksum.finish()?)
}

fn expect_checksum(input: &mut impl Read, computed: &[u8; CHECKSUM_BYTES]) -> Result<(), Error> {
    let mut stored = [0; CHECKSUM_BYTES];
    input.read_exact(&mut stored)?;
    if *computed != stored {
        return Err(Error::Damaged("its checksum does not match, so the file is truncated or corrupt".into()));
    }
    Ok(())
}

/// A backup whose checksum is correct. With the passphrase at hand, [`Unverified::unlock`] saves a pass.
pub struct Intact<R> {
    file: Unverified<R>,
}

impl<R: Read + Seek> Intact<R> {
    /// Reads the whole file.
    pub fn check(input: R) -> Result<Self, Error> {
        let mut file = Unverified::open(input)?;
        verify_checksum(&mut file.input, &file.header, file.checksum_offset)?;
        Ok(Self { file })
    }

    /// Reads the whole file again, and authenticates every record.
    pub fn unlock(self, passphrase: &[u8]) -> Result<(Contents, Reader<R>), Error> {
        self.file.unlock(passphrase)
    }
}

/// An unlocked backup. Every record that it reads is authenticated.
pub struct Reader<R> {
    input: R,
    cipher: Arc<Cipher>,
    position: Position,
}

/// The decrypted archive or passes of one volume.
pub struct VolumeData<R> {
    reader: Reader<R>,
    later_pieces: std::vec::IntoIter<Position>,
    record: Vec<u8>,
    consumed: usize,
    ended: bool,
}

impl<R: Read + Seek> Read for VolumeData<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.consumed == self.record.len() && !self.ended {
            self.record = self.reader.record().map_err(io::Error::other)?;
            self.consumed = 0;
            if self.record.is_empty() {
                match self.later_pieces.next() {
                    Some(position) => self.reader.seek(position)?,
                    None => self.ended = true,
                }
            }
        }
        let length = (&self.record[self.consumed..]).read(out)?;
        self.consumed += length;
        Ok(length)
    }
}

impl<R: Read + Seek> Reader<R> {
    /// Writes the store's snapshot to `out`.
    pub fn copy_snapshot(&mut self, out: &mut impl Write) -> Result<(), Error> {
        self.seek(Position::FIRST)?;
        self.secret_record()?;
        self.copy_data(out).map(drop)
    }

    /// Reads the store's snapshot from `input`, which is the same file opened again.
    pub fn snapshot_data<I: Read + Seek>(&self, input: I) -> Result<impl Read + use<I, R>, Error> {
        let mut reader = Reader { input, cipher: Arc::clone(&self.cipher), position: Position::FIRST };
        reader.seek(Position::FIRST)?;
        reader.record()?;
        Ok(VolumeData { reader, later_pieces: Vec::new().into_iter(), record: Vec::new(), consumed: 0, ended: false })
    }

    /// Reads a volume's archive from `input`, which is the same file opened again.
    pub fn volume_data<I: Read + Seek>(&self, input: I, volume: &Volume) -> Result<VolumeData<I>, Error> {
        let mut later_pieces = volume.pieces.clone().into_iter();
        let position = later_pieces.next().ok_or(Error::Incomplete)?;
        let mut reader = Reader { input, cipher: Arc::clone(&self.cipher), position };
        reader.seek(position)?;
        Ok(VolumeData { reader, later_pieces, record: Vec::new(), consumed: 0, ended: false })
    }

    /// Like [`Self::copy_data`], but reads only the lengths and the empty record, whose position is authenticated.
    fn skip_data(&mut self) -> Result<u64, Error> {
        let mut bytes = 0;
        loop {
            let mut next = self.position;
            let length = self.record_length()?;
            if length <= pki::ENVELOPE_BYTES {
                self.seek(self.position)?;
                return self.record().map(|_| bytes);
            }
            bytes += (length - pki::ENVELOPE_BYTES) as u64;
            next.advance(length);
            self.seek(next)?;
        }
    }

    fn seek(&mut self, position: Position) -> io::Result<()> {
        self.position = position;
        self.input.seek(SeekFrom::Start(position.offset)).map(drop)
    }
}

/// Moves a reader past a volume's data, and returns its size.
type PassOverData<R> = fn(&mut Reader<R>) -> Result<u64, Error>;

impl<R: Read> Reader<R> {
    /// Reads from the first record to the end of the list of volumes.
    fn contents(&mut self, checksum_offset: u64, pass_over_data: PassOverData<R>) -> Result<Contents, Error> {
        let manifest = serde_json::from_slice::<Manifest>(&self.secret_record()?);
        let manifest = manifest.map_err(|error| Error::Damaged(format!("manifest: {error}")))?;
        if manifest.version > recovery::VERSION {
            return Err(Error::Format(manifest.version));
        }
        self.copy_data(&mut io::sink())?;
        let lists_volumes = self.cipher.header[7] != VERSION_WITHOUT_VOLUMES || self.position.offset < checksum_offset;
        let volumes = if lists_volumes { Some(self.volumes(pass_over_data)?) } else { None };
        Ok(Contents { manifest, volumes })
    }

    /// Copies up to the next empty record, and returns the number of bytes.
    fn copy_data(&mut self, out: &mut impl Write) -> Result<u64, Error> {
        let mut bytes = 0;
        loop {
            let data = self.record()?;
            if data.is_empty() {
                return Ok(bytes);
            }
            out.write_all(&data)?;
            bytes += data.len() as u64;
        }
    }

    fn volumes(&mut self, pass_over_data: PassOverData<R>) -> Result<Vec<Volume>, Error> {
        let mut catalog = Catalog::default();
        loop {
            let id = self.record()?;
            if id.is_empty() {
                return catalog.finish().ok_or_else(|| Error::Damaged("a volume lacks its last piece".into()));
            }
            let data = self.position;
            let bytes = pass_over_data(self)?;
            let end = self.record()?;
            catalog.add(decode(&id)?, decode(&end)?, bytes, data);
        }
    }

    /// Only the manifest holds keys in the clear, and wiping a record takes longer than decrypting it.
    fn record(&mut self) -> Result<Vec<u8>, Error> {
        Ok(std::mem::take(&mut *self.secret_record()?))
    }

    fn secret_record(&mut self) -> Result<Zeroizing<Vec<u8>>, Error> {
        let position = self.position;
        let mut sealed = vec![0; self.record_length()?];
        self.read_exact(&mut sealed)?;
        self.position.advance(sealed.len());
        pki::open(&self.cipher.key, &self.cipher.context(position), &sealed).map_err(|error| match error {
            PkiError::WrongKey { .. } if position == Position::FIRST => Error::WrongPassphrase,
            _ => damaged_at(position),
        })
    }

    fn record_length(&mut self) -> Result<usize, Error> {
        let mut length = [0; 4];
        self.read_exact(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_RECORD_BYTES { Err(damaged_at(self.position)) } else { Ok(length) }
    }

    fn read_exact(&mut self, into: &mut [u8]) -> Result<(), Error> {
        match self.input.read_exact(into) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged_at(self.position)),
            other => Ok(other?),
        }
    }
}

fn damaged_at(position: Position) -> Error {
    Error::Damaged(format!("record {} is missing or was modified", position.records_before + 1))
}

fn decode<M: Message + Default>(record: &[u8]) -> Result<M, Error> {
    M::decode(record).map_err(|error| Error::Damaged(format!("the list of volumes: {error}")))
}
