//! What the CLI and the control plane exchange to back up, restore and recover a cluster.
//!
//! A member that has lost quorum cannot be reconfigured through the API, so the CLI, as root on that machine, leaves a
//! [`Request`] in the configuration directory. The control plane claims it by renaming it, rebuilds its data directory,
//! and writes a [`Report`].

use serde::{Deserialize, Serialize};

/// The format of the manifest, the request and the report.
pub const VERSION: u32 = 1;
/// A [`Request`] that the control plane has not seen yet. Deleting it withdraws it.
pub const REQUEST_FILE: &str = "recovery-request.json";
/// A [`Request`] that the control plane is working on.
pub const ACCEPTED_FILE: &str = "recovery-accepted.json";
/// The store's snapshot for [`Source::Backup`].
pub const SNAPSHOT_FILE: &str = "recovery.snapshot";
/// The [`Report`] of the last request.
pub const REPORT_FILE: &str = "recovery-report.json";
/// The [`Loss`] of a salvage, in [`Rebuilt::previous_data`].
pub const LOSS_FILE: &str = "lost-writes.json";

/// Describes a backup, and holds the keys that restoring it needs. Has no `Debug`, so that it cannot be logged.
#[derive(Clone, Serialize, Deserialize)]
pub struct Manifest {
    /// Format version.
    pub version: u32,
    /// The release of the member that made the backup, such as "0.2.0".
    pub release: String,
    /// The cluster's name.
    pub cluster_name: String,
    /// When the backup was taken.
    pub unix_seconds: u64,
    /// The store's revision.
    pub revision: u64,
    /// The number of objects.
    pub objects: u64,
    /// The ranges of Pod IPs.
    pub pod_cidrs: Vec<String>,
    /// The range of cluster IPs.
    pub service_cidr: String,
    /// How long the cluster's certificates are valid.
    pub certificate_lifetime_seconds: u64,
    /// The CA's certificate, PEM.
    pub ca_certificate: String,
    /// The CA's key, sealed with the key-encryption key; base64.
    pub ca_key_sealed: String,
    /// Hex.
    pub key_encryption_key: String,
    /// Hex.
    pub gossip_key: String,
}

/// Where the state of the rebuilt cluster comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    /// The member's own snapshot and log.
    LocalData,
    /// [`SNAPSHOT_FILE`].
    Backup,
}

/// Asks the control plane to become the only member of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// Format version.
    pub version: u32,
    /// Random; repeated in the report.
    pub id: String,
    /// Where the state comes from.
    pub source: Source,
    /// The hashes of this machine's agent and netd keys, as [`crate::pki::request_key`] computes them.
    #[serde(default)]
    pub machine_keys: Vec<String>,
    /// On a new machine: the hash of the key of the `admin` certificate that was issued there.
    #[serde(default)]
    pub administrator_key: Option<String>,
}

/// The result of a [`Request`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Format version.
    pub version: u32,
    /// The request's.
    pub id: String,
    /// After an error, the member's data is unchanged.
    pub result: Result<Rebuilt, String>,
}

/// A cluster that was rebuilt with one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebuilt {
    /// The member's new Raft ID.
    pub member_id: u64,
    /// The number of objects.
    pub objects: u64,
    /// The names of the other former members.
    pub locked_out: Vec<String>,
    /// The directory that holds the member's previous log and snapshot, if it had any.
    pub previous_data: Option<String>,
    /// `None` if the state did not go back in time.
    #[serde(default)]
    pub access: Option<RestoredAccess>,
}

/// Who has access after a restore or a salvage, although it may have been revoked since.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredAccess {
    /// The member's state could be read in full, and its revocations were kept.
    pub kept_revocations: bool,
    /// Such as `user "jane"`. If the revocations were kept, these are only what restored objects bring back.
    pub readmitted: Vec<String>,
    /// The number of entries beyond the limit of that list.
    pub unlisted: usize,
}

impl RestoredAccess {
    /// What the user is told, without control characters.
    pub fn lines(&self) -> Vec<String> {
        let heading = match (self.kept_revocations, self.readmitted.is_empty()) {
            (true, true) => "This member's revocations were kept.",
            (true, false) => "This member's revocations were kept, but restored objects give access back to:",
            (false, _) => {
                "Warning: this machine may lack the cluster's latest revocations; it kept those that it had. These can \
                 log in, as can anyone who got a certificate later, and any unexpired token of a restored ServiceAccount:"
            }
        };
        let mut lines = vec![heading.to_owned()];
        lines.extend(self.readmitted.iter().map(|holder| format!("  {}", holder.replace(char::is_control, " "))));
        if self.unlisted > 0 {
            lines.push(format!("  and {} more", self.unlisted));
        }
        if !self.kept_revocations {
            let advice = "Repeat later revocations with `trellis auth revoke-user` and `trellis cluster admin revoke`, and \
                          later deletions of bindings, token Secrets and Nodes. Earlier join tokens are no longer valid.";
            lines.push(advice.to_owned());
        }
        lines
    }
}

/// A [`Request`] with the fields that were added to its file later.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RequestFile {
    /// What every release reads.
    #[serde(flatten)]
    pub request: Request,
    /// The PersistentVolumes whose data the CLI restores afterwards. No Pod may start on them until then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_volumes: Vec<String>,
    /// For [`Source::LocalData`]: if the log is damaged, keep what precedes the damage.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub salvage: bool,
}

impl RequestFile {
    /// Combines the two.
    pub fn new(request: Request, pending_volumes: Vec<String>) -> Self {
        Self { request, pending_volumes, salvage: false }
    }
}

/// What the salvage of a damaged member left out.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Loss {
    /// Format version.
    pub version: u32,
    /// Each damaged place, with its file.
    pub damage: Vec<String>,
    /// The time of the last write that was kept.
    pub kept_until_unix_millis: u64,
    /// The log entries that were left out and cannot be read, so that their writes are unknown.
    pub unreadable_entries: u64,
    /// The log ends in damage, which may hide further entries.
    pub ends_in_damage: bool,
    /// The log entries that were left out although they can be read.
    pub readable_entries: u64,
    /// The last of their writes to each object, such as "delete Pod default/web".
    pub writes: Vec<String>,
    /// The writes beyond the limit of that list.
    pub unlisted_writes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_holder_gets_one_line() {
        let kept = RestoredAccess { kept_revocations: true, ..RestoredAccess::default() };
        assert_eq!(kept.lines(), ["This member's revocations were kept."]);
        let readmitted = vec!["user \"jane\"".to_owned(), "a\n\x1b[2J".to_owned()];
        let lines = RestoredAccess { kept_revocations: false, readmitted, unlisted: 3 }.lines();
        assert!(lines[0].starts_with("Warning:"), "{lines:?}");
        assert_eq!(lines[1..4], ["  user \"jane\"", "  a  [2J", "  and 3 more"]);
    }
}
