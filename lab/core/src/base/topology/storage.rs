//! Where a lab's new claims get their volumes.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use trellis_model::names::check_dns1123_subdomain;

use crate::{Error, Result};

/// The StorageClass that always has network disks.
pub const NETWORK_DISK_CLASS: &str = "network-disk";
/// The most StorageClasses that `--class` can add to a lab.
const MAX_CLASSES: usize = 32;

/// The kind of volume that a new claim gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Storage {
    /// A directory on one node's disk.
    #[default]
    Local,
    /// A [network disk](crate::backend::network_disks).
    Network,
}

/// The error of parsing a [`Storage`].
#[derive(Debug, thiserror::Error)]
#[error("expected network or local")]
#[non_exhaustive]
pub struct InvalidStorage;

impl Storage {
    pub(super) fn is_local(&self) -> bool {
        *self == Self::Local
    }
}

impl FromStr for Storage {
    type Err = InvalidStorage;

    fn from_str(text: &str) -> Result<Self, InvalidStorage> {
        match text {
            "local" => Ok(Self::Local),
            "network" => Ok(Self::Network),
            _ => Err(InvalidStorage),
        }
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Local => "local",
            Self::Network => "network",
        })
    }
}

/// Appends the names that `classes` lacks.
pub(crate) fn add_classes(classes: &mut Vec<String>, names: &[String]) -> Result<()> {
    for name in names {
        if let Some(problem) = check_dns1123_subdomain(name).first() {
            return Err(Error::format(format!("class name {name:?}"), problem));
        }
        if name == NETWORK_DISK_CLASS {
            return Err(Error::format(format!("class name {name:?}"), "this is the lab's own class for network disks"));
        }
        if !classes.contains(name) {
            classes.push(name.clone());
        }
    }
    if classes.len() > MAX_CLASSES {
        return Err(Error::format(format!("{} classes", classes.len()), format!("the limit is {MAX_CLASSES}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::base::topology::{Options, Topology};

    #[test]
    fn flags_override_the_mode_of_the_file_and_add_to_its_classes() {
        let parse = |text, options: &Options| Topology::parse(text, false, "lab.yaml", options);
        let text = "storage: network\nstorage_classes: [gp3]\n";
        assert_eq!(parse(text, &Options::default()).unwrap().storage, Storage::Network);
        let storage_classes = ["standard", "gp3"].map(str::to_owned).to_vec();
        let options = Options { storage: Some(Storage::Local), storage_classes, ..Options::default() };
        let topology = parse(text, &options).unwrap();
        assert_eq!(topology.storage, Storage::Local);
        assert_eq!(topology.storage_classes, ["gp3", "standard"]);

        let many: Vec<String> = (0..=MAX_CLASSES).map(|number| format!("c{number}")).collect();
        for (text, expected) in [
            ("workers: 1\nstorage: nfs", "lab.yaml:2: storage: unknown variant `nfs`"),
            ("storage_classes: [GP3]", "lab.yaml:1: storage_classes: class name \"GP3\""),
            ("storage_classes: [network-disk]", "the lab's own class"),
            (&format!("storage_classes: {many:?}"), "the limit is 32"),
        ] {
            let error = Topology::parse(text, false, "lab.yaml", &Options::default()).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
