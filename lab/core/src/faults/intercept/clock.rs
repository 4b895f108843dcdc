//! Shifts the wall-clock times that a process reads, and shifts back the deadlines that it computes from them.

use std::{
    fs, io,
    time::{SystemTime, UNIX_EPOCH},
};

use nix::{errno::Errno, libc};
use trellis_sandbox::ptrace::{Call, Tracee};

use super::{Role, Tally, files::proc_field, memory, syscall, tracer::OnExit, vdso::Patch};

pub(super) const WALL_CLOCKS: [i32; 4] =
    [libc::CLOCK_REALTIME, libc::CLOCK_REALTIME_COARSE, libc::CLOCK_REALTIME_ALARM, libc::CLOCK_TAI];
const MICROSECONDS: i64 = 1_000_000;
const NANOSECONDS: i64 = 1_000_000_000;
/// How far below the stack pointer a shifted deadline is put: past the 128 bytes that a function may use there.
const SCRATCH_DISTANCE: u64 = 128 + 32;
const TIMESPEC_WORDS: usize = 2;
/// An interval, followed by the deadline.
const ITIMERSPEC_WORDS: usize = 4;

/// Where a call returns the time.
#[derive(Clone, Copy)]
pub(super) enum Reading {
    /// As seconds and a fraction.
    Struct { address: u64, per_second: i64 },
    /// As its result, and also at this address unless that is null.
    Seconds { address: u64 },
}

pub(super) struct Clock {
    millis: i64,
    pub patch: Patch,
    pub tally: Tally,
}

impl Clock {
    pub fn new(millis: i64) -> io::Result<Self> {
        Ok(Self { millis, patch: Patch::new()?, tally: Tally::default() })
    }

    pub(crate) fn on_entry(&self, tracee: Tracee, call: &Call) -> Option<OnExit> {
        let [first, second, ..] = call.arguments;
        let is_absolute = second as i32 & libc::TIMER_ABSTIME != 0;
        let reading = |address, per_second| Some(OnExit::ShiftTime(Reading::Struct { address, per_second }));
        let deadline = |argument, words| self.shift_deadline(tracee, call, argument, words);
        match call.number {
            syscall::CLOCK_GETTIME if is_wall(first as i32) => reading(second, NANOSECONDS),
            syscall::GETTIMEOFDAY => reading(first, MICROSECONDS),
            syscall::TIME => Some(OnExit::ShiftTime(Reading::Seconds { address: first })),
            syscall::FUTEX if has_wall_deadline(second as i32) => deadline(3, TIMESPEC_WORDS),
            syscall::CLOCK_NANOSLEEP if is_absolute && is_wall(first as i32) => deadline(2, TIMESPEC_WORDS),
            syscall::MQ_TIMEDSEND | syscall::MQ_TIMEDRECEIVE => deadline(4, TIMESPEC_WORDS),
            syscall::TIMERFD_SETTIME | syscall::TIMER_SETTIME if is_absolute && is_wall(timer_clock(tracee, call)?) => {
                deadline(2, ITIMERSPEC_WORDS)
            }
            // A privileged NTP client would correct the jump on the clock of the host.
            syscall::SETTIMEOFDAY | syscall::CLOCK_SETTIME => Some(OnExit::Fail(Errno::EPERM)),
            syscall::ADJTIMEX | syscall::CLOCK_ADJTIME => {
                let request = if call.number == syscall::ADJTIMEX { first } else { second };
                let modes = memory::read(tracee, request, 1).ok()?[0] as u32;
                (modes != 0).then_some(OnExit::Fail(Errno::EPERM))
            }
            _ => None,
        }
    }

    pub(crate) fn shift_reading(&mut self, tracee: Tracee, role: Role, reading: Reading) -> io::Result<()> {
        match reading {
            Reading::Struct { address, per_second } => {
                let time = memory::read(tracee, address, TIMESPEC_WORDS)?;
                memory::write(tracee, address, &shifted([time[0], time[1]], per_second, self.millis))?;
            }
            Reading::Seconds { address } => {
                let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let seconds = (now.as_millis() as i64 + self.millis) / 1000;
                tracee.set_result(seconds)?;
                if address != 0 {
                    memory::write(tracee, address, &[seconds])?;
                }
            }
        }
        self.tally.count(role);
        Ok(())
    }

    /// Passes the kernel a copy, because the original may be read-only or shared with other threads.
    fn shift_deadline(&self, tracee: Tracee, call: &Call, index: usize, words: usize) -> Option<OnExit> {
        let value = call.arguments[index];
        let mut copy = memory::read(tracee, value, words).ok()?;
        let deadline = copy.last_chunk_mut()?;
        let real = shifted(*deadline, NANOSECONDS, -self.millis);
        // Zero disarms a timer, and an invalid time must stay invalid.
        if deadline[0] <= 0 || real[0] <= 0 || !(0..NANOSECONDS).contains(&deadline[1]) {
            return None;
        }
        *deadline = real;
        let scratch = call.stack_pointer.checked_sub(SCRATCH_DISTANCE)?;
        memory::write(tracee, scratch, &copy).ok()?;
        tracee.set_argument(index, scratch).ok()?;
        Some(OnExit::RestoreArgument { index, value })
    }
}

fn is_wall(clock: i32) -> bool {
    WALL_CLOCKS.contains(&clock)
}

fn has_wall_deadline(futex_operation: i32) -> bool {
    futex_operation & libc::FUTEX_CLOCK_REALTIME != 0 || futex_operation & libc::FUTEX_CMD_MASK == libc::FUTEX_LOCK_PI
}

fn timer_clock(Tracee(thread): Tracee, call: &Call) -> Option<i32> {
    let timer = call.arguments[0] as i32;
    if call.number == syscall::TIMERFD_SETTIME {
        let info = fs::read_to_string(format!("/proc/{thread}/fdinfo/{timer}")).ok()?;
        return proc_field(&info, "clockid:")?.parse().ok();
    }
    let timers = format!("\n{}", fs::read_to_string(format!("/proc/{thread}/timers")).ok()?);
    proc_field(timers.split_once(&format!("\nID: {timer}\n"))?.1, "ClockID:")?.parse().ok()
}

fn shifted([seconds, fraction]: [i64; 2], per_second: i64, millis: i64) -> [i64; 2] {
    let fraction = fraction.saturating_add(millis * (per_second / 1000));
    [seconds.saturating_add(fraction.div_euclid(per_second)), fraction.rem_euclid(per_second)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shift_carries_and_does_not_overflow() {
        assert_eq!(shifted([10, 600_000], MICROSECONDS, 1500), [12, 100_000]);
        assert_eq!(shifted([10, 1], NANOSECONDS, -1500), [8, 500_000_001]);
        assert_eq!(shifted([i64::MAX, 0], NANOSECONDS, 1000), [i64::MAX, 0]);
    }
}
