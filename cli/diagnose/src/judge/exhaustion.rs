//! A lock, space or memory that the log says a program cannot get, compared with what its Pod gives it.

use std::path::Path;

use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod, VolumeMount};
use trellis_model::storage;

use super::precautions::{EMPTY_CLAIM, RECREATE};
use super::suspect::Suspect;
use super::{hosts, mounts, pod_info};
use crate::gather::objects::Key;
use crate::object::{Named, Parts, items, text};
use crate::report::{Code, Finding, Reason};
use crate::text::mentions;

/// Words that report a conflict, on a line that is about a lock.
const LOCK_FAILURES: [&str; 12] = [
    "unable",
    "can't",
    "cannot",
    "could not",
    "fail",
    "is locked",
    "already",
    "another",
    "held by",
    "unavailable",
    "timeout",
    "lock db directory",
];

fn is_lock_failure(line: &str) -> bool {
    let mut words = line.split(|c: char| !c.is_ascii_alphabetic()).map(str::to_ascii_lowercase);
    let is_about_lock =
        words.any(|word| word.starts_with("lock") || word == "flock") || line.contains("postmaster.pid");
    let has_other_cause = mentions(line, &["denied", "read-only", "no such", "no space", "memory", "account "]);
    is_about_lock && mentions(line, &LOCK_FAILURES) && !has_other_cause
}

pub(super) fn examine(container: &Suspect<'_>) -> Option<Finding> {
    let finding = locked_claim(container).or_else(|| no_space(container)).or_else(|| heap(container));
    finding.map(Finding::likely)
}

/// Another running Pod has the same directory of a claim.
fn locked_claim(container: &Suspect<'_>) -> Option<Finding> {
    let line = container.log.iter().rfind(|line| is_lock_failure(line))?;
    let pod = container.pod;
    let mut writable = mounts::of(container).into_iter().filter(|(mount, _)| mount.read_only != Some(true));
    let (claim, other) = writable.find_map(|(mount, volume)| {
        let claim = storage::claim_name(pod, volume).filter(|_| mount.sub_path_expr.is_none())?;
        let users = container.cx.find::<Pod>(&Key::Claim(claim.clone()))?;
        let is_rival = |other: &&Pod| other.uid() != pod.uid() && holds(other, &claim, mount);
        let other = users.into_iter().find(is_rival)?;
        Some((claim, other))
    })?;
    let workload = pod_info::workload_name(other);
    let (holder, fix) = if pod_info::controller_uid(other) == pod_info::controller_uid(pod) {
        (
            "another replica".to_owned(),
            format!("run one replica, or use a StatefulSet with volumeClaimTemplates. {EMPTY_CLAIM}"),
        )
    } else if workload == pod_info::workload_name(pod) {
        let fix = format!("run one replica, and {RECREATE}, so that the old Pod stops first");
        ("a Pod of another revision".to_owned(), fix)
    } else {
        (workload, format!("give each its own claim, or stop one of them. {EMPTY_CLAIM}"))
    };
    let cause =
        format!("container {:?} cannot lock its files, and {holder} also runs on the claim {claim:?}", container.name);
    Some(Finding::new(Reason::SharedClaim, cause, fix).with([line.clone()]))
}

fn holds(pod: &Pod, claim: &str, ours: &VolumeMount) -> bool {
    let Some((volume, _)) = storage::claims_of(pod).find(|(_, name)| name == claim) else { return false };
    let mut theirs = pod.spec().containers.iter().flat_map(|container| items(&container.volume_mounts));
    pod_info::is_ready(pod) && theirs.any(|mount| mount.name == volume.name && mount.sub_path == ours.sub_path)
}

fn no_space(container: &Suspect<'_>) -> Option<Finding> {
    let line = container.logged(&["no space left on device"])?;
    let is_shared_memory = mentions(line, &["/dev/shm", "shared memory"]);
    let paths: Vec<&Path> = match is_shared_memory {
        true => vec![Path::new("/dev/shm")],
        false => hosts::tokens(line).map(|word| Path::new(word.trim_end_matches(':'))).collect(),
    };
    let mut mounted = mounts::of(container);
    mounted.retain(|(mount, _)| paths.iter().any(|path| path.starts_with(&mount.mount_path)));
    let (cause, fix) = match mounted.into_iter().max_by_key(|(mount, _)| mount.mount_path.len()) {
        None if is_shared_memory => (
            format!("container {:?} has filled /dev/shm, which has only the default size", container.name),
            "mount an emptyDir with medium: Memory at /dev/shm".to_owned(),
        ),
        None => return None,
        Some((_, volume)) => match &volume.empty_dir {
            Some(directory) => {
                let limit = &directory.size_limit.as_ref().filter(|_| text(&directory.medium) == "Memory")?.0;
                let cause = format!("volume {:?} has no space left within its sizeLimit of {limit}", volume.name);
                (cause, "raise its sizeLimit".to_owned())
            }
            None => {
                let name = storage::claim_name(container.pod, volume)?;
                let claim = container.cx.get::<PersistentVolumeClaim>(&name).object()?;
                let bound = container.cx.get::<PersistentVolume>(storage::volume_name(claim)?).object();
                bound.filter(|bound| storage::is_size_limited(bound))?;
                let cause = format!("the claim {name:?} has no space left within its enforced size");
                let fix = "raise the claim's resources.requests.storage, which needs allowVolumeExpansion in its StorageClass";
                (cause, fix.to_owned())
            }
        },
    };
    Some(Finding::new(Reason::Crash, cause, fix).code(Code::VolumeFull).with([line.clone()]))
}

/// The JVM and Node.js take their heap's size from an option, or else from the memory limit.
fn heap(container: &Suspect<'_>) -> Option<Finding> {
    let line = container.logged(&["java heap space", "javascript heap out of memory"])?;
    let settings = hosts::settings(container);
    let is_set = |option: &&str| settings.iter().any(|(_, value)| value.contains(option));
    let (bound, fix) = match ["-Xmx", "--max-old-space-size"].into_iter().find(is_set) {
        Some(option) => {
            (format!("is set by {option}"), format!("raise {option}, and keep any memory limit well above it"))
        }
        None => (
            format!("by default follows from its memory limit of {}", container.limit("memory")?),
            "raise resources.limits.memory, or the heap's size if the image sets one".to_owned(),
        ),
    };
    let cause = format!("container {:?} has filled its heap, whose size {bound}", container.name);
    Some(Finding::new(Reason::OutOfMemory, cause, fix).with([line.clone()]))
}
