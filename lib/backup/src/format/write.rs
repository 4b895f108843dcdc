use std::io::{self, Write};

use prost::Message as _;
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::backup_volume_end::State;
use trellis_proto::api::{BackupHead, BackupVolume, BackupVolumeEnd};
use trellis_proto::pki::{self, Key};
use trellis_proto::recovery::Manifest;

use super::checksum::Checksum;
use super::pieces::Catalog;
use super::{
    Cipher, Contents, Cost, Error, HEADER_BYTES, MAGIC, MAGIC_WITH_CRC, PLAINTEXT_BYTES, Position, VERSION_WITH_PASSES,
    VERSION_WITH_VOLUMES, VERSION_WITHOUT_VOLUMES,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    BeforeHead,
    InSnapshot,
    InVolume,
    BetweenVolumes,
    Ended,
}

/// The piece of a volume that is being written.
struct Piece {
    id: BackupVolume,
    position: Position,
    bytes: u64,
}

/// Encrypts the stream of `Backups.Create` into a file, which is valid only after [`Writer::finish`].
pub struct Writer<W> {
    out: W,
    cipher: Cipher,
    /// From the head on, which decides the file's version.
    checksum: Option<Checksum>,
    position: Position,
    stage: Stage,
    manifest: Option<Manifest>,
    piece: Option<Piece>,
    catalog: Catalog,
}

impl<W: Write> Writer<W> {
    /// Derives the key, which keeps a core busy for a while. Do that before the stream starts and Pods are frozen.
    pub fn new(out: W, passphrase: &[u8], cost: Cost, with_volumes: bool) -> Result<Self, Error> {
        let mut header = [0; HEADER_BYTES];
        header[..7].copy_from_slice(MAGIC);
        header[7] = if with_volumes { VERSION_WITH_VOLUMES } else { VERSION_WITHOUT_VOLUMES };
        header[8..12].copy_from_slice(&cost.memory_kib.to_le_bytes());
        header[12..16].copy_from_slice(&cost.passes.to_le_bytes());
        header[16..].copy_from_slice(Key::generate().as_bytes());
        Ok(Self {
            out,
            cipher: Cipher::new(header, passphrase)?,
            checksum: None,
            position: Position::FIRST,
            stage: Stage::BeforeHead,
            manifest: None,
            piece: None,
            catalog: Catalog::default(),
        })
    }

    /// Writes the next part of the stream.
    pub fn append(&mut self, part: Part) -> Result<(), Error> {
        if self.stage == Stage::InSnapshot && matches!(part, Part::Volume(_) | Part::End(_)) {
            self.record(&[])?;
            self.stage = Stage::BetweenVolumes;
        }
        match (self.stage, part) {
            (Stage::BeforeHead, Part::Head(head)) => self.begin(&head)?,
            (Stage::InSnapshot, Part::Snapshot(data)) => self.data(&data)?,
            (Stage::BetweenVolumes, Part::Volume(id)) if !id.name.is_empty() => self.begin_piece(id)?,
            (Stage::InVolume, Part::VolumeData(data)) => {
                self.data(&data)?;
                self.piece.as_mut().ok_or(Error::Incomplete)?.bytes += data.len() as u64;
            }
            (Stage::InVolume, Part::VolumeEnd(end)) => self.end_piece(end)?,
            (Stage::BetweenVolumes, Part::End(_)) => {
                self.record(&[])?;
                self.stage = Stage::Ended;
            }
            _ => return Err(Error::Incomplete),
        }
        Ok(())
    }

    /// Writes the checksum. Fails unless the stream has reached its end marker.
    pub fn finish(mut self) -> Result<Contents, Error> {
        let (Stage::Ended, Some(manifest), Some(checksum)) = (self.stage, self.manifest, self.checksum) else {
            return Err(Error::Incomplete);
        };
        let volumes = self.catalog.finish().ok_or(Error::Incomplete)?;
        self.out.write_all(&checksum.finish()?)?;
        self.out.flush()?;
        Ok(Contents { manifest, volumes: Some(volumes) })
    }

    fn begin(&mut self, head: &BackupHead) -> Result<(), Error> {
        let manifest = serde_json::from_slice(&head.manifest);
        self.manifest = Some(manifest.map_err(|error| Error::Damaged(format!("manifest: {error}")))?);
        if head.passes {
            // The key depends on neither.
            self.cipher.header[..7].copy_from_slice(MAGIC_WITH_CRC);
            self.cipher.header[7] = VERSION_WITH_PASSES;
        }
        let header = self.cipher.header;
        self.checksum = Some(Checksum::start(&header)?);
        self.put(&header)?;
        self.record(&head.manifest)?;
        self.stage = Stage::InSnapshot;
        Ok(())
    }

    fn begin_piece(&mut self, id: BackupVolume) -> Result<(), Error> {
        self.record(&id.encode_to_vec())?;
        self.piece = Some(Piece { id, position: self.position, bytes: 0 });
        self.stage = Stage::InVolume;
        Ok(())
    }

    fn end_piece(&mut self, end: BackupVolumeEnd) -> Result<(), Error> {
        let Piece { id, position, bytes } = self.piece.take().ok_or(Error::Incomplete)?;
        if end.state() == State::Continued && self.cipher.header[7] != VERSION_WITH_PASSES {
            return Err(Error::Incomplete);
        }
        self.record(&[])?;
        self.record(&end.encode_to_vec())?;
        self.catalog.add(id, end, bytes, position);
        self.stage = Stage::BetweenVolumes;
        Ok(())
    }

    fn data(&mut self, data: &[u8]) -> Result<(), Error> {
        data.chunks(PLAINTEXT_BYTES).try_for_each(|chunk| self.record(chunk))
    }

    fn record(&mut self, plaintext: &[u8]) -> Result<(), Error> {
        if plaintext.len() > PLAINTEXT_BYTES {
            return Err(io::Error::other(format!("a record exceeds the limit of {PLAINTEXT_BYTES} bytes")).into());
        }
        let sealed = pki::seal(&self.cipher.key, &self.cipher.context(self.position), plaintext);
        self.position.advance(sealed.len());
        let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
        self.put(&length.to_le_bytes())?;
        self.put(&sealed)
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.checksum.as_mut().ok_or(Error::Incomplete)?.update(bytes)?;
        Ok(self.out.write_all(bytes)?)
    }
}
