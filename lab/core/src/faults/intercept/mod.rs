//! Disk and clock faults of running processes, injected at their system calls.
//!
//! One thread traces the processes and their descendants. Nothing is mounted, and the kernel releases the processes
//! when that thread ends, so the faults cannot outlive this process.

mod clock;
mod disk;
mod files;
mod memory;
mod syscall;
#[cfg(all(test, target_arch = "x86_64"))]
mod tests;
mod tracer;
mod unsynced;
mod vdso;

use std::{
    io,
    sync::mpsc::{SyncSender, sync_channel},
    thread::{self, JoinHandle},
    time::Duration,
};

use nix::sys::signal::{SigSet, Signal};
use serde::{Deserialize, Serialize};

use self::tracer::Tracer;
pub use self::tracer::is_traced;
use super::volume::{FilePattern, Volume};

/// The longest that a sync of the probe is delayed, so that a proof does not prolong a fault.
pub const MAX_PROBE_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Interception {
    /// `share` of the operations fail, in hundredths of a percent.
    DiskError {
        operations: Operations,
        share: u32,
        file: FilePattern,
    },
    DiskSlow {
        delay: Duration,
        file: FilePattern,
    },
    ClockJump {
        millis: i64,
    },
    /// Stops each thread before its next sync, until it is removed.
    HoldSyncs {
        file: FilePattern,
    },
}

/// A process can have one fault of each kind at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Kind {
    DiskError,
    DiskSlow,
    ClockJump,
    HoldSyncs,
}

impl Interception {
    #[must_use]
    pub fn kind(&self) -> Kind {
        match self {
            Self::DiskError { .. } => Kind::DiskError,
            Self::DiskSlow { .. } => Kind::DiskSlow,
            Self::ClockJump { .. } => Kind::ClockJump,
            Self::HoldSyncs { .. } => Kind::HoldSyncs,
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Operations {
    #[default]
    All,
    Write,
    Sync,
}

/// What a fault has done so far.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Tally {
    /// The calls that it failed, delayed or gave a wrong time, without those of the probe.
    pub hits: u64,
    pub probe_hits: u64,
    pub bypass: Option<Bypass>,
}

impl Tally {
    fn count(&mut self, role: Role) {
        *(if role == Role::Probe { &mut self.probe_hits } else { &mut self.hits }) += 1;
    }
}

/// A sync that [`Interception::HoldSyncs`] has stopped.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct HeldSync {
    /// Relative to its volume. `None` for a sync of a whole file system.
    pub file: Option<String>,
    pub held_for: Duration,
}

/// How a process has escaped a part of its fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Bypass {
    #[error("it uses io_uring or Linux AIO, which the fault does not affect")]
    AsynchronousIo,
    #[error("it writes through a memory mapping, which a failed sync does not undo")]
    MappedWrites,
    #[error("some unsynced writes could not be undone, as when they exceed 256 MiB or 512 files")]
    WritesKept,
    #[error("it runs a program that is not for x86-64, or whose vDSO cannot be changed")]
    UnsupportedProgram,
}

/// What the faults do to a traced thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Target,
    /// Meets every fault, whatever its share and file pattern.
    Probe,
    /// Has no fault, but may start targets.
    Parent,
}

type Job = Box<dyn FnOnce(&mut Tracer) + Send>;

/// Dropping it ends the faults and the tracing.
pub struct Interceptor {
    /// `None` only while it is dropped.
    running: Option<(SyncSender<Job>, JoinHandle<()>)>,
}

impl Interceptor {
    /// `role_of` is asked about each new thread, and again when it runs another program.
    ///
    /// This blocks SIGCHLD in the calling thread. Call it before the process starts other threads.
    pub fn start(role_of: impl Fn(i32) -> Role + Send + 'static) -> io::Result<Self> {
        SigSet::from(Signal::SIGCHLD).thread_block()?;
        let (sender, jobs) = sync_channel(1);
        let trace = move || Tracer::new(Box::new(role_of)).run(&jobs);
        Ok(Self { running: Some((sender, thread::Builder::new().name("tracer".to_owned()).spawn(trace)?)) })
    }

    /// Traces the listed processes, until `list` has no new one.
    pub fn attach(&self, list: impl Fn() -> Vec<i32> + Send + 'static) -> io::Result<()> {
        self.call(move |tracer| tracer.attach(&list))?
    }

    /// Replaces a fault of the same kind.
    pub fn add(&self, fault: Interception, volumes: Vec<Volume>, seed: u64) -> io::Result<()> {
        self.call(move |tracer| tracer.add(fault, volumes, seed))?
    }

    pub fn tally(&self, kind: Kind) -> io::Result<Tally> {
        self.call(move |tracer| tracer.tally(kind).copied().unwrap_or_default())
    }

    /// The sync that has been held longest.
    pub fn held_sync(&self) -> io::Result<Option<HeldSync>> {
        self.call(|tracer| tracer.held_sync())
    }

    pub fn remove(&self, kind: Kind) -> io::Result<Tally> {
        self.call(move |tracer| tracer.remove(kind))
    }

    fn call<T: Send + 'static>(&self, job: impl FnOnce(&mut Tracer) -> T + Send + 'static) -> io::Result<T> {
        let (sender, reply) = sync_channel(1);
        let job: Job = Box::new(move |tracer| drop(sender.send(job(tracer))));
        let sent = self.running.as_ref().and_then(|(jobs, _)| jobs.send(job).ok());
        sent.and_then(|()| reply.recv().ok()).ok_or_else(|| io::Error::other("the tracer has stopped"))
    }
}

impl Drop for Interceptor {
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.running.take() {
            drop(jobs);
            let _ = thread.join();
        }
    }
}
