//! The memory that a tracee's arguments point to.

use std::io::{self, IoSlice, IoSliceMut};

use nix::{
    sys::uio::{RemoteIoVec, process_vm_readv, process_vm_writev},
    unistd::Pid,
};
use trellis_sandbox::ptrace::Tracee;

pub(super) fn read(tracee: Tracee, address: u64, words: usize) -> io::Result<Vec<i64>> {
    let mut bytes = vec![0; words * size_of::<i64>()];
    let remote = RemoteIoVec { base: address as usize, len: bytes.len() };
    if process_vm_readv(Pid::from_raw(tracee.0), &mut [IoSliceMut::new(&mut bytes)], &[remote])? < remote.len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes.as_chunks().0.iter().copied().map(i64::from_ne_bytes).collect())
}

pub(super) fn write(tracee: Tracee, address: u64, words: &[i64]) -> io::Result<()> {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
    let remote = RemoteIoVec { base: address as usize, len: bytes.len() };
    if process_vm_writev(Pid::from_raw(tracee.0), &[IoSlice::new(&bytes)], &[remote])? < remote.len {
        return Err(io::ErrorKind::WriteZero.into());
    }
    Ok(())
}
