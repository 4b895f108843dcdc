//! Reads an object in ranges, so that a lost connection repeats only one of them.

use bytes::Bytes;
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore as _, ObjectStoreExt as _};

use crate::bucket::Bucket;
use crate::error::Error;

const BLOCK_BYTES: u64 = 4 << 20;

/// One version of an object. Each clone caches the block that it read last.
#[derive(Clone)]
pub struct Object {
    bucket: Bucket,
    meta: ObjectMeta,
    block: Bytes,
    block_offset: u64,
}

impl Object {
    pub(crate) fn open(bucket: Bucket, path: Path) -> Result<Self, Error> {
        let (store, key) = (bucket.store.clone(), path.clone());
        match bucket.executor.spawn(async move { store.head(&key).await }).wait() {
            Ok(meta) => Ok(Self { bucket, meta, block: Bytes::new(), block_offset: 0 }),
            // The response to HEAD has no body that would give the reason.
            Err(error) if error.status().is_some_and(|status| status.is_client_error()) => {
                let store = bucket.store.clone();
                let explained = bucket.executor.spawn(async move { store.get_range(&path, 0..1).await }).wait();
                Err(explained.err().unwrap_or(error))
            }
            Err(error) => Err(error),
        }
    }

    /// In bytes.
    pub fn size(&self) -> u64 {
        self.meta.size
    }

    /// As `pread`: may read less than fits, and reads nothing only at the end.
    pub fn read_at(&mut self, out: &mut [u8], offset: u64) -> Result<usize, Error> {
        if offset >= self.size() {
            return Ok(0);
        }
        if !(self.block_offset..self.block_offset + self.block.len() as u64).contains(&offset) {
            self.block = Bytes::new();
            self.block = self.fetch(offset)?;
            self.block_offset = offset;
        }
        let cached = &self.block[(offset - self.block_offset) as usize..];
        let length = cached.len().min(out.len());
        out[..length].copy_from_slice(&cached[..length]);
        Ok(length)
    }

    pub(crate) fn fetch(&self, offset: u64) -> Result<Bytes, Error> {
        let end = self.size().min(offset.saturating_add(BLOCK_BYTES));
        let options = GetOptions { range: Some((offset..end).into()), ..GetOptions::default() };
        let (store, path) = (self.bucket.store.clone(), self.meta.location.clone());
        let request = self.bucket.executor.spawn(async move {
            let response = store.get_opts(&path, options).await?;
            Ok((response.meta.clone(), response.bytes().await?))
        });
        let (meta, block) = request.wait()?;
        if meta.e_tag != self.meta.e_tag || meta.size != self.meta.size {
            return Err(Error::Replaced);
        }
        if block.len() as u64 != end - offset {
            return Err(Error::Protocol(format!("{} bytes for a range of {}", block.len(), end - offset)));
        }
        Ok(block)
    }
}
