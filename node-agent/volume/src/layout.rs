//! The ext4 parameters that decide how much fits into a size-limited volume.
//!
//! mke2fs chooses them by size, and an expansion keeps them. A new file system of the expanded size could have a larger
//! journal, larger blocks or fewer inodes, so an archive carries the layout of its source.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

const SUPERBLOCK_OFFSET: u64 = 1024;
const MAGIC: u32 = 0xef53;
const DESCRIPTOR_BYTES: u64 = 64;
/// From this factor on, mke2fs's defaults have room for whatever the source held.
const AMPLE_GROWTH: u64 = 16;
/// Below this size the default journal is the smallest possible, and mke2fs may refuse an explicit size.
const EXPLICIT_JOURNAL_FROM_BYTES: u64 = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    image_bytes: u64,
    block_bytes: u32,
    inodes: u32,
    inode_bytes: u32,
    journal_mib: u32,
    /// For the group descriptors of later expansions.
    reserved_blocks: u32,
}

impl Layout {
    /// `None` if the image is damaged, which must not keep an import from replacing it.
    pub(super) fn of(image: &Path) -> Option<Self> {
        let file = File::open(image).ok()?;
        let mut superblock = [0_u8; 1024];
        file.read_exact_at(&mut superblock, SUPERBLOCK_OFFSET).ok()?;
        let le16 = |at: usize| u32::from(u16::from_le_bytes([superblock[at], superblock[at + 1]]));
        let le32 = |at: usize| le16(at) | (le16(at + 2) << 16);
        let layout = Self {
            image_bytes: file.metadata().ok()?.len(),
            block_bytes: 1024_u32.checked_shl(le32(0x18))?,
            inodes: le32(0),
            inode_bytes: le16(0x58),
            journal_mib: le32(0x14c) >> 20,
            reserved_blocks: le16(0xce),
        };
        (le16(0x38) == MAGIC).then_some(layout)
    }

    /// Whether an image of this size should have this layout. The values may come from an untrusted archive.
    pub(super) fn suits(&self, bytes: u64) -> bool {
        let half = self.image_bytes / 2;
        (self.image_bytes..self.image_bytes.saturating_mul(AMPLE_GROWTH)).contains(&bytes)
            && [1024, 4096].contains(&self.block_bytes)
            && [128, 256].contains(&self.inode_bytes)
            && (1..=half).contains(&(u64::from(self.inodes) * u64::from(self.inode_bytes)))
            && (1..=half).contains(&(u64::from(self.journal_mib) << 20))
            && self.reserved_blocks <= self.block_bytes / 4
    }

    /// mke2fs's options for a size that the layout [suits](Self::suits). It heeds only one `-E`, so `extended` goes in.
    pub(super) fn options(&self, bytes: u64, extended: &str) -> Vec<String> {
        let inodes = u128::from(self.inodes) * u128::from(bytes) / u128::from(self.image_bytes);
        let mut options =
            vec![format!("-b{}", self.block_bytes), format!("-I{}", self.inode_bytes), format!("-N{inodes}")];
        if bytes >= EXPLICIT_JOURNAL_FROM_BYTES {
            options.push(format!("-Jsize={}", self.journal_mib));
        }
        // mke2fs takes the reserve as the number of blocks to which the file system can grow.
        let block_bytes = u64::from(self.block_bytes);
        let (blocks, blocks_per_group) = (bytes / block_bytes, block_bytes * 8);
        let blocks_per_descriptor_block = block_bytes / DESCRIPTOR_BYTES * blocks_per_group;
        let max_blocks = (blocks + u64::from(self.reserved_blocks) * blocks_per_descriptor_block).min(u32::MAX.into());
        if max_blocks > blocks {
            options.push(format!("-E{extended},resize={max_blocks}"));
        } else {
            options.extend([format!("-E{extended}"), "-O^resize_inode".to_owned()]);
        }
        options
    }
}
