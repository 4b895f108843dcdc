//! The tracing thread. A tracee can be killed at any time, so most requests to one may fail without consequence.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io, iter,
    sync::mpsc::{Receiver, TryRecvError},
    time::{Duration, Instant},
};

use nix::{errno::Errno, libc};
use trellis_sandbox::ptrace::{self, Call, Position, Stop, Tracee};

use super::{
    Bypass, HeldSync, Interception, Job, Kind, Role, Tally,
    clock::{Clock, Reading},
    disk::{DiskErrors, Scope, SlowSyncs, SyncHold},
    files::{Access, Files, proc_field},
};
use crate::faults::volume::Volume;

/// How soon an idle tracer notices a job.
const POLL_PERIOD: Duration = Duration::from_millis(5);
const STOP_LIMIT: Duration = Duration::from_secs(5);
/// How long the end of a disk error waits for the syncs of threads that have lost writes.
const WIND_DOWN_LIMIT: Duration = Duration::from_millis(500);
const MAX_ATTEMPTS: usize = 100;
/// The nice value. Every system call of a tracee waits for this thread.
const PRIORITY: i32 = -20;

/// What is left to do when a system call returns.
#[derive(Clone, Copy)]
pub(super) enum OnExit {
    Fail(Errno),
    ShiftTime(Reading),
    RestoreArgument { index: usize, value: u64 },
}

struct Thread {
    role: Role,
    files: Files,
    on_exit: Option<OnExit>,
}

/// A thread that is stopped before a sync.
struct Held {
    since: Instant,
    call: Call,
    file: Option<String>,
}

pub(super) struct Tracer {
    role_of: Box<dyn Fn(i32) -> Role>,
    threads: BTreeMap<Tracee, Thread>,
    /// The threads that wait before a slow sync, and until when.
    delayed: BTreeMap<Tracee, (Instant, Call)>,
    held: BTreeMap<Tracee, Held>,
    hold: Option<SyncHold>,
    clock: Option<Clock>,
    errors: Option<DiskErrors>,
    slow: Option<SlowSyncs>,
}

impl Tracer {
    pub fn new(role_of: Box<dyn Fn(i32) -> Role>) -> Self {
        let (threads, delayed, held) = Default::default();
        Self { role_of, threads, delayed, held, hold: None, clock: None, errors: None, slow: None }
    }

    pub fn run(mut self, jobs: &Receiver<Job>) {
        let _ = rustix::process::setpriority_process(None, PRIORITY);
        loop {
            match jobs.try_recv() {
                Ok(job) => job(&mut self),
                Err(TryRecvError::Empty) => self.step(),
                Err(TryRecvError::Disconnected) => return self.detach(),
            }
        }
    }

    pub fn attach(&mut self, list: &dyn Fn() -> Vec<i32>) -> io::Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            let mut is_complete = true;
            for tracee in list().into_iter().flat_map(threads_of) {
                let seized = tracee.seize();
                is_complete &= seized.is_err();
                // It may be traced already, as the child of a tracee.
                if tracee.interrupt().is_ok() {
                    self.register(tracee);
                } else if let Err(error) = seized
                    && status(tracee.0, "State:").is_some_and(|state| state != "Z" && state != "X")
                {
                    let why = if is_traced(tracee.0) { "it has another tracer".to_owned() } else { error.to_string() };
                    return Err(io::Error::other(format!("cannot trace thread {}: {why}", tracee.0)));
                }
            }
            if is_complete {
                // The new processes need the patch of a clock that is shifted already.
                return self.clock.take().map_or(Ok(()), |clock| self.shift_clock(clock));
            }
        }
        Err(io::Error::other("new processes appear faster than they can be traced"))
    }

    pub fn add(&mut self, fault: Interception, volumes: Vec<Volume>, seed: u64) -> io::Result<()> {
        match fault {
            Interception::DiskError { operations, share, file } => {
                self.errors = Some(DiskErrors::new(Scope { volumes, file }, operations, share, seed));
            }
            Interception::DiskSlow { delay, file } => {
                self.slow = Some(SlowSyncs { scope: Scope { volumes, file }, delay, tally: Tally::default() });
            }
            Interception::ClockJump { millis } => self.shift_clock(Clock::new(millis)?)?,
            Interception::HoldSyncs { file } => {
                self.hold = Some(SyncHold { scope: Scope { volumes, file }, tally: Tally::default() });
            }
        }
        Ok(())
    }

    pub fn tally(&mut self, kind: Kind) -> Option<&mut Tally> {
        Some(match kind {
            Kind::DiskError => &mut self.errors.as_mut()?.tally,
            Kind::DiskSlow => &mut self.slow.as_mut()?.tally,
            Kind::ClockJump => &mut self.clock.as_mut()?.tally,
            Kind::HoldSyncs => &mut self.hold.as_mut()?.tally,
        })
    }

    pub fn held_sync(&self) -> Option<HeldSync> {
        let oldest = self.held.values().min_by_key(|held| held.since)?;
        Some(HeldSync { file: oldest.file.clone(), held_for: oldest.since.elapsed() })
    }

    pub fn remove(&mut self, kind: Kind) -> Tally {
        let tally = self.tally(kind).copied().unwrap_or_default();
        match kind {
            Kind::DiskError => {
                let deadline = Instant::now() + WIND_DOWN_LIMIT;
                while self.errors.as_mut().is_some_and(|errors| !errors.wind_down()) && Instant::now() < deadline {
                    self.step();
                }
                self.release_delayed();
                self.errors = None;
            }
            Kind::DiskSlow => {
                self.slow = None;
                self.release_delayed();
            }
            Kind::ClockJump => self.restore_clock(),
            Kind::HoldSyncs => self.release_held(),
        }
        tally
    }

    fn step(&mut self) {
        let now = Instant::now();
        let due: Vec<_> = self.delayed.extract_if(.., |_, (until, _)| *until <= now).collect();
        due.into_iter().for_each(|(tracee, (_, call))| self.release(tracee, &call));
        // Collected first, or the busiest thread would starve the others.
        let stops: Vec<_> = iter::from_fn(ptrace::next_stop).collect();
        if stops.is_empty() {
            ptrace::wait_for_stop(self.delayed.values().map(|(until, _)| *until - now).fold(POLL_PERIOD, Ord::min));
        }
        self.handle_all(stops);
    }

    fn register(&mut self, tracee: Tracee) {
        let new = || Thread { role: (self.role_of)(tracee.0), files: Files::new(tracee), on_exit: None };
        self.threads.entry(tracee).or_insert_with(new);
    }

    fn handle_all(&mut self, stops: Vec<(Tracee, Stop)>) {
        for (tracee, stop) in stops {
            self.handle(tracee, stop);
            let _ = match self.threads.get(&tracee) {
                // The first process of a container cannot die of a crash while it is traced.
                Some(_) if is_crash(tracee, stop) => {
                    self.threads.remove(&tracee);
                    tracee.detach(stop)
                }
                Some(thread) if thread.role == Role::Parent => tracee.resume(stop),
                Some(_) if !self.keeps_stopped(tracee) => tracee.resume_until_syscall(stop),
                _ => Ok(()),
            };
        }
    }

    fn keeps_stopped(&self, tracee: Tracee) -> bool {
        self.delayed.contains_key(&tracee) || self.held.contains_key(&tracee)
    }

    fn handle(&mut self, tracee: Tracee, stop: Stop) {
        if matches!(stop, Stop::Exited | Stop::Exec) {
            self.threads.remove(&tracee);
            self.delayed.remove(&tracee);
            self.held.remove(&tracee);
        }
        if stop != Stop::Exited && !self.threads.contains_key(&tracee) {
            self.register(tracee);
            self.patch(tracee);
        }
        if stop == Stop::Syscall {
            match tracee.position() {
                Ok(Position::Entry(call)) => self.on_entry(tracee, &call),
                Ok(Position::Exit(result)) => self.on_exit(tracee, result),
                Ok(_) => self.note_disk_bypass(Bypass::UnsupportedProgram),
                Err(_) => {}
            }
        }
    }

    fn on_entry(&mut self, tracee: Tracee, call: &Call) {
        let Some(thread) = self.threads.get_mut(&tracee) else { return };
        let affects_files = self.errors.is_some() || self.slow.is_some() || self.hold.is_some();
        let access = if affects_files { thread.files.decode(call) } else { None };
        if let (Some(hold), Some(access)) = (&mut self.hold, &access)
            && hold.holds(access, thread.role)
        {
            self.held.insert(tracee, Held { since: Instant::now(), call: *call, file: hold.file_of(access) });
            return;
        }
        match self.slow.as_mut().and_then(|slow| slow.delay_of(access.as_ref()?, thread.role)) {
            Some(delay) => drop(self.delayed.insert(tracee, (Instant::now() + delay, *call))),
            None => self.begin_call(tracee, call, access),
        }
    }

    fn release(&mut self, tracee: Tracee, call: &Call) {
        let access = self.threads.get_mut(&tracee).and_then(|thread| thread.files.decode(call));
        self.begin_call(tracee, call, access);
        let _ = tracee.resume_until_syscall(Stop::Syscall);
    }

    fn release_delayed(&mut self) {
        std::mem::take(&mut self.delayed).into_iter().for_each(|(tracee, (_, call))| self.release(tracee, &call));
    }

    /// The syncs then meet the other faults, like new calls.
    fn release_held(&mut self) {
        self.hold = None;
        for (tracee, Held { call, .. }) in std::mem::take(&mut self.held) {
            self.on_entry(tracee, &call);
            if !self.keeps_stopped(tracee) {
                let _ = tracee.resume_until_syscall(Stop::Syscall);
            }
        }
    }

    fn begin_call(&mut self, tracee: Tracee, call: &Call, access: Option<Access>) {
        let Some(thread) = self.threads.get_mut(&tracee) else { return };
        thread.on_exit = match access {
            Some(Access::Asynchronous) => return self.note_disk_bypass(Bypass::AsynchronousIo),
            Some(access) => {
                let fails = self.errors.as_mut().is_some_and(|errors| errors.fails(tracee.0, &access, thread.role));
                fails.then_some(OnExit::Fail(Errno::EIO))
            }
            None => self.clock.as_ref().and_then(|clock| clock.on_entry(tracee, call)),
        };
        if let Some(OnExit::Fail(_)) = thread.on_exit {
            let _ = tracee.skip_call();
        }
    }

    fn on_exit(&mut self, tracee: Tracee, result: i64) {
        let Some(thread) = self.threads.get_mut(&tracee) else { return };
        let _ = match (thread.on_exit.take(), &mut self.clock) {
            (Some(OnExit::Fail(errno)), _) => tracee.set_result(-(errno as i64)),
            (Some(OnExit::RestoreArgument { index, value }), _) => tracee.set_argument(index, value),
            (Some(OnExit::ShiftTime(reading)), Some(clock)) if result >= 0 => {
                clock.shift_reading(tracee, thread.role, reading)
            }
            _ => Ok(()),
        };
    }

    fn note_disk_bypass(&mut self, bypass: Bypass) {
        for kind in [Kind::DiskError, Kind::DiskSlow, Kind::HoldSyncs] {
            if let Some(tally) = self.tally(kind) {
                tally.bypass = Some(bypass);
            }
        }
    }

    fn shift_clock(&mut self, clock: Clock) -> io::Result<()> {
        for _ in 0..MAX_ATTEMPTS {
            let stops = self.stop_all();
            if !stops.iter().any(|(tracee, _)| clock.patch.would_break(*tracee)) {
                self.clock = Some(clock);
                let tracees: Vec<Tracee> = self.threads.keys().copied().collect();
                tracees.into_iter().for_each(|tracee| self.patch(tracee));
                self.handle_all(stops);
                return Ok(());
            }
            self.handle_all(stops);
            std::thread::sleep(POLL_PERIOD);
        }
        Err(io::Error::other("a thread does not leave the vDSO"))
    }

    fn patch(&mut self, tracee: Tracee) {
        let Some(clock) = &mut self.clock else { return };
        let is_affected = self.threads.get(&tracee).is_some_and(|thread| thread.role != Role::Parent);
        if is_affected && clock.patch.apply(tracee).is_err() && tracee.position().is_ok() {
            clock.tally.bypass = Some(Bypass::UnsupportedProgram);
        }
    }

    fn restore_clock(&mut self) {
        let Some(clock) = self.clock.take() else { return };
        let stops = self.stop_all();
        for tracee in self.threads.keys() {
            let _ = clock.patch.revert(*tracee);
        }
        self.handle_all(stops);
    }

    /// No thread runs in user space until the stops are handled. One that is blocked in the kernel stops later.
    fn stop_all(&mut self) -> Vec<(Tracee, Stop)> {
        self.threads.retain(|tracee, _| tracee.interrupt().is_ok());
        let mut running: BTreeSet<Tracee> = self.threads.keys().copied().collect();
        let deadline = Instant::now() + STOP_LIMIT;
        loop {
            running.retain(|tracee| status(tracee.0, "State:").is_some_and(|state| state == "R"));
            if running.is_empty() || Instant::now() >= deadline {
                return iter::from_fn(ptrace::next_stop).collect();
            }
            ptrace::wait_for_stop(POLL_PERIOD);
        }
    }

    /// The end of this thread releases the tracees that do not stop.
    fn detach(mut self) {
        for kind in [Kind::HoldSyncs, Kind::DiskSlow, Kind::DiskError, Kind::ClockJump] {
            self.remove(kind);
        }
        for (tracee, stop) in self.stop_all() {
            self.handle(tracee, stop);
            let _ = tracee.detach(stop);
        }
    }
}

fn is_crash(tracee: Tracee, stop: Stop) -> bool {
    let Stop::Signal(signal @ (libc::SIGSEGV | libc::SIGBUS | libc::SIGILL | libc::SIGFPE)) = stop else {
        return false;
    };
    let caught = status(tracee.0, "SigCgt:").and_then(|mask| u64::from_str_radix(&mask, 16).ok());
    caught.is_some_and(|mask| mask & (1 << (signal - 1)) == 0)
}

fn threads_of(process: i32) -> impl Iterator<Item = Tracee> {
    let entries = fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Tracee))
}

fn status(thread: i32, key: &str) -> Option<String> {
    let bytes = fs::read(format!("/proc/{thread}/status")).ok()?;
    proc_field(&String::from_utf8_lossy(&bytes), key).map(str::to_owned)
}

#[must_use]
pub fn is_traced(thread: i32) -> bool {
    status(thread, "TracerPid:").is_some_and(|tracer| tracer != "0")
}
