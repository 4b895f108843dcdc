//! SPDY/3.1 frames, as far as a server of Kubernetes streams needs them. No I/O.
//!
//! ```text
//! control frame:  1 | version (15 bits) | type (16) | flags (8) | length (24) | payload
//! data frame:     0 | stream ID (31 bits)           | flags (8) | length (24) | data
//! ```
//!
//! Kubernetes clients do not implement SPDY's flow control, so settings and window updates are ignored.

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::{Decompress, FlushDecompress};

/// The preset zlib dictionary that the SPDY/3 specification defines for header blocks, and its Adler-32 checksum.
pub(crate) const DICTIONARY: &[u8] = include_bytes!("dictionary.bin");
const DICTIONARY_ID: [u8; 4] = 0xe3c6_a7c2_u32.to_be_bytes();

/// Limit of a control frame's payload, and of a header block after decompression.
pub const MAX_CONTROL_BYTES: usize = 16 * 1024;
/// Data is passed on in pieces of at most this size, whatever the size of its frame.
pub const MAX_DATA_BYTES: usize = 32 * 1024;

const CONTROL_VERSION_3: u32 = 0x8003_0000;
const STREAM_ID_MASK: u32 = 0x7fff_ffff;
const FLAG_FIN: u8 = 1;
const SYN_STREAM: u16 = 1;
const SYN_REPLY: u16 = 2;
const RST_STREAM: u16 = 3;
const PING: u16 = 6;
const HEADERS: u16 = 8;
const STATUS_REFUSED_STREAM: u32 = 3;

/// What a client sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// A new stream. Header names are in lower case.
    Open { stream: u32, headers: Vec<(String, String)>, fin: bool },
    /// Part of a stream's data; `fin` ends the client's direction.
    Data { stream: u32, data: Bytes, fin: bool },
    /// The client abandons a stream.
    Reset { stream: u32 },
    /// A ping, or the answer to one.
    Ping { id: u32 },
}

/// A violation of the protocol. It ends the connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("SPDY version {0} is not supported")]
    Version(u32),
    #[error("a SPDY control frame or header block is larger than {MAX_CONTROL_BYTES} bytes, which is the limit")]
    TooLarge,
    #[error("a SPDY control frame is truncated")]
    Truncated,
    #[error("a SPDY header block cannot be decompressed")]
    Compression,
}

/// Splits a client's bytes into frames. Between calls it holds at most one incomplete control frame.
#[derive(Default)]
pub struct Decoder {
    buffer: BytesMut,
    data: Option<DataFrame>,
    /// All header blocks of a connection are one zlib stream.
    inflater: Option<Decompress>,
}

/// A data frame whose payload is being read.
struct DataFrame {
    stream: u32,
    left: usize,
    fin: bool,
}

impl Decoder {
    /// Adds bytes from the connection. Call [`Decoder::frame`] until it returns `None` before adding more.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// The next frame, or `None` if more bytes are needed.
    pub fn frame(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            if self.data.is_some() {
                return Ok(self.piece_of_data());
            }
            let Some(mut header) = self.buffer.get(..8) else { return Ok(None) };
            let (first, fin, length) = (header.get_u32(), header.get_u8() & FLAG_FIN != 0, header.get_uint(3) as usize);
            if first <= STREAM_ID_MASK {
                self.buffer.advance(8);
                self.data = Some(DataFrame { stream: first, left: length, fin });
                continue;
            }
            if first & 0xffff_0000 != CONTROL_VERSION_3 {
                return Err(FrameError::Version((first & STREAM_ID_MASK) >> 16));
            }
            if length > MAX_CONTROL_BYTES {
                return Err(FrameError::TooLarge);
            }
            if self.buffer.len() < 8 + length {
                return Ok(None);
            }
            let frame = self.buffer.split_to(8 + length);
            if let Some(frame) = self.control(first as u16, fin, &frame[8..])? {
                return Ok(Some(frame));
            }
        }
    }

    fn piece_of_data(&mut self) -> Option<Frame> {
        let frame = self.data.as_mut()?;
        let length = frame.left.min(self.buffer.len()).min(MAX_DATA_BYTES);
        if length == 0 && frame.left > 0 {
            return None;
        }
        frame.left -= length;
        // Copied, so that a queued piece does not keep the whole buffer allocated.
        let data = Bytes::copy_from_slice(&self.buffer[..length]);
        self.buffer.advance(length);
        let piece = Frame::Data { stream: frame.stream, data, fin: frame.fin && frame.left == 0 };
        self.data.take_if(|frame| frame.left == 0);
        Some(piece)
    }

    fn control(&mut self, type_: u16, fin: bool, mut payload: &[u8]) -> Result<Option<Frame>, FrameError> {
        Ok(match type_ {
            SYN_STREAM => {
                let stream = number(&mut payload)? & STREAM_ID_MASK;
                // The associated stream, the priority and the credential slot are not used.
                let block = payload.get(6..).ok_or(FrameError::Truncated)?;
                Some(Frame::Open { stream, headers: self.headers(block)?, fin })
            }
            SYN_REPLY | HEADERS => {
                let stream = number(&mut payload)? & STREAM_ID_MASK;
                // Later blocks may refer to this one.
                self.headers(payload)?;
                fin.then(|| Frame::Data { stream, data: Bytes::new(), fin })
            }
            RST_STREAM => Some(Frame::Reset { stream: number(&mut payload)? & STREAM_ID_MASK }),
            PING => Some(Frame::Ping { id: number(&mut payload)? }),
            _ => None,
        })
    }

    fn headers(&mut self, compressed: &[u8]) -> Result<Vec<(String, String)>, FrameError> {
        let block = self.inflate(compressed)?;
        let mut rest = &block[..];
        let count = number(&mut rest)?;
        (0..count).map(|_| Ok((text(&mut rest)?.to_ascii_lowercase(), text(&mut rest)?))).collect()
    }

    fn inflate(&mut self, mut compressed: &[u8]) -> Result<Vec<u8>, FrameError> {
        let inflater = match &mut self.inflater {
            Some(inflater) => inflater,
            None => {
                // Two bytes of zlib header, and the checksum of the dictionary.
                let rest = compressed.get(2..).and_then(|rest| rest.strip_prefix(&DICTIONARY_ID));
                compressed = rest.ok_or(FrameError::Compression)?;
                let mut inflater = Decompress::new(false);
                inflater.set_dictionary(DICTIONARY).map_err(|_| FrameError::Compression)?;
                self.inflater.insert(inflater)
            }
        };
        let mut block = Vec::with_capacity(MAX_CONTROL_BYTES + 1);
        inflater.decompress_vec(compressed, &mut block, FlushDecompress::Sync).map_err(|_| FrameError::Compression)?;
        if block.len() > MAX_CONTROL_BYTES { Err(FrameError::TooLarge) } else { Ok(block) }
    }
}

fn number(bytes: &mut &[u8]) -> Result<u32, FrameError> {
    bytes.try_get_u32().map_err(|_| FrameError::Truncated)
}

fn text(bytes: &mut &[u8]) -> Result<String, FrameError> {
    let length = number(bytes)? as usize;
    let (text, rest) = bytes.split_at_checked(length).ok_or(FrameError::Truncated)?;
    *bytes = rest;
    Ok(String::from_utf8_lossy(text).into_owned())
}

/// Writes the frames that accept streams. They must be sent in the order in which they are written.
#[derive(Default)]
pub(crate) struct Replies {
    started: bool,
}

impl Replies {
    /// A SYN_REPLY without headers. Its four bytes go in a stored block, so no compressor is needed.
    pub fn accept(&mut self, stream: u32) -> Bytes {
        const ZLIB_HEADER: [u8; 2] = [0x78, 0xbb];
        const NO_HEADERS: [u8; 9] = [0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0];
        const SYNC_FLUSH: [u8; 5] = [0, 0, 0, 0xff, 0xff];
        let mut payload = stream.to_be_bytes().to_vec();
        if !std::mem::replace(&mut self.started, true) {
            payload.extend(ZLIB_HEADER.iter().chain(&DICTIONARY_ID));
        }
        payload.extend(NO_HEADERS.iter().chain(&SYNC_FLUSH));
        control(SYN_REPLY, &payload)
    }
}

/// A data frame. `data` must be shorter than 16 MiB.
pub fn data(stream: u32, data: &[u8], fin: bool) -> Bytes {
    encode(stream, if fin { FLAG_FIN } else { 0 }, data)
}

/// Refuses a stream.
pub fn refuse(stream: u32) -> Bytes {
    control(RST_STREAM, &[stream.to_be_bytes(), STATUS_REFUSED_STREAM.to_be_bytes()].concat())
}

/// A ping, or the answer to one. A client's IDs are odd, and a server's even.
pub fn ping(id: u32) -> Bytes {
    control(PING, &id.to_be_bytes())
}

pub(super) fn control(type_: u16, payload: &[u8]) -> Bytes {
    encode(CONTROL_VERSION_3 | u32::from(type_), 0, payload)
}

fn encode(first: u32, flags: u8, payload: &[u8]) -> Bytes {
    let second = (u32::from(flags) << 24) | payload.len() as u32;
    [&first.to_be_bytes(), &second.to_be_bytes(), payload].concat().into()
}
