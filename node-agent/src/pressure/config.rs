//! Eviction thresholds and reservations, in the syntax of the kubelet's flags.

use std::time::Duration;

use trellis_model::thresholds::{Amount, BySignal, list, thresholds};
pub use trellis_model::thresholds::{ConfigError, Signal};

const MIB: u64 = 1 << 20;
const MAX_DURATION_SECONDS: u64 = 24 * 60 * 60;

/// When Pods are evicted, and what is withheld from them. These are flags of the agent.
#[derive(Clone, Debug, clap::Args)]
#[command(about = None, long_about = None)]
pub struct EvictionConfig {
    /// Evict at once below these, such as "memory.available<500Mi,nodefs.available<5%"; 0 turns a signal off.
    #[arg(long = "eviction-hard", env = "TRELLIS_EVICTION_HARD", value_name = "THRESHOLDS")]
    #[arg(default_value = "", hide_default_value = true, value_parser = thresholds)]
    hard: BySignal<Amount>,
    /// Evict below these once their grace period has passed.
    #[arg(long = "eviction-soft", env = "TRELLIS_EVICTION_SOFT", value_name = "THRESHOLDS")]
    #[arg(default_value = "", hide_default_value = true, value_parser = thresholds)]
    soft: BySignal<Amount>,
    /// How long each soft threshold must be met, such as "memory.available=1m30s".
    #[arg(long = "eviction-soft-grace-period", env = "TRELLIS_EVICTION_SOFT_GRACE_PERIOD", value_name = "PERIODS")]
    #[arg(default_value = "", hide_default_value = true, value_parser = grace_periods)]
    soft_grace: BySignal<Duration>,
    /// The most time that a Pod gets to stop after a soft threshold.
    #[arg(long = "eviction-max-pod-grace-period", env = "TRELLIS_EVICTION_MAX_POD_GRACE_PERIOD")]
    #[arg(value_name = "SECONDS", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=MAX_DURATION_SECONDS))]
    max_pod_grace_seconds: u64,
    /// How far above its threshold a signal must get before eviction stops, such as "nodefs.available=1Gi".
    #[arg(long = "eviction-minimum-reclaim", env = "TRELLIS_EVICTION_MINIMUM_RECLAIM", value_name = "AMOUNTS")]
    #[arg(default_value = "", hide_default_value = true, value_parser = minimum_reclaims)]
    minimum_reclaim: BySignal<Amount>,
    /// How long a pressure condition outlasts its cause.
    #[arg(long = "eviction-pressure-transition-period", env = "TRELLIS_EVICTION_PRESSURE_TRANSITION_PERIOD")]
    #[arg(value_name = "DURATION", default_value = "30s", value_parser = duration)]
    pub(super) transition_period: Duration,
    /// What Pods cannot use, such as "memory=512Mi,pid=1000"; by default it depends on the node's size.
    #[arg(long = "system-reserved", env = "TRELLIS_SYSTEM_RESERVED", value_name = "AMOUNTS")]
    #[arg(default_value = "", hide_default_value = true, value_parser = reservations)]
    reserved: BySignal<Amount>,
}

impl EvictionConfig {
    /// Checks what involves several flags.
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        match self.soft.keys().find(|signal| !self.soft_grace.contains_key(signal)) {
            Some(signal) => Err(ConfigError::NoGracePeriod(signal.name())),
            None => Ok(()),
        }
    }

    pub(crate) fn hard_threshold(&self, signal: Signal, capacity: u64) -> u64 {
        self.hard.get(&signal).map_or(signal.default_threshold(capacity), |amount| amount.of(capacity))
    }

    /// The threshold and its grace period.
    pub(crate) fn soft_threshold(&self, signal: Signal, capacity: u64) -> Option<(u64, Duration)> {
        Some((self.soft.get(&signal)?.of(capacity), *self.soft_grace.get(&signal)?))
    }

    /// The node reports pressure below this. A soft threshold sets the condition without waiting for its grace period.
    pub(super) fn pressure_threshold(&self, signal: Signal, capacity: u64) -> u64 {
        let soft = self.soft_threshold(signal, capacity).map_or(0, |(threshold, _)| threshold);
        self.hard_threshold(signal, capacity).max(soft)
    }

    pub(super) fn minimum_reclaim(&self, signal: Signal, capacity: u64) -> u64 {
        self.minimum_reclaim.get(&signal).map_or(0, |amount| amount.of(capacity))
    }

    pub(crate) fn max_pod_grace(&self) -> Duration {
        Duration::from_secs(self.max_pod_grace_seconds)
    }

    /// The memory or PIDs that are kept for the daemons and the operating system.
    pub(super) fn reserved(&self, signal: Signal, capacity: u64, is_member: bool) -> u64 {
        if let Some(amount) = self.reserved.get(&signal) {
            // A reservation that leaves nothing would set a limit under which no Pod can start.
            return amount.of(capacity).min(capacity / 10 * 9);
        }
        let default = match signal {
            Signal::Memory if is_member => (capacity / 5).clamp(128 * MIB, 1024 * MIB),
            Signal::Memory => (capacity / 10).clamp(64 * MIB, 512 * MIB),
            Signal::Pids => (capacity / 10).clamp(100, 2000),
            Signal::DiskBytes | Signal::DiskInodes => 0,
        };
        default.min(capacity / 2)
    }
}

fn minimum_reclaims(text: &str) -> Result<BySignal<Amount>, ConfigError> {
    list(text, '=', Signal::parse, Amount::parse)
}

fn grace_periods(text: &str) -> Result<BySignal<Duration>, ConfigError> {
    list(text, '=', Signal::parse, duration)
}

fn reservations(text: &str) -> Result<BySignal<Amount>, ConfigError> {
    let resource = |name: &str| match name {
        "memory" => Ok(Signal::Memory),
        "pid" => Ok(Signal::Pids),
        other => Err(ConfigError::UnknownResource(other.to_owned())),
    };
    list(text, '=', resource, Amount::parse)
}

fn duration(text: &str) -> Result<Duration, ConfigError> {
    let parsed = trellis_model::settings::duration(text, 0..=MAX_DURATION_SECONDS);
    parsed.map_err(|why| ConfigError::Duration(text.to_owned(), why))
}

#[cfg(test)]
pub(crate) mod tests {
    #![allow(clippy::unwrap_used)]
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        config: EvictionConfig,
    }

    fn parse(flags: &str) -> Result<EvictionConfig, clap::Error> {
        Flags::try_parse_from(["agent"].into_iter().chain(flags.split_whitespace())).map(|flags| flags.config)
    }

    pub(crate) fn config(flags: &str) -> EvictionConfig {
        parse(flags).unwrap()
    }

    #[test]
    fn pressure_begins_at_the_higher_threshold() {
        let begins = |flags: &str| config(flags).pressure_threshold(Signal::DiskBytes, 1000);
        let soft = "--eviction-soft-grace-period nodefs.available=1m --eviction-soft nodefs.available";
        assert_eq!(begins(""), 100);
        assert_eq!(begins(&format!("{soft}<30%")), 300);
        assert_eq!(begins(&format!("{soft}<5%")), 100);
        assert_eq!(begins("--eviction-hard nodefs.available<0"), 0);
    }

    #[test]
    fn a_flag_replaces_only_the_defaults_that_it_names() {
        let hard = |flags| Signal::ALL.map(|signal| config(flags).hard_threshold(signal, 1000));
        assert_eq!(hard(""), [100 * MIB, 100, 100, 50]);
        assert_eq!(hard("--eviction-hard memory.available<1Ki,nodefs.available<2.5%"), [1024, 100, 25, 50]);
        assert_eq!(hard("--eviction-hard memory.available<0,pid.available<0%,nodefs.available<100%"), [0, 0, 0, 50]);
        assert_eq!(config("").hard_threshold(Signal::DiskBytes, 4 << 40), 10 << 30);
    }

    #[test]
    fn the_reservation_follows_the_size_and_role_of_the_node() {
        let memory = |flags, mib: u64, is_member| config(flags).reserved(Signal::Memory, mib * MIB, is_member) / MIB;
        assert_eq!([100, 512, 2000, 64_000].map(|mib| memory("", mib, false)), [50, 64, 200, 512]);
        assert_eq!([100, 512, 2000, 64_000].map(|mib| memory("", mib, true)), [50, 128, 400, 1024]);
        assert_eq!(memory("--system-reserved memory=300Mi", 1000, true), 300);
        assert_eq!(memory("--system-reserved memory=5Gi", 1000, true), 900);
    }

    #[test]
    fn an_invalid_flag_names_its_cause() {
        for (flags, cause) in [
            ("--eviction-hard memory.available=1Gi", "must have the form NAME<VALUE"),
            ("--eviction-hard cpu.available<1", "unknown signal \"cpu.available\""),
            ("--eviction-hard memory.available<-1Gi", "not negative"),
            ("--eviction-hard memory.available<101%", "from 0% to 100%"),
            ("--eviction-hard memory.available<NaN%", "from 0% to 100%"),
            ("--eviction-hard pid.available<1,pid.available<2", "given twice"),
            ("--eviction-soft-grace-period memory.available=soon", "must be a duration"),
            ("--system-reserved cpu=1", "use memory or pid"),
        ] {
            let error = parse(flags).unwrap_err().to_string();
            assert!(error.contains(cause), "{flags}: {error}");
        }
        let no_grace = config("--eviction-soft memory.available<1Gi");
        assert_eq!(no_grace.validate(), Err(ConfigError::NoGracePeriod("memory.available")));
    }
}
