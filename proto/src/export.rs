//! What reading volumes meant for their Pods. It travels as JSON in gRPC metadata, which older peers ignore.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Status, Streaming};

/// The limit of one `NodeCaptures.Capture` call.
pub const MAX_VOLUMES_PER_CAPTURE: usize = 1024;
/// Both sides of a `NodeCaptures.Capture` call send this metadata to agree on an additional `prepare` step.
pub const PRECOPY_METADATA: &str = "trellis-precopy";

const KEY: &str = "trellis-export-report-bin";
/// These two keep a report within the size limit of HTTP/2 headers.
const MAX_LISTED: usize = 5;
const MAX_PATH_BYTES: usize = 256;

/// The report of one export, or the sum of those in a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct ExportReport {
    /// How many Pods were frozen.
    pub frozen_pods: u64,
    /// The longest time for which one was frozen.
    pub longest_freeze_millis: u64,
    /// That Pod, as `NAMESPACE/NAME`.
    pub longest_frozen_pod: String,
    /// Up to five nodes that made no local copy, so that their Pods waited for the destination.
    pub nodes_without_room: BTreeSet<String>,
    /// How many mounts inside the volumes were left out.
    pub skipped_mounts: u64,
    /// Up to five of them, as `NODE:PATH`.
    pub skipped_mount_points: Vec<String>,
    /// Up to five Namespaces whose volumes may show different instants.
    pub unsynchronized_namespaces: BTreeSet<String>,
}

impl ExportReport {
    /// Counts a mount, and lists it if the limit allows.
    pub fn skip_mount(&mut self, mount_point: &str) {
        self.skipped_mounts += 1;
        if self.skipped_mount_points.len() < MAX_LISTED {
            let shortened = &mount_point[..mount_point.floor_char_boundary(MAX_PATH_BYTES)];
            self.skipped_mount_points.push(shortened.replace(char::is_control, "?"));
        }
    }

    /// Lists the Namespaces that have several of these claims, each `NAMESPACE/NAME`, as far as the limit allows.
    pub fn check_instants<'a>(&mut self, copied_separately: impl IntoIterator<Item = &'a str>) {
        let mut seen = BTreeSet::new();
        for (namespace, _) in copied_separately.into_iter().filter_map(|claim| claim.split_once('/')) {
            if !seen.insert(namespace) && self.unsynchronized_namespaces.len() < MAX_LISTED {
                self.unsynchronized_namespaces.insert(namespace.to_owned());
            }
        }
    }

    /// Adds the report of another export.
    pub fn merge(&mut self, other: Self) {
        if self.frozen_pods == 0 || other.longest_freeze_millis > self.longest_freeze_millis {
            self.longest_freeze_millis = other.longest_freeze_millis;
            self.longest_frozen_pod = other.longest_frozen_pod;
        }
        self.frozen_pods = self.frozen_pods.saturating_add(other.frozen_pods);
        let room = MAX_LISTED.saturating_sub(self.nodes_without_room.len());
        self.nodes_without_room.extend(other.nodes_without_room.into_iter().take(room));
        self.skipped_mounts = self.skipped_mounts.saturating_add(other.skipped_mounts);
        self.skipped_mount_points.extend(other.skipped_mount_points);
        self.skipped_mount_points.truncate(MAX_LISTED);
    }

    /// Adds the report to a reply's metadata.
    pub fn attach(&self, metadata: &mut MetadataMap) {
        if let Ok(json) = serde_json::to_vec(self) {
            metadata.insert_bin(KEY, MetadataValue::from_bytes(&json));
        }
    }

    /// `None` if the peer sent no report.
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        serde_json::from_slice(&metadata.get_bin(KEY)?.to_bytes().ok()?).ok()
    }

    /// The status OK with the report. tonic sends it as the trailers if it is a response stream's last item.
    pub fn to_trailers(&self) -> Status {
        let mut status = Status::ok("");
        self.attach(status.metadata_mut());
        status
    }

    /// The report of a stream that has ended successfully; empty if the peer sent none.
    pub async fn from_trailers<T>(stream: &mut Streaming<T>) -> Self {
        let trailers = stream.trailers().await.ok().flatten();
        trailers.as_ref().and_then(Self::from_metadata).unwrap_or_default()
    }
}
