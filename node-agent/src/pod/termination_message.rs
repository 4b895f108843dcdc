//! The message in a terminated container's status, with the kubelet's limits.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use trellis_model::ephemeral::any_container;
use trellis_shim_protocol::ContainerState;

use crate::runtime::shim;
use crate::state::persist::PodDir;
use trellis_shim_protocol::log_file;

const FILE_MAX_BYTES: u64 = 4096;
const LOG_MAX_BYTES: usize = 2048;
const LOG_MAX_RECORDS: usize = 80;
/// Shared equally by a Pod's containers.
const POD_MAX_BYTES: usize = 12 * 1024;
/// Holds the records that the limits allow, even if the first of them has the maximum length.
const LOG_READ_BYTES: u64 = 32 * 1024;

/// The message of a run that a shim's state describes.
pub(super) fn of_state(pod: &Pod, dir: &PodDir, state: &ContainerState, exit_code: i32) -> String {
    let (container, attempt) = shim::labels(state).unwrap_or_default();
    of_run(pod, dir, &container, &state.id, attempt, exit_code)
}

/// The end of the run's message file, or of its log if the policy asks for that.
pub(super) fn of_run(pod: &Pod, dir: &PodDir, container: &str, id: &str, attempt: u32, exit_code: i32) -> String {
    let Some(spec) = &pod.spec else { return String::new() };
    // The container can write to this file, but cannot replace it.
    let mut message = end_of(&dir.containers().join(id).join("termination-log"), FILE_MAX_BYTES).unwrap_or_default();
    let policy = any_container(spec, container).and_then(|container| container.termination_message_policy);
    if message.is_empty() && exit_code != 0 && policy.as_deref() == Some("FallbackToLogsOnError") {
        message = log_tail(&dir.log(container, attempt));
    }
    let others = spec.init_containers.iter().flatten().count() + spec.ephemeral_containers.iter().flatten().count();
    message.truncate(POD_MAX_BYTES / (spec.containers.len() + others).max(1));
    trellis_image::replace_invalid_utf8(&message)
}

fn end_of(path: &Path, bytes: u64) -> io::Result<Vec<u8>> {
    let (mut file, mut end) = (File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(bytes)))?;
    file.take(bytes).read_to_end(&mut end)?;
    Ok(end)
}

fn log_tail(path: &Path) -> Vec<u8> {
    let end = end_of(path, LOG_READ_BYTES).unwrap_or_default();
    let starts_inside_a_record = end.len() as u64 == LOG_READ_BYTES;
    let lines = end.split(|byte| *byte == b'\n').skip(usize::from(starts_inside_a_record));
    let records: Vec<_> = lines.filter_map(log_file::parse).collect();
    let mut text = Vec::new();
    for record in &records[records.len().saturating_sub(LOG_MAX_RECORDS)..] {
        log_file::format(record, false, None, false, &mut text);
    }
    text.split_off(text.len().saturating_sub(LOG_MAX_BYTES))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;

    use serde_json::{Value, json};

    use super::*;

    /// The message of the first of `containers`, which ended while no agent ran.
    fn message(containers: &Value, file: &[u8], records: &[String], exit_code: i32) -> String {
        let data = tempfile::tempdir().unwrap();
        let dir = PodDir::new(data.path(), "u");
        let log: Vec<_> = records.iter().map(|record| format!("2026-01-01T00:00:00Z stderr {record}\n")).collect();
        for (path, content) in
            [(dir.log("a", 0), log.concat().as_bytes()), (dir.containers().join("x/termination-log"), file)]
        {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        }
        let state = json!({"id": "x", "phase": "exited", "labels": shim::make_labels("a", 0, 15), "pid": 1,
            "created_at": {"wall_nanos": 0, "boot_nanos": 0}, "log": {"path": null}, "cgroup_path": "", "rootfs": ""});
        let pod = serde_json::from_value(json!({"spec": {"containers": containers}})).unwrap();
        of_state(&pod, &dir, &serde_json::from_value(state).unwrap(), exit_code)
    }

    fn fallback() -> Value {
        json!([{"name": "a", "terminationMessagePolicy": "FallbackToLogsOnError"}])
    }

    #[test]
    fn the_log_is_used_only_by_policy_after_a_failure_without_a_message() {
        let log = ["F it broke".to_owned()];
        assert_eq!(message(&fallback(), b"", &log, 1), "it broke\n");
        assert_eq!(message(&fallback(), b"", &log, 0), "");
        assert_eq!(message(&fallback(), b"a\xe2\x82b", &log, 1), "a\u{fffd}\u{fffd}b");
        assert_eq!(message(&json!([{"name": "a"}]), b"", &log, 1), "");
    }

    #[test]
    fn the_end_of_the_log_is_exact() {
        let numbered: Vec<_> = (1..=100).map(|n| format!("F {n}")).collect();
        let last_80: Vec<_> = (21..=100).map(|n| format!("{n}\n")).collect();
        assert_eq!(message(&fallback(), b"", &numbered, 1), last_80.concat());
        let part = format!("P {}", "x ".repeat(8 * 1024));
        let cut = [part.clone(), part.clone(), part, "P end.".to_owned()];
        assert_eq!(message(&fallback(), b"", &cut, 1), "x ".repeat(1022) + "end.");
    }

    #[test]
    fn containers_share_the_limit_of_their_pod() {
        let file = ["a".repeat(100), "b".repeat(4096)].concat();
        for (count, bytes) in [(1, 4096), (3, 4096), (6, 2048)] {
            let containers = json!(vec![json!({"name": "a"}); count]);
            assert_eq!(message(&containers, file.as_bytes(), &[], 0), "b".repeat(bytes));
        }
    }
}
