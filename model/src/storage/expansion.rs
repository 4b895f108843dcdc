//! Growing a size-limited volume.
//!
//! The controller raises `spec.capacity` and keeps the old size in [`PRE_RESIZE_CAPACITY`]. The node agent, which can
//! write only a volume's status, adds a [`Report`] to `status.message`. The controller removes the annotation once the
//! report names the new capacity.

use k8s_openapi::api::core::v1::PersistentVolume;

use super::{PRE_RESIZE_CAPACITY, capacity, deletion, is_size_limited};
use crate::Quantity;

/// How far the node has got with the volume's current capacity.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Report {
    /// The file system has grown.
    Done,
    /// It can only grow while no Pod uses it.
    NeedsRestart,
    /// The node keeps trying.
    Failed(String),
}

/// The size of the file system, if that is less than the volume's capacity.
pub fn size_before(volume: &PersistentVolume) -> Option<Quantity> {
    let annotation = volume.metadata.annotations.as_ref()?.get(PRE_RESIZE_CAPACITY)?;
    Quantity::parse(annotation).ok().filter(|_| is_size_limited(volume))
}

/// Notes the size that the volume has until its node reports, unless an earlier expansion is unfinished.
pub fn begin(volume: &mut PersistentVolume, old: &PersistentVolume) {
    if is_size_limited(volume) {
        let size = size_before(old).unwrap_or_else(|| capacity(old));
        volume.metadata.annotations.get_or_insert_default().insert(PRE_RESIZE_CAPACITY.to_owned(), size.to_string());
    }
}

/// The node's report. One about another capacity does not count.
pub fn report(volume: &PersistentVolume) -> Option<Report> {
    match deletion::note(volume)?.strip_prefix(&prefix(volume))? {
        DONE => Some(Report::Done),
        NEEDS_RESTART => Some(Report::NeedsRestart),
        other => other.strip_prefix(FAILED).map(|why| Report::Failed(why.to_owned())),
    }
}

/// The volume with the report in its status.
pub fn with_report(volume: &PersistentVolume, report: &Report) -> PersistentVolume {
    let outcome = match report {
        Report::Done => DONE.to_owned(),
        Report::NeedsRestart => NEEDS_RESTART.to_owned(),
        Report::Failed(why) => format!("{FAILED}{why}"),
    };
    let mut reported = volume.clone();
    let note = prefix(volume) + &outcome;
    reported.status.get_or_insert_default().message = deletion::message_with_note(volume, Some(&note));
    reported
}

const DONE: &str = "is complete";
const NEEDS_RESTART: &str = "waits until no Pod uses the volume";
const FAILED: &str = "failed: ";

fn prefix(volume: &PersistentVolume) -> String {
    format!("the expansion to {} ", capacity(volume))
}
