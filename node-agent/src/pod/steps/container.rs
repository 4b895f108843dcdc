//! Containers: image, start and stop signal.
use super::{super::event::Event, Step, failure::Failure, volumes};
use crate::{
    evidence::{self, Layout, pull},
    image,
    runtime::{
        apparmor, etc, shim,
        spec::{self, SpecError, capabilities, env, user},
        userns,
    },
    state::mailbox::Message,
    volume::mounts,
};
use k8s_openapi::api::core::v1::{Container, Secret};
use oci_spec::runtime::Mount;
use std::{collections::BTreeSet, fs, os::unix::fs::PermissionsExt, path::Path, sync::Arc};
use trellis_devices::Injection;
use trellis_image::Image;
use trellis_shim_protocol::{CreateContainer, LogConfig, Rootfs, defaults, pid_target};

const TERMINATION_LOG: &str = "/dev/termination-log";
const SIGTERM: i32 = 15;

/// A new container ID. Log collectors and monitoring agents expect 64 hexadecimal digits.
pub(crate) fn new_id() -> String {
    format!("{}{}", uuid::Uuid::new_v4().simple(), uuid::Uuid::new_v4().simple())
}

/// Sees that the image is here.
pub(crate) async fn ensure_image(step: Step, c: Container) -> Message {
    let name = c.image.clone().unwrap_or_default();
    let policy = image::policy(&c);
    let failed = |reason: &str, message: String| Message::ImageFailed {
        container: c.name.clone(),
        asked: name.clone(),
        reason: reason.into(),
        message,
    };
    let (tx, container) = (step.tx.clone(), c.name.clone());
    let tell = move |message| {
        // Err: its worker has more to do than to hear this, or is over.
        drop(tx.try_send(Message::Event(Event::Pulling { container: container.clone(), message })));
    };
    let attempt = pull::Attempt { name: &name, policy, was_present: false, credentials: 0 };
    let mut request = super::images::Request { step: &step, container: Some(&c.name), attempt, tell: Arc::new(tell) };
    let result = request.obtain().await;
    let pull = request.attempt.ended(result.as_ref().err());
    step.record(&c.name, |history| history.pull = Some(pull));
    match result {
        Ok((image, text)) => {
            step.note(false, "Pulled", text, Some(&c.name));
            if let Some(warning) = image.platform_warning() {
                step.note(true, "PlatformMismatch", warning, Some(&c.name));
            }
            if let Some(warning) = step.ctx.images.unpack_warning(&image).await {
                step.note(true, "ImageMayBeIncomplete", warning, Some(&c.name));
            }
            Message::Image(c.name.clone(), name, image)
        }
        Err(error) => failed(image::reason(&error), image::failure(&name, &error)),
    }
}

pub(super) async fn pull_secrets(step: &Step) -> Vec<Arc<Secret>> {
    let secrets = step.pod.spec.iter().flat_map(|s| s.image_pull_secrets.iter().flatten());
    let wanted: BTreeSet<_> = secrets.clone().map(|r| (env::RefKind::Secret, r.name.clone())).collect();
    let names: Vec<String> = wanted.iter().map(|(_, name)| name.clone()).collect();
    let mut held = step.ctx.refs.hold(step.namespace(), wanted);
    if held.is_empty() {
        return Vec::new();
    }
    match held.get().await {
        Ok(refs) => {
            let missing: Vec<&str> =
                names.iter().filter(|n| !refs.secrets.contains_key(*n)).map(String::as_str).collect();
            if !missing.is_empty() {
                let text = format!(
                    "Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.",
                    missing.join(", ")
                );
                step.note(true, "FailedToRetrieveImagePullSecret", text, None);
            }
            secrets.filter_map(|r| refs.secrets.get(&r.name).cloned()).collect()
        }
        Err(error) => {
            step.note(true, "FailedToRetrieveImagePullSecret", error, None);
            Vec::new()
        }
    }
}

/// Creates and starts a container, in the PID namespace of the container with the id `target` if there is one.
pub(crate) async fn start(
    step: Step,
    c: &Container,
    image: &Arc<Image>,
    id: String,
    attempt: u32,
    target: Option<String>,
) -> Result<Event, Failure> {
    let container = c.name.clone();
    super::late_volumes::wait_for(&step, c).await.map_err(|error| error.to_string())?;
    volumes::check_restores(&step).await.map_err(|error| error.to_string())?;
    volumes::check_mounts(&step, c).await?;
    super::fence::renew(&step).await?;
    let prepared = prepare(&step, c, image, &id, attempt).await;
    let mut create = prepared.inspect_err(|_| drop(trellis_sandbox::remove_tree(&step.dir.containers().join(&id))))?;
    create.labels.extend(target.clone().map(|id| (pid_target::REQUESTED.to_owned(), id)));
    let _slot = step.ctx.starts.acquire().await.map_err(|_| "the node agent is shutting down".to_owned())?;
    match step.shim.create_and_start(create).await {
        Ok(state) => {
            if target.is_some() && !state.labels.contains_key(pid_target::JOINED) {
                let text = "The container cannot see its target's processes: the Pod was started by an older release. Recreate the Pod to use targetContainerName.";
                step.note(true, "TargetContainerIgnored", text.to_owned(), Some(&c.name));
            }
            let at = state.started_at.map_or_else(jiff::Timestamp::now, shim::wall);
            Ok(Event::Started { container, attempt, id, at })
        }
        Err(error) => {
            drop(trellis_sandbox::remove_tree(&step.dir.containers().join(&id)));
            let message = spec::resources::start_failure(&error, std::slice::from_ref(c));
            Ok(Event::StartFailed { container, attempt, message })
        }
    }
}

async fn prepare(
    step: &Step,
    c: &Container,
    image: &Arc<Image>,
    id: &str,
    attempt: u32,
) -> Result<CreateContainer, Failure> {
    let mut held = step.ctx.refs.hold(step.namespace(), env::references(c));
    let refs = if held.is_empty() { env::Refs::default() } else { held.get().await? };
    let mut facts = step.ctx.facts(&step.pod, &step.pod_ips());
    let links = step.pod.spec.as_ref().and_then(|spec| spec.enable_service_links).unwrap_or(true);
    facts.service_variables = step.ctx.services.read(|known| known.variables(step.namespace(), links)).await?;
    let devices = step.ctx.devices.pre_start(step.uid(), &c.name).await.map_err(|e| e.to_string())?;
    let (step, c, image, id) = (step.clone(), c.clone(), Arc::clone(image), id.to_owned());
    // Reads env files and the image's user database, and makes files.
    let made = tokio::task::spawn_blocking(move || {
        let resolved = env::resolve(&step.pod, &c, &refs, &facts, &volumes::places(&step));
        let mut env = resolved.map_err(|error| match error {
            SpecError::MissingObject { .. } | SpecError::MissingKey { .. } => Failure::missing(error.to_string(), held),
            _ => Failure::lasting(error.to_string()),
        })?;
        for (name, _) in env.iter().filter(|(_, value)| value.contains(char::REPLACEMENT_CHARACTER)) {
            let text = format!(
                "Environment variable {name:?} is not valid UTF-8; invalid bytes were replaced. Mount binary data as a volume."
            );
            step.note(true, "InvalidEnvironmentVariable", text, Some(&c.name));
        }
        devices.add_variables(&mut env);
        build(&step, &c, &image, &id, attempt, env, &devices).map_err(Failure::lasting)
    });
    made.await.map_err(|e| e.to_string())?
}

fn build(
    step: &Step,
    c: &Container,
    image: &Arc<Image>,
    id: &str,
    attempt: u32,
    env: Vec<(String, String)>,
    devices: &Injection,
) -> Result<CreateContainer, String> {
    let lower = image.stack();
    let image_user = image.config.config().as_ref().and_then(|c| c.user().clone()).unwrap_or_default();
    let db = user::UserDb::read(&lower);
    let mut user = user::resolve(&db, &image_user, &step.pod, c).map_err(|e| e.to_string())?;
    for warning in std::mem::take(&mut user.warnings) {
        step.warn_not_portable(Some(&c.name), warning);
    }
    if let Err(error) = step.dir.prune_logs(&c.name, attempt) {
        tracing::warn!(pod = step.uid(), container = c.name, %error, "cannot remove logs of earlier runs");
    }
    if let Err(error) = crate::state::log_layout::prepare(&step.dir, &step.pod, &c.name, attempt, id) {
        tracing::warn!(pod = step.uid(), container = c.name, %error, "cannot make a log available to log collectors");
    }
    let own = step.dir.containers().join(id);
    let mut all = files(step, c, &own).map_err(|e| format!("{}: {e}", own.display()))?;
    step.ctx.kubelet.refresh(step.uid());
    let volumes = mounts::of(&step.pod, c, &volumes::places(step), &env).map_err(|e| e.to_string())?;
    for warning in volumes.warnings {
        step.warn_not_portable(Some(&c.name), warning);
    }
    all.retain(|file| mounts::has_place(file, &volumes.mounts));
    all.extend(volumes.mounts);
    // A volume on /etc/hosts or the like is what the Pod wants there.
    let mut unique: Vec<Mount> = Vec::new();
    for m in all {
        unique.retain(|old| old.destination() != m.destination());
        unique.push(m);
    }
    let input = spec::Input {
        pod: &step.pod,
        container: c,
        image: &image.config,
        env,
        user,
        mounts: unique,
        hostname: etc::hostname(&step.pod),
        node_memory_bytes: step.ctx.pressure.memory().capacity_bytes,
    };
    let mut spec = spec::build(input).map_err(|e| e.to_string())?;
    devices.apply(&mut spec).map_err(|e| e.to_string())?;
    trellis_shim_protocol::volumes::annotate(&mut spec, &volumes.volumes);
    let missing = capabilities::restrict(&mut spec, c, &capabilities::AVAILABLE);
    if !missing.is_empty() {
        let text = format!("The container runs without capabilities that this node lacks: {}", missing.join(", "));
        step.note(true, "CapabilityUnavailable", text, Some(&c.name));
    }
    if userns::is_requested(&step.pod) && userns::is_active(&step.ctx.shim_dir(step.uid())) {
        userns::apply(&mut spec, c).map_err(|e| e.to_string())?;
    }
    if let Some(process) = spec.process_mut() {
        process.set_apparmor_profile(apparmor::profile(&step.pod, c)?);
    }
    let mut writable = spec::image_volumes(&image.config, &spec);
    let (upper, work) = (own.join("upper"), own.join("work"));
    let signal = image.config.config().as_ref().and_then(|config| config.stop_signal().as_deref());
    image.lend(&upper).map_err(|e| e.to_string())?;
    let layout = Layout::new(c, Arc::clone(image), &spec, &volumes.sub_paths, &upper);
    if layout.as_ref().is_some_and(evidence::is_script_without_interpreter) {
        step.warn_not_portable(
            Some(&c.name),
            "Kubernetes would not run the command, a script without a #! line".into(),
        );
    }
    let declared = super::image_volumes::add_declared(step, c, image, &upper, &mut spec);
    writable.retain(|path| declared.in_root.contains(path));
    let layout = layout.map(|layout| layout.with_image_volumes(&declared.mounts));
    step.record(&c.name, |history| history.layout = layout.map(Arc::new));
    Ok(CreateContainer {
        id: id.to_owned(),
        labels: shim::make_labels(&c.name, attempt, stop_signal(c, signal)),
        rootfs: Rootfs::Overlay { lower, upper, work },
        spec: serde_json::to_value(&spec).map_err(|e| e.to_string())?,
        cgroup_namespace: !spec::security::is_privileged(c),
        log: LogConfig::file(step.dir.log(&c.name, attempt)),
        stdin: c.stdin == Some(true),
        sub_paths: volumes.sub_paths,
        writable,
    })
}

/// hosts, resolv.conf, hostname, and the file for last words.
fn files(step: &Step, c: &Container, own: &Path) -> std::io::Result<Vec<Mount>> {
    fs::create_dir_all(own)?;
    let message = own.join("termination-log");
    fs::write(&message, "")?;
    fs::set_permissions(&message, fs::Permissions::from_mode(0o666))?;
    let etc = step.dir.etc();
    let pod_ips = step.pod_ips();
    if !pod_ips.is_empty() {
        etc::write_hosts(&etc, &step.pod, &pod_ips)?;
    }
    // hosts is the kubelet's mount, and always writable. The others are containerd's, and follow the root.
    let read_only = c.security_context.as_ref().and_then(|s| s.read_only_root_filesystem) == Some(true);
    let mut out: Vec<Mount> = [("hosts", false), ("resolv.conf", read_only), ("hostname", read_only)]
        .iter()
        .map(|(name, read_only)| defaults::bind(&etc.join(name).to_string_lossy(), &format!("/etc/{name}"), *read_only))
        .collect();
    let place = c.termination_message_path.as_deref().unwrap_or(TERMINATION_LOG);
    out.push(defaults::bind(&message.to_string_lossy(), &mounts::clean(place).to_string_lossy(), false));
    Ok(out)
}

/// spec.lifecycle.stopSignal, the image's STOPSIGNAL, or SIGTERM.
pub(crate) fn stop_signal(c: &Container, image: Option<&str>) -> i32 {
    let spec = c.lifecycle.as_ref().and_then(|l| l.stop_signal.as_deref());
    spec.or(image).and_then(parse_signal).unwrap_or(SIGTERM)
}

fn parse_signal(text: &str) -> Option<i32> {
    if let Ok(number) = text.parse() {
        return (1..=64).contains(&number).then_some(number);
    }
    let name = text.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name).to_owned();
    // glibc's SIGRTMIN is 34: the first two belong to its threads.
    if let Some(rest) = name.strip_prefix("RTMIN") {
        return Some(34 + rest.trim_start_matches('+').parse::<i32>().unwrap_or(0));
    }
    if let Some(rest) = name.strip_prefix("RTMAX") {
        return Some(64 - rest.trim_start_matches('-').parse::<i32>().unwrap_or(0));
    }
    format!("SIG{name}").parse::<nix::sys::signal::Signal>().ok().map(|s| s as i32)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn stop_signals_go_by_name_or_number() {
        for (text, want) in [("SIGQUIT", Some(3)), ("quit", Some(3)), ("9", Some(9)), ("SIGRTMIN+3", Some(37))] {
            assert_eq!(parse_signal(text), want);
        }
        assert_eq!(parse_signal("SIGRTMAX-2"), Some(62));
        assert_eq!(parse_signal("nonsense"), None);
        assert_eq!(parse_signal("99"), None);
    }
}
