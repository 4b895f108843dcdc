//! Variables that do not have the value that their author expects.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use trellis_model::k8s_openapi::api::core::v1::{Pod, Service};
use trellis_model::resources::is_finished;
use trellis_model::{AnyObject, Resource};

use super::suspect::Suspect;
use super::{command, mounts, pod_info, program, references};
use crate::context::{Context, Found};
use crate::facts::Extent;
use crate::object::{Named, Parts, containers, items, text};
use crate::report::{Code, Finding, Reason};
use crate::text::{mentions, near_match, quoted};

/// How programs say that they lack a variable.
const UNSET: [&str; 13] = [
    "not set",
    "unset",
    "unbound variable",
    "required",
    "missing",
    "undefined",
    "not defined",
    "keyerror",
    "must be set",
    "specify",
    "not specified",
    "empty",
    "resolve placeholder",
];
const LOGIN_FAILURES: [&str; 7] =
    ["password", "authenticat", "unauthorized", "access denied", "credential", "token", "login"];

/// A variable of a container.
pub(super) struct Variable<'a> {
    pub value: &'a [u8],
    /// The ConfigMap or Secret that it comes from.
    pub source: Option<&'a AnyObject>,
}

impl Variable<'_> {
    pub fn is_secret(&self) -> bool {
        self.source.is_some_and(|source| source.kind() == Resource::Secret)
    }
}

#[derive(Default)]
pub(super) struct Variables<'a> {
    pub by_name: BTreeMap<String, Variable<'a>>,
    /// A source could not be read.
    pub is_partial: bool,
}

impl<'a> Variables<'a> {
    /// What the container would get if it started now. Secrets are read only if `with_secrets` is set.
    pub fn of(container: &Suspect<'a>, with_secrets: bool) -> Self {
        let (mut by_name, mut is_partial) = (BTreeMap::new(), false);
        let mut read = |kind, name: &str| {
            let found = if kind == Resource::Secret && !with_secrets {
                Found::Unknown
            } else {
                container.cx.get_any(kind, name)
            };
            is_partial |= matches!(found, Found::Unknown);
            found.object()
        };
        for from in items(&container.spec.env_from) {
            let source = match (&from.config_map_ref, &from.secret_ref) {
                (Some(to), _) => read(Resource::ConfigMap, &to.name),
                (_, Some(to)) => read(Resource::Secret, &to.name),
                _ => None,
            };
            for (key, value) in source.map(references::entries).unwrap_or_default() {
                by_name.insert(format!("{}{key}", text(&from.prefix)), Variable { value, source });
            }
        }
        for variable in items(&container.spec.env) {
            let (source, key) =
                match variable.value_from.as_ref().map(|from| (&from.config_map_key_ref, &from.secret_key_ref)) {
                    Some((Some(to), _)) => (read(Resource::ConfigMap, &to.name), &to.key),
                    Some((_, Some(to))) => (read(Resource::Secret, &to.name), &to.key),
                    _ => {
                        by_name.insert(
                            variable.name.clone(),
                            Variable { value: text(&variable.value).as_bytes(), source: None },
                        );
                        continue;
                    }
                };
            if let Some(value) = source.and_then(|source| references::entries(source).remove(key.as_str())) {
                by_name.insert(variable.name.clone(), Variable { value, source });
            }
        }
        Self { by_name, is_partial }
    }
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

fn is_conventional(name: &str) -> bool {
    name.len() > 2
        && name.starts_with(|c: char| c.is_ascii_uppercase())
        && !name.contains(|c: char| c.is_ascii_lowercase())
}

/// Each `$NAME`, `${NAME}` or `$(NAME)` as written, with its name.
fn placeholders(value: &str) -> impl Iterator<Item = (&str, &str)> {
    value.match_indices('$').filter_map(move |(at, _)| {
        let rest = &value[at + 1..];
        let bracket = usize::from(rest.starts_with(['(', '{']));
        let name = rest[bracket..].split(|c| !is_name_char(c)).next()?;
        let written = value.get(at..at + 1 + name.len() + 2 * bracket)?;
        (is_conventional(name) && !value[..at].ends_with('$')).then_some((written, name))
    })
}

/// The placeholders that reach the program unchanged, each with its finding.
fn unexpanded<'a>(container: &Suspect<'a>) -> Vec<(&'a str, Finding)> {
    let words = container.words();
    let arguments = words.iter().filter(|_| !command::has_shell(&words)).map(|word| ("the command", *word));
    let values = items(&container.spec.env).map(|variable| (variable.name.as_str(), text(&variable.value)));
    let mut found = Vec::new();
    for (place, value) in arguments.chain(values) {
        for (written, name) in placeholders(value) {
            let variables = Variables::of(container, true);
            let is_defined = variables.by_name.contains_key(name) && name != place;
            let near = near_match(name, variables.by_name.keys().map(String::as_str).filter(|other| *other != place));
            let fix = match (written.starts_with("$("), near) {
                (true, _) if is_defined || variables.is_partial || name.contains("_SERVICE_") => continue,
                (false, _) if is_defined => format!("write $({name}): only a shell expands {written}"),
                (_, Some(near)) => format!("write $({near}) if that was meant; the Pod does not define {name}"),
                (_, None) => format!(
                    "write the value out, or use a shell: only $(NAME) of a variable in env is expanded, and {name} is not one"
                ),
            };
            let cause = format!("{written} in {place} of container {:?} is not expanded", container.name);
            found.push((written, Finding::new(Reason::Crash, cause, fix).code(Code::UnexpandedVariable)));
        }
    }
    found
}

/// `$(NAME)` sees only the variables above it.
pub(super) fn forward_reference(container: &Suspect<'_>) -> Option<Finding> {
    let all = items(&container.spec.env).as_slice();
    all.iter().enumerate().find_map(|(index, variable)| {
        let is_later = |name: &str| all.iter().position(|other| other.name == name).is_some_and(|at| at > index);
        let value = text(&variable.value).replace("$$", " ");
        let name =
            value.split("$(").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0)).find(|name| is_later(name))?;
        let written = format!("$({name})");
        let cause = format!("{written} in {} is not expanded, because {name} is defined after it", variable.name);
        let fix = format!("move {name} before {} in env", variable.name);
        Some(Finding::new(Reason::Crash, cause, fix).code(Code::UnexpandedVariable))
    })
}

/// `PATH=$PATH:/opt/bin` loses the image's directories.
pub(super) fn broken_path(container: &Suspect<'_>) -> Option<Finding> {
    let path = items(&container.spec.env).find(|variable| variable.name == "PATH")?;
    let (written, _) = placeholders(text(&path.value)).find(|(_, name)| *name == "PATH")?;
    let cause = format!(
        "{written} in the PATH of container {:?} is not expanded, so the image's directories are lost",
        container.name
    );
    let fix = "write out all directories in PATH, such as /usr/local/bin:/usr/bin:/bin";
    Some(Finding::new(Reason::Crash, cause, fix).code(Code::UnexpandedVariable))
}

/// The runtime's error and the node's facts quote the expanded name of the program, so this goes by the manifest alone.
pub(super) fn secret_in_program(container: &Suspect<'_>) -> Option<Finding> {
    let program = *container.words().first().filter(|word| word.contains("$("))?;
    references::of_variables(container.spec).iter().find(|to| to.kind == Resource::Secret)?;
    let has_entrypoint =
        || container.facts().and_then(|facts| facts.image.as_ref()).is_some_and(|image| !image.entrypoint.is_empty());
    if items(&container.spec.command).len() == 0 && has_entrypoint() {
        return None;
    }
    Some(program::unsplit(program, "command").unwrap_or_else(|| {
        let cause = format!("container {:?} cannot start {program:?}", container.name);
        Finding::unknown(Reason::CannotStart, cause)
            .with(["the error is in the Pod's status, and may quote a Secret".to_owned()])
    }))
}

pub(super) fn from_log(container: &Suspect<'_>) -> Option<Finding> {
    if container.logged(&["$"]).is_some() {
        let quoted = unexpanded(container)
            .into_iter()
            .find(|(written, _)| container.log.iter().any(|line| line.contains(written)));
        if let Some(finding) = quoted.map(|(_, finding)| finding).or_else(|| forward_reference(container)) {
            return Some(finding);
        }
    }
    let is_refusal =
        |line: &&String| mentions(line, &["fail", "denied", "invalid", "wrong", "incorrect", "unauthorized"]);
    let login = || container.logged(&LOGIN_FAILURES).filter(is_refusal).and_then(|_| badly_encoded(container));
    service_link(container).or_else(|| unset(container)).or_else(login)
}

/// Mistakes that the log does not point to, for a failure that nothing else explains.
pub(super) fn suspicious(container: &Suspect<'_>) -> Option<Finding> {
    let found = forward_reference(container)
        .or_else(|| Some(unexpanded(container).into_iter().next()?.1))
        .or_else(|| badly_encoded(container))
        .or_else(|| stale(container));
    found.map(Finding::likely)
}

/// Every Service `db` gives the Pods of its namespace `DB_PORT=tcp://…`.
fn service_link(container: &Suspect<'_>) -> Option<Finding> {
    let line = container.logged(&["tcp://"]).filter(|_| container.pod.spec().enable_service_links != Some(false))?;
    // Parsers quote the value on one line, and reject it on the next.
    let mut message = container.log.iter().skip_while(|other| *other != line).take(2);
    message
        .find(|line| mentions(line, &["invalid", "bad ", "error", "cannot", "n't", "not ", "exception", "illegal"]))?;
    container.cx.all::<Service>().into_iter().find_map(|service| {
        let variable = format!("{}_PORT", service.name().to_ascii_uppercase().replace('-', "_"));
        let ip = text(&service.spec().cluster_ip);
        let address = if ip.contains(':') { format!("//[{ip}]:") } else { format!("//{ip}:") };
        if !line.contains(&address) || Variables::of(container, true).by_name.contains_key(&variable) {
            return None;
        }
        let cause = format!(
            "Service {} sets the variable {variable} to a tcp:// address, which the program rejects",
            service.name()
        );
        let fix = format!("set enableServiceLinks: false in the Pod, or set {variable} yourself");
        Some(Finding::new(Reason::Crash, cause, fix).code(Code::ServiceLink).with([line.clone()]))
    })
}

fn unset(container: &Suspect<'_>) -> Option<Finding> {
    const LEVELS: [&str; 7] = ["ERROR", "FATAL", "WARN", "WARNING", "INFO", "DEBUG", "PANIC"];
    let is_complaint = |line: &&String| mentions(line, &UNSET) && !mentions(line, &["warn", "info", "default"]);
    for (index, line) in container.log.iter().enumerate().rev().filter(|(_, line)| is_complaint(line)) {
        // MySQL's image lists the variables below its complaint.
        let listed = container.log.get(index + 1).filter(|next| next.trim_start().starts_with("- "));
        let words = listed.into_iter().chain([line]).flat_map(|text| text.split(|c| !is_name_char(c)));
        for name in words.filter(|word| is_conventional(word) && !LEVELS.contains(word)) {
            let variables = Variables::of(container, true);
            if variables.is_partial || variables.by_name.contains_key(name) {
                continue;
            }
            let is_variable = name.contains('_') || mentions(line, &["variable", "parameter", "not set", "keyerror"]);
            let fix = match where_it_is(container, &variables, name) {
                Some(fix) => fix,
                None if is_variable && (!container.status.ready || container.status.restart_count > 0) => {
                    format!("set {name} in the container's env")
                }
                None => continue,
            };
            let cause = format!("container {:?} needs the variable {name}, which the Pod does not set", container.name);
            return Some(
                Finding::new(Reason::Crash, cause, fix).code(Code::UnsetVariable).likely().with([line.clone()]),
            );
        }
    }
    None
}

/// A fix, if the author has put the variable somewhere that the container does not get it from.
fn where_it_is<'a>(container: &Suspect<'a>, variables: &Variables<'a>, name: &str) -> Option<String> {
    let cx = container.cx;
    if let Some(broken) = references::follow(cx, &references::of_variables(container.spec)).first() {
        return Some(format!("{}, and the reference is optional: {}", broken.cause, broken.fix));
    }
    for (key, variable) in &variables.by_name {
        if let Some(source) = variable.source.filter(|_| references::assigns(variable.value, name)) {
            let (kind, source) = (source.kind().name(), source.name());
            return Some(format!(
                "it is a line within the key {key}: save its keys, then recreate {kind} {source} with --from-env-file"
            ));
        }
    }
    if let Some(service) = name.strip_suffix("_SERVICE_HOST") {
        let service = service.to_ascii_lowercase().replace('_', "-");
        let services = cx.list::<Service>()?;
        let meant = services.iter().map(|found| found.name()).find(|found| *found == service);
        let meant = meant.or_else(|| near_match(&service, services.iter().map(|found| found.name())))?;
        return Some(format!(
            "set {name} to {meant} in env: a container gets it only if Service {service} exists when it starts"
        ));
    }
    if let Some(near) = near_match(name, variables.by_name.keys().map(String::as_str)) {
        return Some(format!("the Pod sets {near} instead: rename that to {name}"));
    }
    let mut others = containers(container.pod.spec()).filter(|other| other.name != container.name);
    if let Some(other) = others.find(|other| items(&other.env).any(|variable| variable.name == name)) {
        return Some(format!("set {name} in this container too: only container {:?} has it", other.name));
    }
    let mounted = mounts::of(container).into_iter().flat_map(|(_, volume)| references::of_volume(volume));
    let mounted = mounted.filter_map(|to| cx.get_any(to.kind, to.name).object());
    let mut sources = mounted.chain(cx.objects(Resource::ConfigMap).into_iter().flat_map(|objects| &objects.all));
    let source = sources.find(|source| references::entries(source).contains_key(name))?;
    Some(format!("{} {} has the key {name}: add it to the container's envFrom", source.kind().name(), source.name()))
}

fn badly_encoded(container: &Suspect<'_>) -> Option<Finding> {
    let is_word = |bytes: &[u8]| bytes.len() >= 4 && bytes.iter().all(u8::is_ascii_graphic);
    Variables::of(container, true).by_name.iter().filter(|(_, variable)| variable.is_secret()).find_map(
        |(name, variable)| {
            let (fault, fix) = if variable.value.ends_with(b"\n") && is_word(variable.value.trim_ascii_end()) {
                ("ends in a newline", "store it without the newline: use stringData, or `echo -n` before base64")
            } else if BASE64_STANDARD.decode(variable.value).is_ok_and(|decoded| is_word(decoded.trim_ascii_end())) {
                (
                    "is base64-encoded twice",
                    "give stringData and --from-literal the plain value; only data takes base64",
                )
            } else if str::from_utf8(variable.value).is_err() {
                ("is not text", "put a plain value under stringData; data takes base64")
            } else {
                return None;
            };
            let cause = format!("the value of {name} from Secret {} {fault}", variable.source?.name());
            Some(Finding::new(Reason::Crash, cause, fix).code(Code::SecretEncoding).likely())
        },
    )
}

/// The Pod's status was written after the container failed, so its log predates a source with a later revision.
pub(super) fn changed_since_failure(container: &Suspect<'_>) -> Option<Finding> {
    let (cx, pod) = (container.cx, container.pod);
    let will_restart = text(&pod.spec().restart_policy) != "Never" && !is_finished(pod);
    container.failure().filter(|_| container.running_since().is_none() && will_restart && !cx.is_survey())?;
    let files = mounts::of(container).into_iter().flat_map(|(_, volume)| references::of_volume(volume));
    let mut sources = references::of_variables(container.spec).into_iter().chain(files);
    let changed = sources.find(|to| is_newer(cx, to.kind, to.name, pod))?;
    let cause = format!(
        "container {:?} has not run since {} {} changed, so its failure may be cured",
        container.name,
        changed.kind.name(),
        changed.name
    );
    let fix = "wait for its next restart, which takes at most five minutes, then ask again";
    Some(Finding::new(Reason::Starting, cause, fix).likely())
}

/// Whether this ConfigMap or Secret was written after the Pod.
fn is_newer(cx: Context<'_>, kind: Resource, name: &str, pod: &Pod) -> bool {
    let revision = || text(&cx.get_any(kind, name).object()?.meta().resource_version).parse::<u64>().ok();
    kind != Resource::PersistentVolumeClaim && pod.revision().is_some_and(|own| revision() > Some(own))
}

/// Variables and `subPath` mounts are fixed when a container starts. The Pod's status was written after that, so a
/// source with a later revision has changed since.
pub(super) fn stale(container: &Suspect<'_>) -> Option<Finding> {
    let (cx, pod) = (container.cx, container.pod);
    container.running_since().filter(|_| cx.extent() != Extent::Cluster && !cx.is_dependency)?;
    let pinned = mounts::of(container).into_iter().filter(|(mount, _)| mount.sub_path.is_some());
    let files = pinned.flat_map(|(_, volume)| references::of_volume(volume)).map(|to| (to, "a subPath mount"));
    let variables = references::of_variables(container.spec).into_iter().map(|to| (to, "an environment variable"));
    let (to, usage) = variables.chain(files).find(|(to, _)| is_newer(cx, to.kind, to.name, pod))?;
    let (kind, name) = (to.kind.name(), to.name);
    let cause =
        format!("{kind} {name} changed after container {:?} started, and {usage} is not updated", container.name);
    let workload = pod_info::workload_name(pod);
    let fix = match workload.split('/').next() {
        Some("deployment" | "statefulset" | "daemonset") => {
            format!("run {}", cx.command(&format!("rollout restart {}", quoted(&workload))))
        }
        _ => "recreate the Pod".to_owned(),
    };
    let fix = fix + &pod_info::data_loss_warning(pod);
    Some(Finding::new(Reason::StaleConfig, cause, fix).likely())
}
