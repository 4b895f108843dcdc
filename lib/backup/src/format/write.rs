use std::io::{self, Write};

use prost::Message as _;
use trellis_proto::api::backup_part::Part;
use trellis_proto::api::{BackupVolume, BackupVolumeEnd};
use trellis_proto::pki::{self, Key};
use trellis_proto::recovery::Manifest;

use super::checksum::Checksum;
use super::{
    Cipher, Contents, Cost, Error, HEADER_BYTES, MAGIC, PLAINTEXT_BYTES, Position, VERSION_WITH_VOLUMES,
    VERSION_WITHOUT_VOLUMES, Volume,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    BeforeHead,
    InSnapshot,
    InVolume,
    BetweenVolumes,
    Ended,
}

/// Encrypts the stream of `Backups.Create` into a file, which is valid only after [`Writer::finish`].
pub struct Writer<W> {
    out: W,
    cipher: Cipher,
    checksum: Checksum,
    position: Position,
    stage: Stage,
    manifest: Option<Manifest>,
    volumes: Option<Vec<Volume>>,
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
        let mut writer = Self {
            out,
            cipher: Cipher::new(header, passphrase)?,
            checksum: Checksum::start()?,
            position: Position::FIRST,
            stage: Stage::BeforeHead,
            manifest: None,
            volumes: None,
        };
        writer.put(header.to_vec())?;
        Ok(writer)
    }

    /// Writes the next part of the stream.
    pub fn append(&mut self, part: Part) -> Result<(), Error> {
        if self.stage == Stage::InSnapshot && matches!(part, Part::Volume(_) | Part::End(_)) {
            self.record(&[])?;
            self.volumes = Some(Vec::new());
            self.stage = Stage::BetweenVolumes;
        }
        match (self.stage, part) {
            (Stage::BeforeHead, Part::Head(head)) => {
                let manifest = serde_json::from_slice(&head.manifest);
                self.manifest = Some(manifest.map_err(|error| Error::Damaged(format!("manifest: {error}")))?);
                self.record(&head.manifest)?;
                self.stage = Stage::InSnapshot;
            }
            (Stage::InSnapshot, Part::Snapshot(data)) => self.data(&data)?,
            (Stage::BetweenVolumes, Part::Volume(id)) if !id.name.is_empty() => self.begin_volume(id)?,
            (Stage::InVolume, Part::VolumeData(data)) => {
                self.data(&data)?;
                self.current_volume()?.bytes += data.len() as u64;
            }
            (Stage::InVolume, Part::VolumeEnd(end)) => {
                self.record(&[])?;
                self.record(&end.encode_to_vec())?;
                self.current_volume()?.end = end;
                self.stage = Stage::BetweenVolumes;
            }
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
        let (Stage::Ended, Some(manifest)) = (self.stage, self.manifest) else { return Err(Error::Incomplete) };
        self.out.write_all(self.checksum.finish()?.as_ref())?;
        self.out.flush()?;
        Ok(Contents { manifest, volumes: self.volumes })
    }

    fn begin_volume(&mut self, id: BackupVolume) -> io::Result<()> {
        self.record(&id.encode_to_vec())?;
        let volume = Volume { id, end: BackupVolumeEnd::default(), bytes: 0, data: self.position };
        self.volumes.get_or_insert_default().push(volume);
        self.stage = Stage::InVolume;
        Ok(())
    }

    fn current_volume(&mut self) -> Result<&mut Volume, Error> {
        self.volumes.as_mut().and_then(|volumes| volumes.last_mut()).ok_or(Error::Incomplete)
    }

    fn data(&mut self, data: &[u8]) -> io::Result<()> {
        data.chunks(PLAINTEXT_BYTES).try_for_each(|chunk| self.record(chunk))
    }

    fn record(&mut self, plaintext: &[u8]) -> io::Result<()> {
        if plaintext.len() > PLAINTEXT_BYTES {
            return Err(io::Error::other(format!("a record exceeds the limit of {PLAINTEXT_BYTES} bytes")));
        }
        let sealed = pki::seal(&self.cipher.key, &self.cipher.context(self.position), plaintext);
        self.position.advance(sealed.len());
        let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
        self.put(length.to_le_bytes().to_vec())?;
        self.put(sealed)
    }

    fn put(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.out.write_all(&bytes)?;
        self.checksum.update(bytes)
    }
}
