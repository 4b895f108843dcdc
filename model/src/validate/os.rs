//! `spec.os`, and the fields that each operating system excludes.

use k8s_openapi::api::core::v1::PodSpec;

use super::{one_of, shown};
use crate::field::{FieldError, Path};

/// Fields of a Pod's or a container's `securityContext`.
const LINUX_ONLY: &[&str] = &[
    "allowPrivilegeEscalation",
    "appArmorProfile",
    "capabilities",
    "fsGroup",
    "fsGroupChangePolicy",
    "privileged",
    "procMount",
    "readOnlyRootFilesystem",
    "runAsGroup",
    "runAsUser",
    "seLinuxChangePolicy",
    "seLinuxOptions",
    "seccompProfile",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "sysctls",
];

pub(super) fn os(spec: &PodSpec, path: &Path, out: &mut Vec<FieldError>) {
    let Some(os) = spec.os.as_ref().map(|os| os.name.as_str()) else { return };
    let excluded = match os {
        "linux" => &["windowsOptions"],
        "windows" => LINUX_ONLY,
        "" => return out.push(FieldError::required(&path.child("os.name"), "")),
        _ => return one_of(out, &path.child("os"), Some(os), &["linux", "windows"]),
    };
    let mut forbid = |path: Path| out.push(FieldError::forbidden(&path, &format!("cannot be set for a {os} pod")));

    let mut contexts = vec![(path.clone(), shown(&spec.security_context))];
    let lists =
        [("initContainers", spec.init_containers.as_deref().unwrap_or_default()), ("containers", &spec.containers)];
    for (list, containers) in lists {
        let located = containers.iter().enumerate();
        contexts.extend(located.map(|(i, container)| (path.child(list).index(i), shown(&container.security_context))));
    }
    for (i, container) in spec.ephemeral_containers.iter().flatten().enumerate() {
        contexts.push((path.child("ephemeralContainers").index(i), shown(&container.security_context)));
    }
    for (path, context) in contexts {
        for field in excluded.iter().filter(|field| context.get(field).is_some()) {
            forbid(path.child("securityContext").child(field));
        }
    }

    let linux_only = [
        ("hostIPC", spec.host_ipc == Some(true)),
        ("hostPID", spec.host_pid == Some(true)),
        ("hostUsers", spec.host_users.is_some()),
        ("resources", spec.resources.is_some()),
        ("shareProcessNamespace", spec.share_process_namespace.is_some()),
    ];
    for (field, _) in linux_only.into_iter().filter(|(_, is_set)| *is_set && os == "windows") {
        forbid(path.child(field));
    }
}
