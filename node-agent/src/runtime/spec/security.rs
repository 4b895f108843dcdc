//! securityContext of container and Pod.
use super::SpecError;
use k8s_openapi::api::core::v1::{Container, Pod, SeccompProfile};
use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, Mount, Spec};
use std::{path::Path, sync::LazyLock};
use trellis_shim_protocol::defaults;

/// The counters of thermal throttling are a side channel between containers.
static THERMAL_PATHS: LazyLock<Vec<String>> = LazyLock::new(|| thermal_paths(Path::new("/sys/devices/system/cpu")));

pub(super) fn thermal_paths(cpus: &Path) -> Vec<String> {
    let all = std::fs::read_dir(cpus).into_iter().flatten().flatten().map(|cpu| cpu.path().join("thermal_throttle"));
    all.filter(|path| path.exists()).map(|path| path.to_string_lossy().into_owned()).collect()
}

/// `securityContext.privileged`.
pub(crate) fn is_privileged(c: &Container) -> bool {
    c.security_context.as_ref().and_then(|s| s.privileged).unwrap_or(false)
}

/// Privileged containers may write to /sys and their cgroups. A Pod on the host network gets a new sysfs like any
/// other: a bind of the node's would bring the node's cgroup mounts, and a JVM would size its heap by those.
pub(crate) fn adjust_mounts(mounts: &mut [Mount], privileged: bool) {
    for m in mounts.iter_mut().filter(|m| privileged && m.destination().starts_with("/sys")) {
        let options = m.options().clone().unwrap_or_default();
        m.set_options(Some(options.into_iter().filter(|o| o != "ro").collect()));
    }
}

/// Capabilities, no_new_privs, read-only root, seccomp, masked paths.
pub fn apply(spec: &mut Spec, pod: &Pod, c: &Container) -> Result<(), SpecError> {
    let context = c.security_context.clone().unwrap_or_default();
    let privileged = is_privileged(c);
    let wanted = context.capabilities.unwrap_or_default();
    let set = if privileged {
        defaults::all_capabilities()
    } else {
        let (add, drop) = (wanted.add.unwrap_or_default(), wanted.drop.unwrap_or_default());
        // Unknown names are ignored, as runc does. The API warns about them.
        defaults::adjust_capabilities(&add, &drop).0
    };
    if let Some(process) = spec.process_mut() {
        process.set_capabilities(Some(defaults::capability_sets(&set)));
        if context.allow_privilege_escalation == Some(false) {
            process.set_no_new_privileges(Some(true));
        }
    }
    if let Some(root) = spec.root_mut() {
        root.set_readonly(Some(context.read_only_root_filesystem.unwrap_or(false)));
    }
    let pod_profile = pod.spec.as_ref().and_then(|s| s.security_context.as_ref()?.seccomp_profile.clone());
    let confined = seccomp(&c.name, context.seccomp_profile.or(pod_profile).as_ref())?;
    if let Some(linux) = spec.linux_mut() {
        linux.set_seccomp((confined && !privileged).then(|| defaults::seccomp(&set)));
        if privileged {
            linux.set_masked_paths(None).set_readonly_paths(None);
            if let Some(resources) = linux.resources_mut() {
                resources.set_devices(Some(vec![everything()]));
            }
        }
        // `procMount: Unmasked` is safe only in a user namespace: see `userns::apply`.
        if let Some(masked) = linux.masked_paths().as_ref() {
            linux.set_masked_paths(Some([masked.as_slice(), &THERMAL_PATHS].concat()));
        }
    }
    Ok(())
}

fn everything() -> LinuxDeviceCgroup {
    let mut rule = LinuxDeviceCgroup::default();
    rule.set_allow(true).set_typ(Some(LinuxDeviceType::A)).set_access(Some("rwm".to_owned()));
    rule
}

/// Is the default filter loaded? Unlike in Kubernetes it is where nothing is said: the shared
/// kernel is worth more than the few programs that then need Unconfined.
fn seccomp(container: &str, profile: Option<&SeccompProfile>) -> Result<bool, SpecError> {
    match profile.map(|p| (p.type_.as_str(), p.localhost_profile.as_deref())) {
        None | Some(("RuntimeDefault", _)) => Ok(true),
        Some(("Unconfined", _)) => Ok(false),
        Some((kind, name)) => {
            Err(SpecError::Seccomp { container: container.to_owned(), profile: name.unwrap_or(kind).to_owned() })
        }
    }
}
