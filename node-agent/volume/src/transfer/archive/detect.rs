//! Tells a tar archive from the stored passes of a backup.

use std::io::Read;
use std::path::Path;

use tar::{EntryType, Header};

use super::{ArchiveError, BLOCK_BYTES, PASSES_FORMAT_NAME, Summary, delta};

/// Builds the tree of an archive or of stored passes in the empty directory `root`, and verifies and syncs it. After an
/// error the directory holds a partial tree.
pub fn unpack(input: &mut dyn Read, root: &Path) -> Result<Summary, ArchiveError> {
    let mut head = Vec::new();
    Read::take(&mut *input, BLOCK_BYTES as u64).read_to_end(&mut head).map_err(ArchiveError::Stream)?;
    let mut whole = head.as_slice().chain(input);
    if head.len() == BLOCK_BYTES && announces_passes(Header::from_byte_slice(&head)) {
        return delta::unpack_stored(&mut whole, root);
    }
    super::unpack::unpack(&mut whole, root)
}

fn announces_passes(header: &Header) -> bool {
    header.entry_type() == EntryType::XGlobalHeader && *header.path_bytes() == *PASSES_FORMAT_NAME.as_bytes()
}
