//! Chooses a container's AppArmor profile, and loads the default one into the kernel.
use super::spec::security::is_privileged;
use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod};
use std::{
    fs,
    io::{self, Write},
    process::{Command, Stdio},
    sync::{Mutex, Once, PoisonError},
};

const DEFAULT_NAME: &str = "trellis-default";
const DEFAULT_PROFILE: &str = include_str!("apparmor.profile");
/// Followed by the container's name. Deprecated in Kubernetes, but still honoured.
const ANNOTATION: &str = "container.apparmor.security.beta.kubernetes.io/";
const ENABLED: &str = "/sys/module/apparmor/parameters/enabled";
const LOADED: &str = "/sys/kernel/security/apparmor/profiles";

#[derive(Debug, PartialEq)]
enum Requested {
    Nothing,
    Unconfined,
    RuntimeDefault,
    Localhost(String),
}

/// The profile to run `c` under; `None` for unconfined. Blocks while the default profile is compiled.
///
/// # Errors
/// When the Pod asks for a profile that this node cannot enforce.
pub(crate) fn profile(pod: &Pod, c: &Container) -> Result<Option<String>, String> {
    let enabled = fs::read_to_string(ENABLED).is_ok_and(|text| text.starts_with('Y'));
    let loaded = enabled.then(|| fs::read_to_string(LOADED).ok()).flatten();
    requested(pod, c)
        .and_then(|requested| choose(requested, is_privileged(c), loaded.as_deref(), load_default))
        .map_err(|why| format!("Cannot enforce AppArmor: {why}"))
}

/// The container's field, then its annotation, then the Pod's field.
fn requested(pod: &Pod, c: &Container) -> Result<Requested, String> {
    let field = |profile: &AppArmorProfile| match (profile.type_.as_str(), profile.localhost_profile.as_deref()) {
        ("Unconfined", _) => Ok(Requested::Unconfined),
        ("RuntimeDefault", _) => Ok(Requested::RuntimeDefault),
        ("Localhost", Some(name)) => Ok(Requested::Localhost(name.to_owned())),
        ("Localhost", None) => Err("appArmorProfile.type Localhost needs localhostProfile".to_owned()),
        (other, _) => Err(format!("appArmorProfile.type {other:?} is not RuntimeDefault, Localhost or Unconfined")),
    };
    if let Some(profile) = c.security_context.as_ref().and_then(|s| s.app_armor_profile.as_ref()) {
        return field(profile);
    }
    let key = format!("{ANNOTATION}{}", c.name);
    match pod.metadata.annotations.as_ref().and_then(|all| all.get(&key)).map(String::as_str) {
        None | Some("") => {
            let profile = pod.spec.as_ref().and_then(|s| s.security_context.as_ref()?.app_armor_profile.as_ref());
            profile.map_or(Ok(Requested::Nothing), field)
        }
        Some("unconfined") => Ok(Requested::Unconfined),
        Some("runtime/default") => Ok(Requested::RuntimeDefault),
        Some(other) => match other.strip_prefix("localhost/") {
            Some(name) => Ok(Requested::Localhost(name.to_owned())),
            None => Err(format!("annotation {key} must be runtime/default, localhost/NAME or unconfined")),
        },
    }
}

/// `loaded` is the kernel's list of profiles, with lines like `name (enforce)`; `None` without AppArmor.
fn choose(
    requested: Requested,
    privileged: bool,
    loaded: Option<&str>,
    load_default: impl FnOnce(bool) -> Result<(), String>,
) -> Result<Option<String>, String> {
    let mut names = loaded.unwrap_or_default().lines().filter_map(|line| Some(line.rsplit_once(" (")?.0));
    match (requested, loaded) {
        (Requested::Unconfined, _) | (Requested::Nothing, None) => Ok(None),
        (_, None) => Err("AppArmor is not enabled on the host".to_owned()),
        (Requested::Localhost(name), _) if names.clone().any(|n| n == name) => Ok(Some(name)),
        (Requested::Localhost(name), _) => Err(format!("profile {name:?} is not loaded on the host")),
        _ if privileged => Ok(None),
        (requested, _) => match load_default(names.any(|n| n == DEFAULT_NAME)) {
            Ok(()) => Ok(Some(DEFAULT_NAME.to_owned())),
            Err(error) if requested == Requested::Nothing => {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| tracing::warn!(error, "containers run without an AppArmor profile"));
                Ok(None)
            }
            Err(error) => Err(error),
        },
    }
}

/// Loads the profile once per agent, so that an upgrade replaces it, and again if it was unloaded.
fn load_default(in_kernel: bool) -> Result<(), String> {
    static REPLACED: Mutex<bool> = Mutex::new(false);
    let mut replaced = REPLACED.lock().unwrap_or_else(PoisonError::into_inner);
    if !(*replaced && in_kernel) {
        run_parser().map_err(|e| match e.kind() {
            io::ErrorKind::NotFound => "apparmor_parser is not installed; install the apparmor package".to_owned(),
            _ => format!("cannot load profile {DEFAULT_NAME}: {e}"),
        })?;
        *replaced = true;
    }
    Ok(())
}

/// The kernel takes only compiled policy, and `apparmor_parser` is the only compiler.
fn run_parser() -> io::Result<()> {
    let mut command = Command::new("apparmor_parser");
    command.args(["--replace", "--skip-cache"]).env("PATH", "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin");
    let mut parser = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let written = parser.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(DEFAULT_PROFILE.as_bytes()));
    let output = parser.wait_with_output()?;
    if output.status.success() {
        return written;
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::{Requested::*, *};
    use serde_json::{Value, json};

    #[test]
    fn the_container_field_wins_over_the_annotation_and_that_over_the_pod_field() {
        let ask = |own: Value, annotation: &str, pods: Value| {
            let pod: Pod = serde_json::from_value(json!({
                "metadata": {"annotations": {(format!("{ANNOTATION}c")): annotation}},
                "spec": {"securityContext": {"appArmorProfile": pods},
                    "containers": [{"name": "c", "securityContext": {"appArmorProfile": own}}]}}))
            .unwrap();
            requested(&pod, &pod.spec.as_ref().unwrap().containers[0])
        };
        let default = || json!({"type": "RuntimeDefault"});
        assert_eq!(ask(json!({"type": "Unconfined"}), "localhost/a", default()), Ok(Unconfined));
        assert_eq!(ask(Value::Null, "localhost/a", default()), Ok(Localhost("a".into())));
        assert_eq!(ask(Value::Null, "", default()), Ok(RuntimeDefault));
        assert_eq!(ask(Value::Null, "", Value::Null), Ok(Nothing));
        assert!(ask(Value::Null, "strict", Value::Null).unwrap_err().contains(ANNOTATION));
        assert!(ask(json!({"type": "Localhost"}), "", Value::Null).unwrap_err().contains("localhostProfile"));
    }

    #[test]
    fn a_requested_profile_is_enforced_or_refused() {
        let (list, works, fails) = (Some("my app (enforce)\n"), |_| Ok(()), |_| Err("no parser".to_owned()));
        assert!(DEFAULT_PROFILE.contains(&format!("profile {DEFAULT_NAME} ")));
        assert_eq!(choose(Nothing, false, list, works), Ok(Some(DEFAULT_NAME.into())));
        assert_eq!(choose(Localhost("my app".into()), true, list, fails), Ok(Some("my app".into())));
        assert_eq!(choose(RuntimeDefault, true, list, works), Ok(None));
        assert_eq!(choose(Nothing, false, list, fails), Ok(None));
        assert_eq!(choose(Nothing, false, None, works), Ok(None));
        assert_eq!(choose(Unconfined, false, None, works), Ok(None));
        assert_eq!(choose(RuntimeDefault, false, list, fails), Err("no parser".into()));
        assert!(choose(RuntimeDefault, false, None, works).unwrap_err().contains("not enabled"));
        assert!(choose(Localhost("my".into()), false, list, works).unwrap_err().contains("not loaded"));
    }
}
