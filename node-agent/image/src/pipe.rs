//! Overlaps reading a stream with consuming it.

use std::{
    io::{self, Cursor, Read},
    sync::mpsc::{Receiver, Sender, channel, sync_channel},
    thread,
};

const CHUNK_BYTES: usize = 256 << 10;
/// Bounds the memory of one stream.
const CHUNKS_QUEUED: usize = 4;

/// The consumer's end.
pub(crate) struct Pipe {
    chunks: Receiver<Vec<u8>>,
    /// Returns chunks for reuse, because new ones of this size cost page faults.
    spent: Sender<Vec<u8>>,
    current: Cursor<Vec<u8>>,
}

impl Read for Pipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.position() == self.current.get_ref().len() as u64 {
            drop(self.spent.send(std::mem::take(&mut self.current).into_inner()));
            self.current = Cursor::new(self.chunks.recv().unwrap_or_default());
        }
        self.current.read(buffer)
    }
}

/// Reads `source` on this thread, until it ends or `consume` has returned on another. An error of the source looks like
/// the end to `consume`, and is returned instead of its result.
pub(crate) fn overlap<T: Send>(source: &mut impl Read, consume: impl FnOnce(Pipe) -> T + Send) -> io::Result<T> {
    let (sender, chunks) = sync_channel(CHUNKS_QUEUED);
    let (spent, reusable) = channel();
    thread::scope(|scope| {
        let pipe = Pipe { chunks, spent, current: Cursor::default() };
        let consumer = thread::Builder::new().name("unpack".into()).spawn_scoped(scope, || consume(pipe))?;
        let read = loop {
            let mut chunk = reusable.try_recv().unwrap_or_default();
            chunk.resize(CHUNK_BYTES, 0);
            match source.read(&mut chunk) {
                Ok(0) => break Ok(()),
                Ok(length) => chunk.truncate(length),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => break Err(error),
            }
            if sender.send(chunk).is_err() {
                break Ok(());
            }
        };
        drop(sender);
        let result = consumer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        read.map(|()| result)
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn either_side_may_stop_first() {
        let count = |mut pipe: Pipe| io::copy(&mut pipe, &mut io::sink()).unwrap();
        assert_eq!(overlap(&mut io::repeat(1).take(3_000_001), count).unwrap(), 3_000_001);
        assert_eq!(overlap(&mut io::repeat(1), |mut pipe| pipe.read(&mut [0; 5]).unwrap()).unwrap(), 5);
        let unreadable = std::fs::File::open("/").unwrap();
        let error = overlap(&mut b"abc".chain(unreadable), count).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::IsADirectory);
    }
}
