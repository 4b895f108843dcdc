//! The metrics of one scrape, and those that every daemon has.

use std::fs;
use std::sync::atomic::AtomicU64;

#[cfg(target_os = "linux")]
use procfs::{
    CurrentSI as _, KernelStats,
    process::{LimitValue, Process},
};
use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Metric, Registry};

use crate::tls::Credentials;

/// The unit of the times in `/proc`, on every architecture that Trellis supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// The metrics of one scrape. Help texts have no final period, and counter names no `_total`: both are appended.
#[derive(Debug, Default)]
pub struct Metrics(Registry);

impl Metrics {
    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl TryInto<i64>) {
        self.add(name, help, ConstGauge::new(value.try_into().unwrap_or(i64::MAX)));
    }

    /// Adds a gauge with a fraction.
    pub fn float(&mut self, name: &str, help: &str, value: f64) {
        self.add(name, help, ConstGauge::new(value));
    }

    /// Adds a counter.
    pub fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.add(name, help, ConstCounter::new(value));
    }

    /// Adds a gauge for each value of `label`. Characters that would need escaping are replaced.
    pub fn gauges<L: AsRef<str>, V: TryInto<u64>>(
        &mut self,
        name: &str,
        help: &str,
        label: &'static str,
        values: impl IntoIterator<Item = (L, V)>,
    ) {
        let family = Family::<[(&'static str, String); 1], Gauge<u64, AtomicU64>>::default();
        for (text, value) in values {
            let labels = [(label, text.as_ref().replace(['"', '\\', '\n'], "_"))];
            family.get_or_create(&labels).set(value.try_into().unwrap_or(0));
        }
        self.add(name, help, family);
    }

    /// Adds when the daemon's certificate expires.
    pub fn certificate(&mut self, credentials: &Credentials) {
        if let Ok((_, certificate)) = x509_parser::parse_x509_certificate(&credentials.certificate_der()) {
            let help = "When the daemon's certificate expires, as Unix time";
            self.gauge(
                "trellis_certificate_expiry_timestamp_seconds",
                help,
                certificate.validity().not_after.timestamp(),
            );
        }
    }

    /// Adds a metric that the daemon updates itself, such as a histogram.
    pub fn add(&mut self, name: &str, help: &str, metric: impl Metric) {
        self.0.register(name, help, metric);
    }

    /// The Prometheus text format.
    ///
    /// # Errors
    /// A metric cannot be encoded.
    pub fn encode(&self) -> Result<String, std::fmt::Error> {
        let mut text = String::new();
        prometheus_text::encode(&mut text, &self.0)?;
        Ok(text)
    }

    /// The version, and the standard process metrics as far as `/proc` shows them.
    #[must_use]
    pub fn of_process() -> Self {
        let mut metrics = Self::default();
        metrics.gauges("trellis_build_info", "The daemon's version", "version", [(crate::version::program(), 1_u8)]);
        #[cfg(target_os = "linux")]
        if let Ok(process) = Process::myself() {
            metrics.add_process(&process);
        }
        metrics
    }

    #[cfg(target_os = "linux")]
    fn add_process(&mut self, process: &Process) {
        let seconds = |ticks: u64| ticks as f64 / TICKS_PER_SECOND;
        if let Ok(stat) = process.stat() {
            let cpu = ConstCounter::new(seconds(stat.utime + stat.stime));
            self.add("process_cpu_seconds", "User and system CPU time", cpu);
            if let Ok(kernel) = KernelStats::current() {
                let started = kernel.btime as f64 + seconds(stat.starttime);
                self.float("process_start_time_seconds", "When the process started, as Unix time", started);
            }
        }
        if let Some(kib) = process.status().ok().and_then(|status| status.vmrss) {
            self.float("process_resident_memory_bytes", "Resident memory", kib as f64 * 1024.0);
        }
        if let Ok(LimitValue::Value(limit)) = process.limits().map(|limits| limits.max_open_files.soft_limit) {
            self.float("process_max_fds", "The limit of open file descriptors", limit as f64);
        }
        // Before Linux 6.2, `Process::fd_count` also counts `.` and `..`.
        if let Ok(open) = fs::read_dir("/proc/self/fd") {
            self.gauge("process_open_fds", "Open file descriptors", open.count());
        }
    }
}
