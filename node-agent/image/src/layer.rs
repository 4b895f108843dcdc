//! From a compressed layer blob to a folder: decompress, hash, bound, untar.

use std::{
    fs::{self, File},
    io::{self, BufReader, Read, Write},
    path::{Path, PathBuf},
};

use ring::digest::{Context, SHA256};
use sha2::{Digest, Sha256};

use crate::{
    ImageError, pipe,
    unpack::{self, Limits, UnpackError},
};

/// Inflating in small steps is slow.
const BUFFER_BYTES: usize = 256 << 10;
/// 512 MiB, as in containerd. Only a layer that was compressed with such a window needs that much memory.
const ZSTD_WINDOW_LOG_MAX: u32 = 29;

/// What a finished layer amounts to.
#[derive(Debug)]
pub(crate) struct Unpacked {
    /// SHA-256 of the uncompressed tar: the layer's diff id.
    pub diff_id: String,
    /// SHA-256 of the bytes as they came.
    pub blob_digest: String,
    /// Uncompressed.
    pub bytes: u64,
    /// Folders that it leaves out, though it has entries in them.
    pub implied: Vec<String>,
}

/// Reads a layer in whichever compression its first bytes show (gzip, zstd or none) into the new
/// folder `into`. On error the folder is removed again.
///
/// Cost: one pass; memory is constant.
pub(crate) fn unpack_into(blob: impl Read, into: &Path, limits: &Limits) -> Result<Unpacked, UnpackError> {
    fs::create_dir_all(into).map_err(|e| UnpackError::disk(".", e))?;
    let result = run(blob, into, limits);
    if result.is_err() {
        // The error that stopped us says more than one from cleaning up; what stays behind is
        // swept at the next start.
        drop(trellis_sandbox::remove_tree(into));
    }
    result
}

fn run(blob: impl Read, into: &Path, limits: &Limits) -> Result<Unpacked, UnpackError> {
    let root = File::open(into).map_err(|e| UnpackError::disk(".", e))?;
    let mut compressed = Hashing { inner: blob, hash: LayerHash::new() };
    let (compression, decoder) = decompress(&mut compressed).map_err(UnpackError::Stream)?;
    let hash = (compression != Compression::None).then(LayerHash::new);
    let mut reader = Bounded { inner: decoder, hash, out: 0, limits };
    // Inflating and hashing take about as long as creating the files.
    let unpacked = pipe::overlap(&mut reader, |tar| unpack::unpack(tar, &root.into(), limits));
    let implied = unpacked.map_err(|e| reader.explain(e))??;
    // Padding behind the archive's end belongs to the diff id.
    io::copy(&mut reader, &mut io::sink()).map_err(|e| reader.explain(e))?;
    let (diff_id, bytes) = (reader.hash.take().map(LayerHash::digest), reader.out);
    drop(reader);
    io::copy(&mut compressed, &mut io::sink()).map_err(UnpackError::Stream)?;
    let blob_digest = compressed.hash.digest();
    Ok(Unpacked { diff_id: diff_id.unwrap_or_else(|| blob_digest.clone()), blob_digest, bytes, implied })
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Compression {
    None,
    Gzip,
    Zstd,
}

/// Detects the compression from the first bytes.
pub(crate) fn decompress<'a>(mut source: impl Read + 'a) -> io::Result<(Compression, Box<dyn Read + 'a>)> {
    let mut head = Vec::new();
    source.by_ref().take(4).read_to_end(&mut head)?;
    let compression = match head[..] {
        [0x1f, 0x8b, 0x08, _] => Compression::Gzip,
        // A data frame, or a skippable one.
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => Compression::Zstd,
        _ => Compression::None,
    };
    let source = BufReader::with_capacity(BUFFER_BYTES, io::Cursor::new(head).chain(source));
    let reader: Box<dyn Read> = match compression {
        Compression::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(source)),
        Compression::Zstd => {
            let mut decoder = zstd::stream::read::Decoder::with_buffer(source)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
        Compression::None => Box::new(source),
    };
    Ok((compression, reader))
}

pub(crate) fn digest(hash: Sha256) -> String {
    format_digest(&hash.finalize())
}

fn format_digest(hash: &[u8]) -> String {
    use std::fmt::Write as _;
    hash.iter().fold("sha256:".to_owned(), |mut s, b| {
        // Writing to a String cannot fail.
        let _ = write!(s, "{b:02x}");
        s
    })
}

/// SHA-256 of a layer. On a processor without SHA instructions, ring uses vector instructions and `sha2` does not.
pub(crate) struct LayerHash {
    context: Context,
    pub bytes: u64,
}

impl LayerHash {
    pub fn new() -> Self {
        Self { context: Context::new(&SHA256), bytes: 0 }
    }

    pub fn digest(self) -> String {
        format_digest(self.context.finish().as_ref())
    }
}

impl Write for LayerHash {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.context.update(data);
        self.bytes += data.len() as u64;
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Hashing<R> {
    inner: R,
    hash: LayerHash,
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.hash.write_all(&buf[..n])?;
        Ok(n)
    }
}

/// Stops a layer that grows past its limit. The bound is on what comes out; reading stops there,
/// so a bomb costs at most the limit.
struct Bounded<'a, R> {
    inner: R,
    /// `None` for an uncompressed layer, such as one from another node: its blob has the same hash.
    hash: Option<LayerHash>,
    out: u64,
    limits: &'a Limits,
}

impl<R> Bounded<'_, R> {
    fn explain(&self, error: io::Error) -> UnpackError {
        if self.out > self.limits.layer_bytes {
            UnpackError::TooLarge { limit_bytes: self.limits.layer_bytes }
        } else {
            UnpackError::Stream(error)
        }
    }
}

impl<R: Read> Read for Bounded<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        if let Some(hash) = &mut self.hash {
            hash.write_all(&buf[..n])?;
        }
        self.out += n as u64;
        if self.out > self.limits.layer_bytes {
            return Err(io::Error::other(UnpackError::TooLarge { limit_bytes: self.limits.layer_bytes }));
        }
        Ok(n)
    }
}

/// The folder of a layer in the store.
pub(crate) fn folder(layers: &Path, diff_id: &str) -> Result<PathBuf, ImageError> {
    let hex = diff_id.strip_prefix("sha256:").filter(|h| h.len() == 64 && h.bytes().all(|b| b.is_ascii_hexdigit()));
    match hex {
        Some(hex) => Ok(layers.join(hex.to_ascii_lowercase())),
        None => Err(ImageError::Malformed {
            name: diff_id.to_owned(),
            reason: "not a sha256 digest, the only kind supported".to_owned(),
        }),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn both_digests_cover_the_padding_with_and_without_compression() {
        let tar = vec![0; 3 << 20];
        let sha256 = |bytes: &[u8]| digest(Sha256::new_with_prefix(bytes));
        for blob in [tar.clone(), zstd::encode_all(&tar[..], 1).unwrap()] {
            let directory = tempfile::tempdir().unwrap();
            let unpacked = unpack_into(&blob[..], directory.path(), &Limits::default()).unwrap();
            assert_eq!((unpacked.diff_id, unpacked.blob_digest), (sha256(&tar), sha256(&blob)));
        }
    }

    #[test]
    fn a_zstd_window_may_have_512_mib() {
        for (window_log, is_accepted) in [(29_u8, true), (30, false)] {
            // A frame without a content size, and its only block: one raw byte.
            let frame = [0x28, 0xb5, 0x2f, 0xfd, 0, (window_log - 10) << 3, 0x09, 0, 0, b'x'];
            let (_, mut reader) = decompress(&frame[..]).unwrap();
            assert_eq!(reader.read_to_end(&mut Vec::new()).is_ok(), is_accepted, "{window_log}");
        }
    }
}
