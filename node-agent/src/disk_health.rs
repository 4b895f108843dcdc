//! Finds out whether the data directory's disk is read-only, failing or hanging, by writing to it.
//!
//! A full disk is the business of eviction, and a busy one is not hanging while its device completes writes.
//! A hanging disk can block all of the agent's workers and its log, so the monitor has its own thread and connection,
//! and logs nothing.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use trellis_model::evacuation::Evacuation;
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;
use trellis_proto::tls::ClientTls;

use crate::api::{self, node::DiskHealth};
use crate::context::Context;
use crate::state::reserve::{Probe, write_through};

const IDLE_PERIOD: Duration = Duration::from_secs(10);
/// On a healthy disk with nothing to do, only one of so many probes writes data, which spares flash memory.
const PROBES_PER_BLOCK: u64 = 6;
/// Columns of a block device's `stat`.
const COMPLETED_WRITES: usize = 4;
const IN_FLIGHT: usize = 8;
/// Between probes after an error, and between looks at a probe that has not returned.
const ALERT_PERIOD: Duration = Duration::from_secs(2);
/// So many probes must succeed in a row before an error is forgotten.
const PROBES_TO_RECOVER: u32 = 5;
/// With [`IDLE_PERIOD`], this is less than the time after which systemd's watchdog ends a blocked agent.
const HANG_AFTER: Duration = Duration::from_secs(30);
/// For a file system without device statistics, such as btrfs, where a busy disk looks the same.
const HANG_WITHOUT_STATISTICS_AFTER: Duration = Duration::from_secs(120);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Fault {
    #[error("is read-only")]
    ReadOnly,
    #[error("fails writes: {0}")]
    Failing(Errno),
    #[error("hangs: it has stopped completing writes")]
    Hanging,
}

impl Fault {
    /// A lack of space, memory or file descriptors is not the disk's fault.
    fn of(probe: io::Result<()>) -> Option<Self> {
        // File systems report corruption as EUCLEAN or EBADMSG, and the block layer a medium error as ENODATA.
        const FAILURES: [Errno; 10] = [
            Errno::IO,
            Errno::UCLEAN,
            Errno::BADMSG,
            Errno::NODATA,
            Errno::NODEV,
            Errno::NXIO,
            Errno::NOLINK,
            Errno::NOTCONN,
            Errno::REMOTEIO,
            Errno::TIMEDOUT,
        ];
        match Errno::from_io_error(&probe.err()?)? {
            Errno::ROFS => Some(Self::ReadOnly),
            errno => FAILURES.contains(&errno).then_some(Self::Failing(errno)),
        }
    }

    fn describe(self, data_dir: &Path) -> String {
        format!("the disk of {} {self}", data_dir.display())
    }
}

/// The verdict on a series of probes. It counts periods, not the clock, so that a paused machine has no hang.
#[derive(Debug, Default)]
struct Verdict {
    fault: Option<Fault>,
    /// The probes that have yet to succeed since the last error.
    probation: u32,
    stalled_for: Duration,
    completed_writes: Option<u64>,
}

impl Verdict {
    /// A request in flight may be one that hangs.
    fn next_probe(&self, number: u64, in_flight: u64) -> Probe {
        let is_quiet = self.probation == 0 && in_flight == 0;
        if is_quiet && !number.is_multiple_of(PROBES_PER_BLOCK) { Probe::Empty } else { Probe::Block }
    }

    /// One error alone is not a failure.
    fn on_result(&mut self, error: Option<Fault>) {
        self.stalled_for = Duration::ZERO;
        if error.is_some() {
            self.fault = error.filter(|_| self.probation > 0);
            self.probation = PROBES_TO_RECOVER;
        } else {
            self.probation = self.probation.saturating_sub(1);
            self.fault = self.fault.filter(|_| self.probation > 0);
        }
    }

    /// The probe has taken another [`ALERT_PERIOD`].
    fn on_delay(&mut self, completed_writes: Option<u64>) {
        let has_progressed = std::mem::replace(&mut self.completed_writes, completed_writes) != completed_writes;
        self.stalled_for = if has_progressed { Duration::ZERO } else { self.stalled_for + ALERT_PERIOD };
        let limit = if completed_writes.is_some() { HANG_AFTER } else { HANG_WITHOUT_STATISTICS_AFTER };
        if self.stalled_for >= stretched(limit) {
            self.fault = Some(Fault::Hanging);
            self.probation = PROBES_TO_RECOVER;
        }
    }
}

/// Monitors the disk for as long as the result is kept.
pub(crate) fn start(ctx: Arc<Context>, tls: ClientTls) -> io::Result<DiskHealth> {
    let device = ctx.data_dir.metadata()?.dev();
    let statistics = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
    let (health, receiver) = watch::channel(Ok(()));
    let monitor = Monitor { ctx, tls, statistics: statistics.into(), health };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("disk-health".into()).spawn(move || runtime.block_on(monitor.run()))?;
    Ok(receiver)
}

struct Monitor {
    ctx: Arc<Context>,
    tls: ClientTls,
    statistics: PathBuf,
    health: watch::Sender<Result<(), String>>,
}

impl Monitor {
    async fn run(self) {
        let mut verdict = Verdict::default();
        for number in (0..).take_while(|_| !self.health.is_closed()) {
            let kind = verdict.next_probe(number, self.statistic(IN_FLIGHT).unwrap_or(0));
            let data_dir = self.ctx.data_dir.clone();
            let mut probe = tokio::task::spawn_blocking(move || write_through(&data_dir, kind));
            let result = loop {
                if let Ok(result) = timeout(ALERT_PERIOD, &mut probe).await {
                    break result;
                }
                verdict.on_delay(self.statistic(COMPLETED_WRITES));
                self.publish(verdict.fault).await;
            };
            verdict.on_result(result.ok().and_then(Fault::of));
            self.publish(verdict.fault).await;
            sleep(if verdict.probation > 0 { ALERT_PERIOD } else { IDLE_PERIOD }).await;
        }
    }

    fn statistic(&self, column: usize) -> Option<u64> {
        std::fs::read_to_string(&self.statistics).ok()?.split_whitespace().nth(column)?.parse().ok()
    }

    async fn publish(&self, fault: Option<Fault>) {
        let health = fault.map_or(Ok(()), |fault| Err(fault.describe(&self.ctx.data_dir)));
        self.health.send_if_modified(|old| std::mem::replace(old, health.clone()) != health);
        // The Node's reporter may be blocked.
        if let (Some(Fault::Hanging), Err(message)) = (fault, health) {
            // This machine's member probably waits for the same disk, so it comes last.
            let own = format!("https://{}:", self.ctx.host_ip);
            let mut members = self.ctx.conn.endpoints();
            members.sort_by_key(|member| member.starts_with("unix://") || member.starts_with(&own));
            let conn = Connection::new(members, self.tls.clone());
            report(&conn, &self.ctx.node_name, &message).await;
        }
    }
}

/// For an agent that cannot start.
pub(crate) async fn report_once(config_dir: &Path, data_dir: &Path) {
    if let Some(fault) = Fault::of(write_through(data_dir, Probe::Block))
        && let Ok((conn, node)) = api::connect(config_dir)
    {
        report(&conn, &node, &fault.describe(data_dir)).await;
    }
}

/// The next probe, or the agent's next start, repeats a report that fails.
async fn report(conn: &Connection, node: &str, message: &str) {
    let request = api::node::request_evacuation(conn, node, Evacuation::DiskFailure, message);
    drop(timeout(stretched(REPORT_TIMEOUT), request).await);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_not_a_failing_one() {
        let of = |errno: Errno| Fault::of(Err(errno.into()));
        assert_eq!([Errno::ROFS, Errno::IO].map(of), [Some(Fault::ReadOnly), Some(Fault::Failing(Errno::IO))]);
        assert_eq!([Errno::NOSPC, Errno::DQUOT, Errno::MFILE, Errno::NOMEM].map(of), [None; 4]);
    }

    #[test]
    fn an_idle_disk_gets_one_block_a_minute_and_a_suspect_one_gets_every_probe() {
        let blocks = |verdict: &Verdict, in_flight| {
            let hour = 0..3600 / IDLE_PERIOD.as_secs();
            hour.filter(|number| verdict.next_probe(*number, in_flight) == Probe::Block).count()
        };
        let mut verdict = Verdict::default();
        assert_eq!([blocks(&verdict, 0), blocks(&verdict, 1)], [60, 360]);
        verdict.on_result(Some(Fault::Failing(Errno::IO)));
        assert_eq!(blocks(&verdict, 0), 360);
    }

    #[test]
    fn two_errors_are_a_failure_and_five_successes_end_it() {
        for (probes, expected) in [("x.....x.", "........"), ("xx......", ".FFFFF.."), ("x..x....x", "...FFFFFF")] {
            let mut verdict = Verdict::default();
            let verdicts = probes.chars().map(|probe| {
                verdict.on_result((probe == 'x').then_some(Fault::ReadOnly));
                if verdict.fault.is_some() { 'F' } else { '.' }
            });
            assert_eq!(verdicts.collect::<String>(), expected, "{probes}");
        }
    }

    #[test]
    fn a_slow_probe_is_a_hang_only_if_the_device_makes_no_progress() {
        let hangs_after = |completed_writes: fn(u64) -> Option<u64>| {
            let mut verdict = Verdict::default();
            let periods = (1..10_000_u32).find(|period| {
                verdict.on_delay(completed_writes((*period).into()));
                verdict.fault == Some(Fault::Hanging)
            });
            periods.map(|periods| ALERT_PERIOD * periods)
        };
        assert_eq!(hangs_after(|period| Some(period / 10)), None);
        assert_eq!(hangs_after(|_| Some(7)), Some(stretched(HANG_AFTER) + ALERT_PERIOD));
        assert_eq!(hangs_after(|_| None), Some(stretched(HANG_WITHOUT_STATISTICS_AFTER)));
    }
}
