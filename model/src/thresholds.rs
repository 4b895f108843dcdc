//! Eviction signals and thresholds, shared by the node agent and `trellis node check`.

use std::collections::BTreeMap;

use crate::quantity::Quantity;

const MIB: u64 = 1 << 20;

/// A resource whose shortage evicts Pods. Memory is relieved first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Signal {
    Memory,
    Pids,
    DiskBytes,
    DiskInodes,
}

impl Signal {
    /// In the order of relief.
    pub const ALL: [Self; 4] = [Self::Memory, Self::Pids, Self::DiskBytes, Self::DiskInodes];

    /// As in the kubelet's flags.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory.available",
            Self::Pids => "pid.available",
            Self::DiskBytes => "nodefs.available",
            Self::DiskInodes => "nodefs.inodesFree",
        }
    }

    /// As in eviction messages.
    pub fn resource(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Pids => "pids",
            Self::DiskBytes => "ephemeral-storage",
            Self::DiskInodes => "inodes",
        }
    }

    /// Whether a shortage is DiskPressure.
    pub fn is_disk(self) -> bool {
        matches!(self, Self::DiskBytes | Self::DiskInodes)
    }

    /// An amount of this resource, for messages.
    pub fn format(self, amount: u64) -> String {
        match self {
            Self::Pids | Self::DiskInodes => amount.to_string(),
            _ if amount >= 10 * MIB => format!("{}Mi", amount / MIB),
            _ if amount > 0 => format!("{}Ki", amount.div_ceil(1024)),
            _ => "0".to_owned(),
        }
    }

    /// The kubelet has none for PIDs, and no cap for the disk.
    pub fn default_threshold(self, capacity: u64) -> u64 {
        match self {
            Self::Memory => 100 * MIB,
            Self::Pids => capacity / 10,
            // A tenth of a large disk still holds many images.
            Self::DiskBytes => (capacity / 10).min(10 << 30),
            Self::DiskInodes => capacity / 20,
        }
    }

    /// Parses the form that flags have.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let known = Self::ALL.into_iter().find(|signal| signal.name() == text);
        known.ok_or_else(|| ConfigError::UnknownSignal(text.to_owned()))
    }
}

/// Why an eviction flag is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum ConfigError {
    #[error("{0:?} must have the form NAME{1}VALUE")]
    Syntax(String, char),
    #[error("unknown signal {0:?}; use memory.available, nodefs.available, nodefs.inodesFree or pid.available")]
    UnknownSignal(String),
    #[error("cannot reserve {0:?}; use memory or pid")]
    UnknownResource(String),
    #[error("{0} is given twice")]
    Duplicate(String),
    #[error("{0:?} must be a quantity that is not negative, such as 500Mi, or a percentage from 0% to 100%")]
    Amount(String),
    #[error("{0:?} {1}")]
    Duration(String, String),
    #[error("the soft threshold for {0} needs an entry in --eviction-soft-grace-period")]
    NoGracePeriod(&'static str),
}

/// A quantity, or a share of the capacity.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum Amount {
    Absolute(u64),
    Percent(f64),
}

impl Amount {
    /// Parses the form that flags have.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        let invalid = || ConfigError::Amount(text.to_owned());
        let Some(number) = text.strip_suffix('%') else {
            let quantity = Quantity::parse(text).map_err(|_| invalid())?;
            return u64::try_from(quantity.value()).map(Self::Absolute).map_err(|_| invalid());
        };
        match number.parse::<f64>() {
            // As for the kubelet, both ends mean "off".
            Ok(100.0) => Ok(Self::Absolute(0)),
            Ok(percent) if (0.0..100.0).contains(&percent) => Ok(Self::Percent(percent)),
            _ => Err(invalid()),
        }
    }

    /// Resolves a percentage.
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Absolute(amount) => amount,
            Self::Percent(percent) => (capacity as f64 * percent / 100.0) as u64,
        }
    }
}

/// The value of a flag.
pub type BySignal<T> = BTreeMap<Signal, T>;

/// Parses `NAME<separator>VALUE,...`.
pub fn list<T>(
    text: &str,
    separator: char,
    name: fn(&str) -> Result<Signal, ConfigError>,
    value: fn(&str) -> Result<T, ConfigError>,
) -> Result<BySignal<T>, ConfigError> {
    let mut parsed = BTreeMap::new();
    for item in text.split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let (left, right) = item.split_once(separator).ok_or_else(|| ConfigError::Syntax(item.into(), separator))?;
        if parsed.insert(name(left.trim())?, value(right.trim())?).is_some() {
            return Err(ConfigError::Duplicate(left.to_owned()));
        }
    }
    Ok(parsed)
}

/// Parses a list such as `memory.available<500Mi,nodefs.available<5%`.
pub fn thresholds(text: &str) -> Result<BySignal<Amount>, ConfigError> {
    list(text, '<', Signal::parse, Amount::parse)
}
