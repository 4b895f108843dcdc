//! Tells how long an export or a backup froze Pods, and what it left out.

use std::time::Duration;

use trellis_backup::format::Volume;
use trellis_proto::export::ExportReport;

use crate::output;

/// Writes to stderr, because stdout may carry the data.
pub(crate) fn print(report: &ExportReport) {
    if let Some(freeze) = freeze(report) {
        eprintln!("{}", output::escaped(&freeze));
    }
    for warning in warnings(report) {
        eprintln!("Warning: {}", output::escaped(&warning));
    }
}

/// For the volumes that a restore takes from a backup.
pub(crate) fn warn_of_instants<'a>(volumes: impl IntoIterator<Item = &'a Volume>) {
    let mut report = ExportReport::default();
    report.check_instants(volumes.into_iter().filter_map(Volume::separate_claim));
    print(&report);
}

pub(crate) fn freeze(report: &ExportReport) -> Option<String> {
    let seconds = Duration::from_millis(report.longest_freeze_millis).as_secs_f64();
    let pod = &report.longest_frozen_pod;
    match report.frozen_pods {
        0 => None,
        1 => Some(format!("Pod {pod} was frozen for {seconds:.2} s")),
        pods => Some(format!("{pods} Pods were frozen for up to {seconds:.2} s (longest: {pod})")),
    }
}

pub(crate) fn warnings(report: &ExportReport) -> Vec<String> {
    let mut lines = Vec::new();
    for node in &report.nodes_without_room {
        lines.push(format!("node {node} had no room for a local copy, so Pods stayed frozen during the transfer"));
    }
    for namespace in &report.unsynchronized_namespaces {
        lines.push(format!(
            "the volumes of Namespace {namespace} may have been copied at different instants, as members and nodes \
             before 0.4.0 do; the replicas of a database that was running can disagree after a restore"
        ));
    }
    for mount_point in &report.skipped_mount_points {
        lines.push(format!("the file system mounted at {mount_point} is not part of the volume, and was left out"));
    }
    let unlisted = report.skipped_mounts.saturating_sub(report.skipped_mount_points.len() as u64);
    if unlisted > 0 {
        lines.push(format!("{unlisted} more mounts inside volumes were left out"));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_reports_its_longest_freeze_and_counts_every_omission() {
        let mut total = ExportReport::default();
        assert_eq!((freeze(&total), warnings(&total)), (None, vec![]));
        for (pod, millis) in [("a/web", 20), ("a/db", 1500), ("a/log", 0)] {
            let mut one = ExportReport::default();
            (one.frozen_pods, one.longest_frozen_pod, one.longest_freeze_millis) = (1, pod.to_owned(), millis);
            one.nodes_without_room.insert("n2".to_owned());
            (0..3).for_each(|_| one.skip_mount("n2:/v/share"));
            total.merge(one);
        }
        assert_eq!(freeze(&total).as_deref(), Some("3 Pods were frozen for up to 1.50 s (longest: a/db)"));
        let warnings = warnings(&total);
        assert!(warnings[0].starts_with("node n2 had no room"));
        assert_eq!(warnings[6..], ["4 more mounts inside volumes were left out"]);
    }
}
