//! Tracing system calls with ptrace(2), for the lab's faults. It needs x86-64 and Linux 5.3.
//!
//! A tracee belongs to the thread that attached to it. The kernel releases it when that thread ends.

use std::io;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};
use nix::sys::time::TimeSpec;

use crate::error::check;

const CONT: usize = 7;
const POKEUSER: usize = 6;
const DETACH: usize = 17;
const SYSCALL: usize = 24;
const SEIZE: usize = 0x4206;
const INTERRUPT: usize = 0x4207;
const LISTEN: usize = 0x4208;
const GET_SYSCALL_INFO: usize = 0x420e;
const EVENT_STOP: i32 = 128;
const AUDIT_ARCH_X86_64: u32 = 0xc000_003e;
/// Indexes into `user_regs_struct`.
const ARGUMENT_REGISTERS: [usize; 6] = [14, 13, 12, 7, 9, 8];
const RESULT_REGISTER: usize = 10;
const NUMBER_REGISTER: usize = 15;

/// `struct ptrace_syscall_info` of linux/ptrace.h.
#[repr(C)]
#[derive(Default)]
struct SyscallInfo {
    operation: u8,
    architecture: u32,
    instruction_pointer: u64,
    stack_pointer: u64,
    number_or_result: u64,
    arguments: [u64; 6],
}

/// A traced thread, by its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tracee(pub i32);

/// Why a tracee has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stop {
    /// It no longer exists.
    Exited,
    /// It enters or leaves a system call.
    Syscall,
    /// It is about to run a new program's first instruction.
    Exec,
    /// It gets this signal only if the tracer passes it on.
    Signal(i32),
    /// Job control has stopped its process.
    Group,
    /// It is new, has created another tracee, or was interrupted.
    Other,
}

/// A system call that has not run yet.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Call {
    /// In the table of x86-64.
    pub number: u64,
    /// Those that the call does not take are arbitrary.
    pub arguments: [u64; 6],
    /// The caller's.
    pub stack_pointer: u64,
}

/// Where a stopped tracee is.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Position {
    /// Before a system call.
    Entry(Call),
    /// After a system call, with its result or negated errno.
    Exit(i64),
    /// Outside of a system call, or in a 32-bit one.
    Other,
}

impl Tracee {
    /// Attaches without stopping it. Its future threads and children become tracees too.
    pub fn seize(self) -> io::Result<()> {
        if !cfg!(target_arch = "x86_64") {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let descendants = libc::PTRACE_O_TRACEFORK | libc::PTRACE_O_TRACEVFORK | libc::PTRACE_O_TRACECLONE;
        self.request(SEIZE, 0, (descendants | libc::PTRACE_O_TRACEEXEC | libc::PTRACE_O_TRACESYSGOOD) as u64)
    }

    /// Makes it stop before its next instruction. Fails unless the calling thread traces it.
    pub fn interrupt(self) -> io::Result<()> {
        self.request(INTERRUPT, 0, 0)
    }

    /// Lets it continue as it would without a tracer.
    pub fn resume(self, from: Stop) -> io::Result<()> {
        self.request(if from == Stop::Group { LISTEN } else { CONT }, 0, from.signal())
    }

    /// Like [`Self::resume`], but it also stops when it next enters or leaves a system call.
    pub fn resume_until_syscall(self, from: Stop) -> io::Result<()> {
        self.request(if from == Stop::Group { LISTEN } else { SYSCALL }, 0, from.signal())
    }

    /// Like [`Self::resume`], and ends the tracing.
    pub fn detach(self, from: Stop) -> io::Result<()> {
        self.request(DETACH, 0, from.signal())
    }

    /// Fails unless it is stopped.
    pub fn position(self) -> io::Result<Position> {
        let SyscallInfo { operation, architecture, stack_pointer, number_or_result, arguments, .. } = self.info()?;
        Ok(match (architecture, operation) {
            (AUDIT_ARCH_X86_64, 1) => Position::Entry(Call { number: number_or_result, arguments, stack_pointer }),
            (AUDIT_ARCH_X86_64, 2) => Position::Exit(number_or_result.cast_signed()),
            _ => Position::Other,
        })
    }

    /// Fails unless it is stopped.
    pub fn instruction_pointer(self) -> io::Result<u64> {
        Ok(self.info()?.instruction_pointer)
    }

    /// At [`Position::Entry`], keeps the call from running.
    pub fn skip_call(self) -> io::Result<()> {
        self.set_register(NUMBER_REGISTER, u64::MAX)
    }

    /// At [`Position::Exit`], replaces what the call returns.
    pub fn set_result(self, result: i64) -> io::Result<()> {
        self.set_register(RESULT_REGISTER, result.cast_unsigned())
    }

    /// Programs expect a call to preserve its arguments, so restore the value at [`Position::Exit`].
    pub fn set_argument(self, index: usize, value: u64) -> io::Result<()> {
        self.set_register(*ARGUMENT_REGISTERS.get(index).ok_or(io::ErrorKind::InvalidInput)?, value)
    }

    fn set_register(self, index: usize, value: u64) -> io::Result<()> {
        self.request(POKEUSER, index * size_of::<u64>(), value)
    }

    fn info(self) -> io::Result<SyscallInfo> {
        let (mut info, thread) = (SyscallInfo::default(), libc::c_long::from(self.0));
        let size = size_of::<SyscallInfo>();
        // SAFETY: the kernel writes at most `size` bytes to `info`, which has only integers and outlives the call.
        check(unsafe { libc::syscall(libc::SYS_ptrace, GET_SYSCALL_INFO, thread, size, &raw mut info) })?;
        Ok(info)
    }

    fn request(self, request: usize, address: usize, data: u64) -> io::Result<()> {
        // SAFETY: none of the requests that this module passes here takes a pointer into this process.
        check(unsafe { libc::syscall(libc::SYS_ptrace, request, libc::c_long::from(self.0), address, data) }).map(drop)
    }
}

impl Stop {
    fn signal(self) -> u64 {
        if let Self::Signal(signal) = self { signal.unsigned_abs().into() } else { 0 }
    }
}

/// A stop of one of the calling thread's tracees that has not been reported yet. It does not block.
#[must_use]
pub fn next_stop() -> Option<(Tracee, Stop)> {
    let mut status = 0;
    // SAFETY: the call writes one int, and `status` outlives it.
    let thread = unsafe { libc::waitpid(-1, &raw mut status, libc::WNOHANG | libc::__WALL | libc::__WNOTHREAD) };
    let stop = match (status >> 16, libc::WSTOPSIG(status)) {
        _ if !libc::WIFSTOPPED(status) => Stop::Exited,
        (0, signal) if signal == libc::SIGTRAP | 0x80 => Stop::Syscall,
        (0, signal) => Stop::Signal(signal),
        (libc::PTRACE_EVENT_EXEC, _) => Stop::Exec,
        (EVENT_STOP, signal) if signal != libc::SIGTRAP => Stop::Group,
        _ => Stop::Other,
    };
    (thread > 0).then_some((Tracee(thread), stop))
}

/// Sleeps until a tracee stops, for at most `limit`. It can miss a stop unless all threads block SIGCHLD.
pub fn wait_for_stop(limit: Duration) {
    let (signals, limit) = (SigSet::from(Signal::SIGCHLD), TimeSpec::from(limit));
    // SAFETY: the call reads one set and one timespec, which outlive it, and accepts null for the signal's details.
    unsafe { libc::sigtimedwait(signals.as_ref(), std::ptr::null_mut(), limit.as_ref()) };
}
