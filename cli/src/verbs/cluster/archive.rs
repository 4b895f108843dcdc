//! The backup file.
//!
//! ```text
//! file   = header record* SHA-256(header record*)
//! header = "TRLBACK" version:u8 memory_kib:u32le passes:u32le salt[32]
//! record = length:u32le XChaCha20-Poly1305 envelope
//! ```
//! Argon2id derives the key from the passphrase. The first record is the manifest, the last is empty, and those between
//! are the store's snapshot. Each is authenticated with the header and its position, so none can be moved or left out.
//! The checksum needs no passphrase, and tells a damaged file from a wrong passphrase.

use std::io::{self, Read, Seek, Write};

use argon2::{Algorithm, Argon2, Params, Version};
use sha2::{Digest as _, Sha256};
use trellis_proto::pki::{self, Key, PkiError};
use trellis_proto::recovery::{self, Manifest};
use zeroize::Zeroizing;

const MAGIC: &[u8; 7] = b"TRLBACK";
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 48;
const CHECKSUM_BYTES: usize = 32;
const PLAINTEXT_BYTES: usize = 256 * 1024;
const MAX_RECORD_BYTES: usize = PLAINTEXT_BYTES + 1024;

/// What deriving the key costs.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    pub memory_kib: u32,
    pub passes: u32,
}

impl Cost {
    pub const DEFAULT: Self = Self { memory_kib: 64 * 1024, passes: 3 };
    /// The most that a file may ask of its reader.
    const MAX: Self = Self { memory_kib: 1024 * 1024, passes: 16 };
}

/// Why a backup cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("not a Trellis backup")]
    NotABackup,
    #[error("the backup has format {0}, and this release reads format {VERSION}; install a newer release")]
    Format(u32),
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    #[error("wrong passphrase")]
    WrongPassphrase,
}

/// Encrypts or decrypts the records in order.
struct Cipher {
    header: [u8; HEADER_BYTES],
    key: Key,
    records: u64,
}

impl Cipher {
    fn new(header: [u8; HEADER_BYTES], passphrase: &[u8]) -> Result<Self, Error> {
        let word = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        let (memory_kib, passes) = (word(8), word(12));
        if memory_kib > Cost::MAX.memory_kib || passes > Cost::MAX.passes {
            return Err(Error::Damaged(format!("its key needs {memory_kib} KiB and {passes} passes to derive")));
        }
        let failed = |error: argon2::Error| Error::Io(io::Error::other(format!("cannot derive the key: {error}")));
        let params = Params::new(memory_kib, passes, 1, None).map_err(failed)?;
        let mut key = Zeroizing::new([0; 32]);
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        argon2.hash_password_into(passphrase, &header[16..], &mut key[..]).map_err(failed)?;
        Ok(Self { header, key: Key::from_bytes(&key[..]).map_err(io::Error::other)?, records: 0 })
    }

    fn next_context(&mut self) -> Vec<u8> {
        self.records += 1;
        [&self.header[..], &self.records.to_le_bytes()].concat()
    }
}

/// Writes a backup. The file is valid only after [`Writer::finish`].
pub struct Writer<W> {
    out: W,
    cipher: Cipher,
    checksum: Sha256,
}

impl<W: Write> Writer<W> {
    /// `manifest` is JSON, as the server sent it.
    pub fn new(out: W, passphrase: &[u8], cost: Cost, manifest: &[u8]) -> Result<Self, Error> {
        let mut header = [0; HEADER_BYTES];
        header[..7].copy_from_slice(MAGIC);
        header[7] = VERSION;
        header[8..12].copy_from_slice(&cost.memory_kib.to_le_bytes());
        header[12..16].copy_from_slice(&cost.passes.to_le_bytes());
        header[16..].copy_from_slice(Key::generate().as_bytes());
        let mut writer = Self { out, cipher: Cipher::new(header, passphrase)?, checksum: Sha256::new() };
        writer.put(&header)?;
        writer.record(manifest)?;
        Ok(writer)
    }

    /// Appends to the snapshot.
    pub fn write(&mut self, data: &[u8]) -> io::Result<()> {
        data.chunks(PLAINTEXT_BYTES).try_for_each(|chunk| self.record(chunk))
    }

    pub fn finish(mut self) -> io::Result<W> {
        self.record(&[])?;
        self.out.write_all(&self.checksum.finalize())?;
        Ok(self.out)
    }

    fn record(&mut self, plaintext: &[u8]) -> io::Result<()> {
        let context = self.cipher.next_context();
        let sealed = pki::seal(&self.cipher.key, &context, plaintext);
        self.put(&u32::try_from(sealed.len()).map_err(io::Error::other)?.to_le_bytes())?;
        self.put(&sealed)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.out.write_all(bytes)
    }
}

/// A backup whose checksum is correct.
pub struct Intact<R> {
    input: R,
    header: [u8; HEADER_BYTES],
}

impl<R: Read + Seek> Intact<R> {
    /// Reads the whole file.
    pub fn check(mut input: R) -> Result<Self, Error> {
        let length = input.seek(io::SeekFrom::End(0))?;
        input.rewind()?;
        let mut start = Vec::new();
        input.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut start)?;
        if !start.starts_with(MAGIC) {
            return Err(Error::NotABackup);
        }
        let covered = length.checked_sub(CHECKSUM_BYTES as u64).filter(|covered| *covered >= HEADER_BYTES as u64);
        let (Ok(header), Some(covered)) = (<[u8; HEADER_BYTES]>::try_from(start), covered) else {
            return Err(Error::Damaged("the file is truncated".into()));
        };
        input.rewind()?;
        let (mut checksum, mut stored) = (Sha256::new(), [0; CHECKSUM_BYTES]);
        io::copy(&mut input.by_ref().take(covered), &mut checksum)?;
        input.read_exact(&mut stored)?;
        if checksum.finalize()[..] != stored {
            return Err(Error::Damaged("its checksum does not match, so the file is truncated or corrupt".into()));
        }
        if header[7] != VERSION {
            return Err(Error::Format(header[7].into()));
        }
        Ok(Self { input, header })
    }

    /// Decrypts the manifest, and authenticates all records.
    pub fn unlock(self, passphrase: &[u8]) -> Result<(Manifest, Reader<R>), Error> {
        let mut reader = Reader { input: self.input, cipher: Cipher::new(self.header, passphrase)? };
        let json = reader.manifest()?;
        let manifest: Manifest = serde_json::from_slice(&json).map_err(|e| Error::Damaged(format!("manifest: {e}")))?;
        if manifest.version > recovery::VERSION {
            return Err(Error::Format(manifest.version));
        }
        reader.copy_snapshot(&mut io::sink())?;
        Ok((manifest, reader))
    }
}

/// A backup that was decrypted once without an error.
pub struct Reader<R> {
    input: R,
    cipher: Cipher,
}

impl<R: Read + Seek> Reader<R> {
    /// Writes the store's snapshot to `out`.
    pub fn copy_snapshot(&mut self, out: &mut impl Write) -> Result<(), Error> {
        self.manifest()?;
        loop {
            let data = self.record()?;
            if data.is_empty() {
                return Ok(());
            }
            out.write_all(&data)?;
        }
    }

    fn manifest(&mut self) -> Result<Zeroizing<Vec<u8>>, Error> {
        self.input.seek(io::SeekFrom::Start(HEADER_BYTES as u64))?;
        self.cipher.records = 0;
        self.record()
    }

    fn record(&mut self) -> Result<Zeroizing<Vec<u8>>, Error> {
        let context = self.cipher.next_context();
        let number = self.cipher.records;
        let damaged = || Error::Damaged(format!("record {number} is missing or was modified"));
        let mut read = |into: &mut [u8]| match self.input.read_exact(into) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged()),
            other => Ok(other?),
        };
        let mut length = [0; 4];
        read(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > MAX_RECORD_BYTES {
            return Err(damaged());
        }
        let mut sealed = vec![0; length];
        read(&mut sealed)?;
        pki::open(&self.cipher.key, &context, &sealed).map_err(|error| match error {
            PkiError::WrongKey { .. } if number == 1 => Error::WrongPassphrase,
            _ => damaged(),
        })
    }
}

#[cfg(test)]
pub mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::Cursor;

    use trellis_proto::pki::CertificateAuthority;

    use super::*;

    pub const PASSPHRASE: &[u8] = b"correct horse";

    /// The manifest of a new cluster.
    pub fn manifest() -> Manifest {
        let (ca, kek) = (CertificateAuthority::create("home").unwrap(), Key::generate());
        Manifest {
            version: recovery::VERSION,
            release: env!("CARGO_PKG_VERSION").into(),
            cluster_name: "home".into(),
            unix_seconds: 1_800_000_000,
            revision: 7,
            objects: 3,
            pod_cidrs: vec!["10.244.0.0/16".into()],
            service_cidr: "10.96.0.0/16".into(),
            certificate_lifetime_seconds: 86_400,
            ca_certificate: ca.certificate_pem().into(),
            ca_key_sealed: pki::base64(&ca.seal_key(&kek)),
            key_encryption_key: kek.to_hex().to_string(),
            gossip_key: Key::generate().to_hex().to_string(),
        }
    }

    pub fn backup(manifest: &Manifest, parts: &[&[u8]]) -> Vec<u8> {
        let cheap = Cost { memory_kib: 8, passes: 1 };
        let mut writer = Writer::new(Vec::new(), PASSPHRASE, cheap, &serde_json::to_vec(manifest).unwrap()).unwrap();
        parts.iter().for_each(|part| writer.write(part).unwrap());
        writer.finish().unwrap()
    }

    fn read(file: &[u8], passphrase: &[u8]) -> Result<Vec<u8>, Error> {
        let mut snapshot = Vec::new();
        Intact::check(Cursor::new(file))?.unlock(passphrase)?.1.copy_snapshot(&mut snapshot)?;
        Ok(snapshot)
    }

    #[test]
    fn a_backup_is_encrypted_and_needs_its_passphrase() {
        let (manifest, large) = (manifest(), vec![b'x'; PLAINTEXT_BYTES + 5]);
        let file = backup(&manifest, &[b"hunter2", b"", &large]);
        assert_eq!(read(&file, PASSPHRASE).unwrap(), [b"hunter2", &large[..]].concat());
        assert!(matches!(read(&file, b"wrong horse"), Err(Error::WrongPassphrase)));
        for secret in [b"hunter2", manifest.key_encryption_key.as_bytes()] {
            assert!(!file.windows(secret.len()).any(|window| window == secret));
        }
    }

    #[test]
    fn every_changed_byte_and_every_truncation_is_refused_without_the_passphrase() {
        let file = backup(&manifest(), &[b"one", b"two"]);
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            for bad in [&changed[..], &file[..at]] {
                let refused = Intact::check(Cursor::new(bad)).err();
                assert!(matches!(refused, Some(Error::Damaged(_) | Error::NotABackup)), "byte {at}: {refused:?}");
            }
        }
    }

    #[test]
    fn tampering_is_refused_although_the_checksum_was_recomputed() {
        let file = backup(&manifest(), &[b"one", b"two"]);
        let body = &file[..file.len() - CHECKSUM_BYTES];
        let empty = 4 + pki::seal(&Key::generate(), b"", b"").len();
        let (rest, end) = body.split_at(body.len() - empty);
        let (rest, two) = rest.split_at(rest.len() - empty - 3);
        let (start, one) = rest.split_at(rest.len() - empty - 3);
        let with_checksum = |parts: &[&[u8]]| [parts.concat(), Sha256::digest(parts.concat()).to_vec()].concat();
        assert_eq!(read(&with_checksum(&[start, one, two, end]), PASSPHRASE).unwrap(), b"onetwo");
        let expensive = [&body[..8], &u32::MAX.to_le_bytes(), &body[12..]];
        for parts in [&[start, two, one, end][..], &[start, one, end], &[start, one, two], &expensive] {
            assert!(matches!(read(&with_checksum(parts), PASSPHRASE), Err(Error::Damaged(_))));
        }
        let newer = with_checksum(&[&body[..7], &[VERSION + 1], &body[8..]]);
        assert!(matches!(read(&newer, PASSPHRASE), Err(Error::Format(2))));
    }
}
