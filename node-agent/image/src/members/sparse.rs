//! The four formats in which GNU tar describes a file with holes.

use std::io::Read;

use super::{
    BLOCK_BYTES, Block, Format, Members, UnpackError, block, invalid,
    pax::{self, Pax},
    truncated,
};

/// An offset and a length, of 12 bytes each.
const GNU_EXTENT_BYTES: usize = 24;

#[derive(Debug)]
pub(crate) struct SparseMap {
    /// Including the holes.
    pub file_bytes: u64,
    /// Offset and length of each stretch of data: in order, disjoint, and within the file.
    pub extents: Vec<(u64, u64)>,
}

impl SparseMap {
    /// `numbers` are offsets and lengths in turn.
    fn new(file_bytes: Option<i64>, numbers: &[Option<i64>]) -> Option<Self> {
        let unsigned = |number: Option<i64>| u64::try_from(number?).ok();
        let mut map = Self { file_bytes: unsigned(file_bytes)?, extents: Vec::new() };
        let mut end = 0;
        for pair in numbers.chunks(2) {
            let (offset, length) = (unsigned(pair[0])?, unsigned(*pair.get(1)?)?);
            if offset < end || offset + length > map.file_bytes {
                return None;
            }
            end = offset + length;
            map.extents.push((offset, length));
        }
        Some(map)
    }

    pub(super) fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|(_, length)| length).sum()
    }
}

/// What PAX records say about a sparse file.
pub(super) struct PaxSparse {
    pub name: Option<Vec<u8>>,
    file_bytes: Option<i64>,
    /// `None` in format 1.0, where the content begins with the map.
    numbers: Option<Vec<Option<i64>>>,
}

impl PaxSparse {
    /// An entry with an unknown version of the format is an ordinary file.
    pub fn find(pax: &Pax, entry_bytes: Option<i64>) -> Option<Self> {
        let map = pax.get(pax::SPARSE_MAP);
        let listed = || map.into_iter().flat_map(|map| map.split(|byte| *byte == b',')).map(pax::decimal).collect();
        let numbers = match (pax.get("GNU.sparse.major"), pax.get("GNU.sparse.minor")) {
            (Some(b"1"), Some(b"0")) => None,
            (Some(b"0"), Some(b"0" | b"1")) => Some(listed()),
            (None, None) if map.is_some() => Some(listed()),
            _ => return None,
        };
        let size = pax.get("GNU.sparse.size").or_else(|| pax.get("GNU.sparse.realsize"));
        let name = pax.get("GNU.sparse.name").map(<[u8]>::to_vec);
        Some(Self { name, file_bytes: size.map_or(entry_bytes, pax::decimal), numbers })
    }
}

impl<R: Read> Members<R> {
    /// The header has the first four extents, and further blocks before the content have the others.
    pub(super) fn gnu_sparse_map(&mut self, path: &[u8], header: &Block) -> Result<SparseMap, UnpackError> {
        let mut numbers = Vec::new();
        // The byte after the extents says whether another block follows.
        let mut read_extents = |area: &[u8]| {
            let used = area.chunks_exact(GNU_EXTENT_BYTES).take_while(|extent| extent[0] != 0);
            numbers.extend(used.flat_map(|extent| extent.chunks(GNU_EXTENT_BYTES / 2)).map(block::number));
            area[area.len() - 1] != 0
        };
        if header.format() != Format::Gnu {
            return Err(invalid(path, "sparse map"));
        }
        let start = self.position;
        let mut continued = read_extents(&header.0[386..=482]);
        while continued {
            self.check_extension_size(path, self.position - start + BLOCK_BYTES)?;
            let block = self.block().and_then(|block| block.ok_or_else(truncated)).map_err(UnpackError::Stream)?;
            continued = read_extents(&block.0[..=504]);
        }
        SparseMap::new(block::number(&header.0[483..495]), &numbers).ok_or_else(|| invalid(path, "sparse map"))
    }

    pub(super) fn pax_sparse_map(&mut self, path: &[u8], sparse: PaxSparse) -> Result<SparseMap, UnpackError> {
        let numbers = match sparse.numbers {
            Some(numbers) => numbers,
            None => self.leading_map(path)?,
        };
        SparseMap::new(sparse.file_bytes, &numbers).ok_or_else(|| invalid(path, "sparse map"))
    }

    /// Decimal lines, padded to whole blocks: the number of extents, then the offset and length of each.
    fn leading_map(&mut self, path: &[u8]) -> Result<Vec<Option<i64>>, UnpackError> {
        let (mut numbers, mut line) = (Vec::new(), Vec::new());
        let start = self.position;
        loop {
            self.check_extension_size(path, self.position - start + BLOCK_BYTES)?;
            if self.left < BLOCK_BYTES {
                return Err(invalid(path, "sparse map"));
            }
            let mut block = [0; BLOCK_BYTES as usize];
            self.read_exact(&mut block).map_err(UnpackError::Stream)?;
            for byte in block {
                if byte != b'\n' {
                    line.push(byte);
                    continue;
                }
                numbers.push(pax::decimal(&std::mem::take(&mut line)));
                if numbers.len() % 2 == 1 && numbers[0] == i64::try_from(numbers.len() / 2).ok() {
                    return Ok(numbers.split_off(1));
                }
            }
        }
    }
}
