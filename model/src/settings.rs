//! Cluster settings: named values that an administrator changes while the cluster runs.
//!
//! To add one, declare a [`Setting`] and list it in [`ALL`]. The API and the CLI need no change. Values are stored as
//! text under the setting's name, so a name must never change.

pub mod oidc;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::backup_location::{InvalidUrl, Location};
use crate::batch::Schedule;
use crate::dual_stack::{RangeError, Ranges, Requested};
use crate::duration::Syntax;
use crate::names;
use crate::s3::{self, InvalidAddress};
use crate::tunnel::{Mode, UnknownMode};
use crate::virtual_ip::{self, Pool, PoolError};

/// The longest value, in bytes.
pub(crate) const MAX_VALUE_BYTES: usize = 1024;
const HOUR: u64 = 3600;

/// Every setting, in the order in which they are listed.
pub const ALL: &[&dyn Definition] = &[
    &NODE_MONITOR_GRACE_PERIOD,
    &NODE_FAILOVER_DELAY,
    &NODE_LOST_TIMEOUT,
    &NODE_NOT_READY_GRACE,
    &NODE_FLAP_WINDOW,
    &NODE_FLAP_BACKOFF,
    &NODE_FLAP_BACKOFF_MAX,
    &FENCE_MARGIN,
    &RESET_LOST_CONNECTIONS,
    &POD_NETWORK,
    &IPV6,
    &ADJUST_HOST_NETWORK,
    &PATH_PROBES,
    &BUILTIN_LOAD_BALANCER,
    &LOAD_BALANCER_POOL,
    &API_ADDRESS,
    &ALLOW_UNSAFE_SYSCTLS,
    &VOLUME_TRASH_TTL,
    &IMAGE_SHARING,
    &SPARE_IMAGES,
    &BACKUP_SCHEDULE,
    &BACKUP_VOLUMES,
    &BACKUP_RETENTION,
    &BACKUP_STALL_TIMEOUT,
    &BACKUP_DESTINATION,
    &BACKUP_PASSPHRASE_SECRET,
    &BACKUP_S3_ENDPOINT,
    &BACKUP_S3_REGION,
    &BACKUP_S3_SECRET,
    &BACKUP_S3_COPY,
    &oidc::ISSUER_URL,
    &oidc::CLIENT_ID,
    &oidc::CA_CONFIG_MAP,
    &oidc::USERNAME_CLAIM,
    &oidc::USERNAME_PREFIX,
    &oidc::GROUPS_CLAIM,
    &oidc::GROUPS_PREFIX,
    &oidc::REQUIRED_CLAIMS,
];

/// If not zero, a node is dead once its agent has been silent for this long, and gossip has no say.
pub const NODE_MONITOR_GRACE_PERIOD: Setting<Duration> = Setting {
    name: "node-monitor-grace-period",
    default: "0s",
    help: "Detect dead nodes as Kubernetes does, only after this long without a heartbeat; 0s uses gossip",
    parse: |text| duration(text, 0..=HOUR),
};

/// How long a node is dead before its Pods are replaced.
pub const NODE_FAILOVER_DELAY: Setting<Duration> = Setting {
    name: "node-failover-delay",
    default: "0s",
    help: "Time from a node's loss until ReplicaSets replace its Pods",
    parse: |text| duration(text, 0..=HOUR),
};

/// The `tolerationSeconds` that a new Pod gets for lost nodes, unless it has its own.
pub const NODE_LOST_TIMEOUT: Setting<Duration> = Setting {
    name: "node-lost-timeout",
    default: "5m",
    help: "Time that Pods stay on a lost node; the default tolerationSeconds of new Pods",
    parse: |text| duration(text, 0..=168 * HOUR),
};

/// How long a node may be NotReady before it counts as lost.
pub const NODE_NOT_READY_GRACE: Setting<Duration> = Setting {
    name: "node-not-ready-grace",
    default: "40s",
    help: "Time until a node that is NotReady, but not dead, counts as lost",
    parse: |text| duration(text, 1..=HOUR),
};

/// How long a node must stay up for its earlier failures to be forgotten.
pub const NODE_FLAP_WINDOW: Setting<Duration> = Setting {
    name: "node-flap-window",
    default: "30s",
    help: "A node is flapping if it fails again within this time of its recovery",
    parse: |text| duration(text, 0..=24 * HOUR),
};

/// The first backoff of a flapping node.
pub const NODE_FLAP_BACKOFF: Setting<Duration> = Setting {
    name: "node-flap-backoff",
    default: "5s",
    help: "Time that a flapping node is held back; doubles with each failure, 0s turns it off",
    parse: |text| duration(text, 0..=HOUR),
};

/// The limit of [`NODE_FLAP_BACKOFF`].
pub const NODE_FLAP_BACKOFF_MAX: Setting<Duration> = Setting {
    name: "node-flap-backoff-max",
    default: "2m",
    help: "Longest time that a flapping node is held back",
    parse: |text| duration(text, 0..=24 * HOUR),
};

/// How long a fenced Pod's processes may take to die.
pub const FENCE_MARGIN: Setting<Duration> = Setting {
    name: "fence-margin",
    default: "3s",
    help: "Added to a Pod's trellis.dev/fence-after before the Pod is replaced",
    parse: |text| duration(text, 1..=HOUR),
};

/// Whether the peers of a Pod that was given up get an error, instead of waiting for it.
pub const RESET_LOST_CONNECTIONS: Setting<bool> = Setting {
    name: "reset-lost-connections",
    default: "true",
    help: "Whether TCP connections to a dead node's replaced or removed Pods are reset; in Kubernetes they hang",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// Whether netd may change what other software on a node has configured.
pub const ADJUST_HOST_NETWORK: Setting<bool> = Setting {
    name: "adjust-host-network",
    default: "true",
    help: "Whether nodes exempt Pod traffic from Docker's and Tailscale's rules, and keep forwarding on for their interface",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// Whether netd sends and answers path probes.
pub const PATH_PROBES: Setting<bool> = Setting {
    name: "path-probes",
    default: "true",
    help: "Whether nodes probe the path of Pods' packets, and prefer the endpoints and nodes that answer",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// How Pod traffic travels between nodes.
pub const POD_NETWORK: Setting<Mode> = Setting {
    name: "pod-network",
    default: "auto",
    help: "Pod traffic between nodes: auto (direct where possible, else VXLAN), vxlan or wireguard",
    parse: |text| text.parse().map_err(|why: UnknownMode| why.to_string()),
};

/// The IPv6 ranges of Pods and Services. Read them with [`Settings::ipv6`].
pub const IPV6: Setting<Requested> = Setting {
    name: "ipv6",
    default: "off",
    help: "IPv6 for Pods and Services: auto (private ranges), or POD_RANGE,SERVICE_RANGE; cannot be changed once it is on",
    parse: |text| text.parse().map_err(|why: RangeError| why.to_string()),
};

/// Whether LoadBalancer Services without a class get the nodes' addresses.
pub const BUILTIN_LOAD_BALANCER: Setting<bool> = Setting {
    name: "builtin-load-balancer",
    default: "true",
    help: "Whether LoadBalancer Services get addresses from Trellis; false leaves them to another controller",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// The virtual IPs of LoadBalancer Services. While it is empty, they share the nodes' addresses.
pub const LOAD_BALANCER_POOL: Setting<Pool> = Setting {
    name: "load-balancer-pool",
    default: "none",
    help: "Virtual IPs for LoadBalancer Services: unused ranges (FIRST-LAST) or CIDRs of the nodes' LAN",
    parse: |text| text.parse().map_err(|why: PoolError| why.to_string()),
};

/// The virtual IP of the control plane.
pub const API_ADDRESS: Setting<Option<Ipv4Addr>> = Setting {
    name: "api-address",
    default: "none",
    help: "Virtual IP for the API: an unused address of the nodes' LAN",
    parse: |text| match text {
        "none" => Ok(None),
        _ => virtual_ip::parse_address(text).map(Some).map_err(|why| why.to_string()),
    },
};

/// Whether Pods may set every namespaced sysctl. The default is for upgraded clusters: a new one sets it to false.
pub const ALLOW_UNSAFE_SYSCTLS: Setting<bool> = Setting {
    name: "allow-unsafe-sysctls",
    default: "true",
    help: "Whether Pods may set unsafe sysctls that their node's --allowed-unsafe-sysctls does not list",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// How long nodes keep deleted and replaced volume data.
pub const VOLUME_TRASH_TTL: Setting<Duration> = Setting {
    name: "volume-trash-ttl",
    default: "24h",
    help: "Time that deleted or replaced volume data stays in the trash; 0 turns the trash off and empties it",
    parse: |text| if text == "0" { Ok(Duration::ZERO) } else { duration(text, 0..=8760 * HOUR) },
};

/// Whether nodes copy images from each other.
pub const IMAGE_SHARING: Setting<bool> = Setting {
    name: "image-sharing",
    default: "true",
    help: "Whether nodes copy images from each other; false also turns spare-images off",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// Whether workloads' images are kept on a second node.
pub const SPARE_IMAGES: Setting<bool> = Setting {
    name: "spare-images",
    default: "true",
    help: "Whether each workload's images are kept on another node that could run it",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// When the leader writes a backup; `None` if it never does.
pub const BACKUP_SCHEDULE: Setting<Option<Schedule>> = Setting {
    name: "backup-schedule",
    default: "off",
    help: "When the leader writes a backup: a cron schedule in UTC, such as @daily, or off",
    parse: backup_schedule,
};

/// Whether scheduled backups include the provisioned volumes.
pub const BACKUP_VOLUMES: Setting<bool> = Setting {
    name: "backup-volumes",
    default: "true",
    help: "Whether scheduled backups include volumes, whose Pods are frozen while they are read",
    parse: |text| text.parse().map_err(|_| "must be true or false".to_owned()),
};

/// The value of [`BACKUP_RETENTION`] while it is `off`.
pub const KEEP_ALL_BACKUPS: usize = usize::MAX;

/// How many scheduled backups stay in a member's directory.
pub const BACKUP_RETENTION: Setting<usize> = Setting {
    name: "backup-retention",
    default: "7",
    help: "Number of scheduled backups to keep; off deletes nothing, as an append-only server needs",
    parse: |text| {
        if text == "off" {
            return Ok(KEEP_ALL_BACKUPS);
        }
        let count = text.parse().ok().filter(|count| (1..=1000).contains(count));
        count.ok_or_else(|| "must be a number from 1 to 1000, or off".to_owned())
    },
};

/// How long a scheduled backup waits for a restic repository or a directory that does not answer.
pub const BACKUP_STALL_TIMEOUT: Setting<Duration> = Setting {
    name: "backup-stall-timeout",
    default: "2m",
    help: "Time without progress after which a scheduled backup to a directory or a restic repository fails",
    parse: |text| duration(text, 10..=24 * HOUR),
};

/// Where scheduled backups are written.
pub const BACKUP_DESTINATION: Setting<BackupDestination> = Setting {
    name: BACKUP_DIRECTORY.name,
    default: BACKUP_DIRECTORY.default,
    help: "Where scheduled backups go: s3://BUCKET/PATH, restic:REPOSITORY, or a directory on each member; auto is in its data directory",
    parse: backup_destination,
};

/// The value of [`BACKUP_DESTINATION`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupDestination {
    /// `backups` in the member's data directory.
    #[default]
    Auto,
    /// An absolute path on the member that leads.
    Directory(PathBuf),
    /// A prefix in a bucket.
    S3(s3::Url),
    /// A restic repository: an absolute path on the member that leads, or a server.
    Restic(String),
}

/// [`BACKUP_DESTINATION`], if it is an absolute path.
pub(crate) const BACKUP_DIRECTORY: Setting<Option<PathBuf>> = Setting {
    name: "backup-directory",
    default: "auto",
    help: "Directory for scheduled backups on each member; auto is backups/ in its data directory",
    parse: backup_directory,
};

/// The name of the Secret with the passphrase of scheduled backups.
pub const BACKUP_PASSPHRASE_SECRET: Setting<String> = Setting {
    name: "backup-passphrase-secret",
    default: "backup-passphrase",
    help: "Secret in kube-system whose key \"passphrase\" encrypts scheduled backups",
    parse: secret_name,
};

/// The server of scheduled backups in S3; `None` for AWS.
pub const BACKUP_S3_ENDPOINT: Setting<Option<s3::Endpoint>> = Setting {
    name: "backup-s3-endpoint",
    default: "aws",
    help: "URL of the S3 server for scheduled backups, or aws",
    parse: |text| match text {
        "aws" => Ok(None),
        _ => text.parse().map(Some).map_err(|why: InvalidAddress| why.to_string()),
    },
};

/// The region of scheduled backups in S3.
pub const BACKUP_S3_REGION: Setting<s3::Region> = Setting {
    name: "backup-s3-region",
    default: s3::Region::DEFAULT,
    help: "Region of the bucket for scheduled backups",
    parse: |text| text.parse().map_err(|why: InvalidAddress| why.to_string()),
};

/// The name of the Secret with the credentials of scheduled backups in S3.
pub const BACKUP_S3_SECRET: Setting<String> = Setting {
    name: "backup-s3-secret",
    default: "backup-s3",
    help: "Secret in kube-system with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    parse: secret_name,
};

/// Where each scheduled backup is uploaded once it is on the leader's disk.
pub const BACKUP_S3_COPY: Setting<Option<s3::Url>> = Setting {
    name: "backup-s3-copy",
    default: "off",
    help: "Where scheduled backups are uploaded after they are written to backup-directory: s3://BUCKET/PATH, or off",
    parse: |text| match text {
        "off" => Ok(None),
        _ => text.parse().map(Some).map_err(|why: InvalidAddress| why.to_string()),
    },
};

fn secret_name(text: &str) -> Result<String, String> {
    match names::check_dns1123_subdomain(text).into_iter().next() {
        None => Ok(text.to_owned()),
        Some(why) => Err(format!("must be the name of a Secret: {why}")),
    }
}

fn backup_destination(text: &str) -> Result<BackupDestination, String> {
    match Location::parse(text) {
        Location::S3(prefix) => Ok(BackupDestination::S3(prefix)),
        Location::Restic(repository, None) => scheduled_repository(repository),
        // The setting names no backup, so a `#` is part of the repository's path.
        Location::Restic(start, Some(rest)) => scheduled_repository(format!("{start}#{rest}")),
        Location::Invalid(InvalidUrl::Repository) => Err(EXPECTED_REPOSITORY.to_owned()),
        Location::Invalid(why) => Err(why.to_string()),
        Location::File(_) | Location::Stdio => {
            let directory = backup_directory(text).map_err(|why| format!("{why}, or s3://BUCKET/PATH"))?;
            Ok(directory.map_or(BackupDestination::Auto, BackupDestination::Directory))
        }
    }
}

const EXPECTED_REPOSITORY: &str = "must be restic:/PATH, restic:s3:URL or restic:rest:URL, without credentials";

fn scheduled_repository(repository: String) -> Result<BackupDestination, String> {
    // For sftp: and rclone:, restic would start another program.
    let is_allowed = ["/", "s3:", "rest:"].iter().any(|start| repository.starts_with(start));
    if !is_allowed || repository.contains(['@', '?']) || repository.contains(char::is_control) {
        return Err(EXPECTED_REPOSITORY.to_owned());
    }
    Ok(BackupDestination::Restic(repository))
}

fn backup_schedule(text: &str) -> Result<Option<Schedule>, String> {
    if text == "off" {
        return Ok(None);
    }
    if text.contains("TZ") {
        return Err("a time zone is not supported; the schedule is in UTC".to_owned());
    }
    let schedule = Schedule::parse(text)?;
    match schedule.next_after(Timestamp::UNIX_EPOCH, &TimeZone::UTC) {
        Some(_) => Ok(Some(schedule)),
        None => Err("no date matches this schedule".to_owned()),
    }
}

fn backup_directory(text: &str) -> Result<Option<PathBuf>, String> {
    if text == "auto" {
        return Ok(None);
    }
    let climbs = text.split('/').any(|part| part == "..");
    if !text.starts_with('/') || climbs || text.contains(char::is_control) {
        return Err("must be auto, or an absolute path without '..' or control characters".to_owned());
    }
    Ok(Some(text.into()))
}

/// A setting whose value is a `T`.
#[derive(Debug, Clone, Copy)]
pub struct Setting<T> {
    /// Its name in the store and on the command line.
    pub name: &'static str,
    /// Its value until it is set.
    pub default: &'static str,
    /// One line for the CLI.
    pub help: &'static str,
    /// Parses a value. The error says what is expected.
    pub parse: fn(&str) -> Result<T, String>,
}

/// A [`Setting`] of any type.
pub trait Definition: Sync {
    /// [`Setting::name`]
    fn name(&self) -> &'static str;
    /// [`Setting::default`]
    fn default(&self) -> &'static str;
    /// [`Setting::help`]
    fn help(&self) -> &'static str;
    /// Checks a value.
    ///
    /// # Errors
    /// A message that names the setting and what it accepts.
    fn validate(&self, text: &str) -> Result<(), String>;
}

impl<T> Definition for Setting<T> {
    fn name(&self) -> &'static str {
        self.name
    }

    fn default(&self) -> &'static str {
        self.default
    }

    fn help(&self) -> &'static str {
        self.help
    }

    fn validate(&self, text: &str) -> Result<(), String> {
        if text.len() > MAX_VALUE_BYTES {
            return Err(format!("the value for {} is longer than the limit of {MAX_VALUE_BYTES} bytes", self.name));
        }
        let Err(why) = (self.parse)(text) else { return Ok(()) };
        // A user may have given the secret itself instead of a Secret's name.
        if s3::may_hold_credentials(text) || self.name.ends_with("-secret") {
            return Err(format!("invalid value for {}: {why}", self.name));
        }
        Err(format!("invalid value {text:?} for {}: {why}", self.name))
    }
}

/// The setting with this name.
///
/// # Errors
/// A message that lists the known names.
pub fn find(name: &str) -> Result<&'static dyn Definition, String> {
    ALL.iter().copied().find(|setting| setting.name() == name).ok_or_else(|| {
        let known: Vec<_> = ALL.iter().map(|setting| setting.name()).collect();
        let name: String = name.chars().take(64).collect();
        format!("unknown setting {name:?}; the settings are {}", known.join(", "))
    })
}

/// The values that have been set, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings(BTreeMap<String, String>);

impl Settings {
    /// A setting's value. One that this release cannot parse counts as not set.
    pub fn get<T: Default>(&self, setting: &Setting<T>) -> T {
        let set = self.text(setting.name).and_then(|text| (setting.parse)(text).ok());
        set.or_else(|| (setting.parse)(setting.default).ok()).unwrap_or_default()
    }

    /// The cluster's IPv6 ranges; `None` if it has only IPv4.
    pub fn ipv6(&self) -> Option<Ranges> {
        self.text(IPV6.name)?.parse().ok()
    }

    /// The text that a setting was set to.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }
}

impl FromIterator<(String, String)> for Settings {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(values: I) -> Self {
        Self(values.into_iter().collect())
    }
}

/// Parses a duration such as `15s` or `1m30s` that is a whole number of `seconds`.
///
/// # Errors
/// A message that names the range.
pub fn duration(text: &str, seconds: RangeInclusive<u64>) -> Result<Duration, String> {
    let parsed = crate::duration::parse(text, Syntax::Stored).ok().map(|d| d.unsigned_abs());
    parsed.filter(|d| d.subsec_nanos() == 0 && seconds.contains(&d.as_secs())).ok_or_else(|| {
        let show = |s: u64| if s >= HOUR { format!("{}h", s / HOUR) } else { format!("{s}s") };
        let (min, max) = (show(*seconds.start()), show(*seconds.end()));
        format!("must be a duration in whole seconds from {min} to {max}, such as 15s or 1m30s")
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn names_are_unique_and_defaults_are_valid() {
        for setting in ALL {
            assert_eq!(setting.validate(setting.default()), Ok(()));
            assert_eq!(ALL.iter().filter(|other| other.name() == setting.name()).count(), 1);
        }
        assert!(find("nope").err().unwrap().contains("node-lost-timeout"));
    }

    #[test]
    fn durations_are_whole_seconds_within_their_range() {
        for (text, seconds) in [("15s", 15), ("1m30s", 90), ("1h", 3600), ("1.5m", 90)] {
            assert_eq!(duration(text, 1..=HOUR), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "15", "0s", "-5s", "1500ms", "61m", "PT5S", "5 s", "soon", "99999999999999999999h"] {
            assert!(duration(text, 1..=HOUR).unwrap_err().contains("from 1s to 1h"), "{text}");
        }
    }

    #[test]
    fn backup_settings_refuse_values_that_would_lose_backups() {
        for (name, text) in [("backup-schedule", "0 3 29 2 *"), ("backup-directory", "/mnt/backups")] {
            assert_eq!(find(name).unwrap().validate(text), Ok(()));
        }
        for (name, text, why) in [
            ("backup-schedule", "daily", "5 fields"),
            ("backup-schedule", "0 0 30 2 *", "no date"),
            ("backup-schedule", "TZ=CET 0 3 * * *", "UTC"),
            ("backup-retention", "0", "from 1 to 1000"),
            ("backup-volumes", "yes", "true or false"),
            ("backup-directory", "backups", "absolute"),
            ("backup-directory", "/mnt/../etc", "absolute"),
            ("backup-directory", "restic:sftp:host:/backups", "restic:/PATH"),
            ("backup-directory", "restic:rclone:remote:backups", "restic:/PATH"),
            ("backup-directory", "restic:--password-command=id", "restic:/PATH"),
            ("backup-directory", "restic:backups", "restic:/PATH"),
            ("backup-passphrase-secret", "correct horse", "name of a Secret"),
        ] {
            assert!(find(name).unwrap().validate(text).unwrap_err().contains(why), "{name}={text}");
        }
    }

    #[test]
    fn credentials_are_neither_accepted_nor_quoted() {
        assert_eq!(find("backup-directory").unwrap().validate("s3://bucket/home"), Ok(()));
        assert_eq!(backup_destination("restic:/disk#2"), Ok(BackupDestination::Restic("/disk#2".into())));
        for (name, text) in [
            ("backup-directory", "s3://id:Hunter2@bucket/home"),
            ("backup-s3-endpoint", "https://id:Hunter2@s3.example"),
            ("backup-s3-endpoint", "https://s3.example/?key=Hunter2"),
            ("backup-s3-secret", "Hunter2"),
            ("backup-directory", "restic:rest:https://id:Hunter2@backups.example/"),
        ] {
            assert!(!find(name).unwrap().validate(text).unwrap_err().contains("Hunter2"), "{name}={text}");
        }
    }

    #[test]
    fn an_unset_or_unreadable_value_is_the_default() {
        let with = |text: &str| Settings::from_iter([(FENCE_MARGIN.name.to_owned(), text.to_owned())]);
        let values = [Settings::default(), with("later"), with("9s")].map(|all| all.get(&FENCE_MARGIN).as_secs());
        assert_eq!(values, [3, 3, 9]);
    }
}
