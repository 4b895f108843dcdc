//! From a Pod's container and its image to an OCI runtime spec. Pure, but for [`user`], which
//! reads the image's user database, and [`devices`], which looks into the node's `/dev`.
//!
//! The defaults (capabilities, seccomp filter, masked paths, devices, mounts) are the protocol
//! crate's; namespaces, root and cgroup path are the shim's.
pub mod capabilities;
pub mod devices;
pub mod env;
pub use trellis_volume::variables as expand;
#[cfg(test)]
mod kubelet_tests;
pub mod resources;
pub mod security;
pub mod service_env;
#[cfg(test)]
mod tests;
pub mod user;

use k8s_openapi::api::core::v1::{Container, Pod};
use oci_spec::{
    image::ImageConfiguration,
    runtime::{Mount, Spec},
};
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use trellis_shim_protocol::{defaults, home};

/// Why no spec can be made of a container: a fault of what the user wrote.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SpecError {
    /// Neither image nor Pod say what to run.
    #[error("container {0}: no command specified: neither the image nor the Pod names one")]
    NoCommand(String),
    /// A ConfigMap or Secret that env refers to is not there.
    #[error("{kind} \"{name}\" not found")]
    MissingObject {
        /// configmap or secret.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// It is there, without that key.
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    MissingKey {
        /// ConfigMap or Secret.
        kind: &'static str,
        /// The Pod's namespace.
        namespace: String,
        /// Its name.
        name: String,
        /// The key.
        key: String,
    },
    /// A variable, argument or path that the kernel cannot pass to a process. The value may be a Secret's.
    #[error("{0} contains a NUL byte")]
    Nul(String),
    /// A field path that is not supported.
    #[error("env {variable}: unsupported field {path}")]
    Field {
        /// The variable.
        variable: String,
        /// The path.
        path: String,
    },
    /// The user is not in the image.
    #[error("unable to find user {user}: no matching entries in the image's /etc/passwd")]
    NoUser {
        /// As written.
        user: String,
    },
    /// The group is not in the image.
    #[error("unable to find group {group}: no matching entries in the image's /etc/group")]
    NoGroup {
        /// As written.
        group: String,
    },
    /// runAsNonRoot, and the image's user is root. The text names the Pod and the container.
    #[error("container has runAsNonRoot and image will run as root ({0})")]
    Root(String),
    /// runAsNonRoot with `runAsUser: 0`.
    #[error("container's runAsUser breaks non-root policy ({0})")]
    RunAsRoot(String),
    /// The file of a `fileKeyRef` cannot be used.
    #[error("couldn't parse env file {path:?} of volume {volume:?}: {error}")]
    EnvFile {
        /// The volume's name.
        volume: String,
        /// The path in it.
        path: String,
        /// What is wrong.
        error: trellis_volume::env_file::EnvFileError,
    },
    /// It has no value for the key.
    #[error("environment variable key {key:?} not found in file {path:?} of volume {volume:?}")]
    MissingFileKey {
        /// The volume's name.
        volume: String,
        /// The path in it.
        path: String,
        /// The key.
        key: String,
    },
    /// A seccomp profile that is not there.
    #[error("container {container}: seccomp profile {profile} is not available on this node")]
    Seccomp {
        /// The container.
        container: String,
        /// The profile.
        profile: String,
    },
}

/// Everything a spec is made of.
#[derive(Debug)]
pub struct Input<'a> {
    /// The Pod.
    pub pod: &'a Pod,
    /// The container in it.
    pub container: &'a Container,
    /// The image's configuration.
    pub image: &'a ImageConfiguration,
    /// What the Pod's env resolved to, in order.
    pub env: Vec<(String, String)>,
    /// Who runs.
    pub user: user::Resolved,
    /// Volumes and files, in the order in which they are mounted.
    pub mounts: Vec<Mount>,
    /// The Pod's hostname.
    pub hostname: String,
    /// Bytes of memory of this node: for oom_score_adj.
    pub node_memory_bytes: u64,
}

/// The spec, without what the shim fills in.
pub fn build(input: Input<'_>) -> Result<Spec, SpecError> {
    let argv = argv(&input)?;
    let config = input.image.config().clone().unwrap_or_default();
    let mut env = environment(&input, config.env().as_deref().unwrap_or_default());
    let has_default_home = !env.iter().any(|entry| entry.starts_with("HOME="));
    if has_default_home {
        env.push(format!("HOME={}", input.user.home));
    }
    let c = input.container;
    let cwd = c
        .working_dir
        .clone()
        .filter(|d| !d.is_empty())
        .or_else(|| config.working_dir().clone().filter(|d| !d.is_empty()))
        .unwrap_or_else(|| "/".into());
    refuse_nul(&env, &argv, &cwd)?;
    let mut spec = defaults::base_spec(argv);
    if has_default_home {
        home::mark_default(&mut spec);
    }
    let privileged = security::is_privileged(c);
    let mut mounts = spec.mounts().clone().unwrap_or_default();
    security::adjust_mounts(&mut mounts, privileged);
    // A volume on a default mount's place replaces it; one on /sys, most often the node's, brings its own cgroups along.
    let replaces = |v: &Mount, m: &Mount| {
        v.destination() == m.destination()
            || (v.destination() == Path::new("/sys") && m.destination().starts_with("/sys"))
    };
    mounts.retain(|m| !input.mounts.iter().any(|v| replaces(v, m)));
    mounts.extend(input.mounts.iter().cloned());
    // A volume on a folder must not cover what is mounted in it: the agent's files, other volumes.
    mounts.sort_by_key(|m| m.destination().components().count());
    spec.set_mounts(Some(mounts));
    if let Some(process) = spec.process_mut() {
        process.set_env(Some(env)).set_cwd(Path::new("/").join(cwd));
        process.set_user(input.user.to_oci());
        process.set_terminal(Some(c.tty == Some(true)));
    }
    security::apply(&mut spec, input.pod, c)?;
    if let (true, Some(linux)) = (privileged, spec.linux_mut()) {
        linux.set_devices(Some(devices::all(Path::new("/dev"), &input.mounts)));
    }
    resources::apply(&mut spec, input.pod, c, input.node_memory_bytes);
    Ok(spec)
}

fn refuse_nul(env: &[String], argv: &[String], cwd: &str) -> Result<(), SpecError> {
    if let Some(entry) = env.iter().find(|entry| entry.contains('\0')) {
        let name = entry.split('=').next().unwrap_or_default();
        return Err(SpecError::Nul(format!("environment variable {name:?}")));
    }
    if let Some(index) = argv.iter().position(|word| word.contains('\0')) {
        return Err(SpecError::Nul(format!("argument {index} of the command")));
    }
    if cwd.contains('\0') {
        return Err(SpecError::Nul("the working directory".to_owned()));
    }
    Ok(())
}

/// The folders that the image declares as volumes, where the root is read-only: its programs count on writing there.
pub(crate) fn image_volumes(image: &ImageConfiguration, spec: &Spec) -> Vec<PathBuf> {
    let read_only = spec.root().as_ref().and_then(|r| r.readonly()) == Some(true);
    let config = image.config().as_ref().filter(|_| read_only);
    let volumes = config.and_then(|c| c.volumes().as_ref()).into_iter().flatten();
    volumes.map(|v| Path::new("/").join(v)).filter(|v| v != Path::new("/")).collect()
}

/// Kubernetes' table: command replaces the entrypoint and drops the image's arguments.
fn argv(input: &Input<'_>) -> Result<Vec<String>, SpecError> {
    let c = input.container;
    let config = input.image.config().clone().unwrap_or_default();
    let lookup = |list: &Option<Vec<String>>| -> Vec<String> {
        list.iter().flatten().map(|text| expand::expand(text, &input.env)).collect()
    };
    let (command, args) = (lookup(&c.command), lookup(&c.args));
    let image = |list: &Option<Vec<String>>| list.clone().unwrap_or_default();
    // `ENTRYPOINT [""]` is how a Dockerfile clears the entrypoint of its base image.
    let entrypoint = config.entrypoint().clone().filter(|words| *words != [""]);
    let mut argv = if command.is_empty() { image(&entrypoint) } else { command.clone() };
    if !args.is_empty() {
        argv.extend(args);
    } else if command.is_empty() {
        argv.extend(image(config.cmd()));
    }
    if argv.is_empty() {
        return Err(SpecError::NoCommand(c.name.clone()));
    }
    Ok(argv)
}

/// The image's variables, overridden by the Pod's.
fn environment(input: &Input<'_>, image: &[String]) -> Vec<String> {
    let term = (input.container.tty == Some(true)).then_some("TERM=xterm");
    let hostname = format!("HOSTNAME={}", input.hostname);
    let lines =
        [Some(defaults::PATH), term, Some(&hostname)].into_iter().flatten().chain(image.iter().map(String::as_str));
    // An entry of the image without `=` unsets the variable.
    let inherited = lines.map(|line| line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value))));
    let own = input.env.iter().map(|(name, value)| (name.as_str(), Some(value.as_str())));
    let (mut names, mut values) = (Vec::new(), HashMap::new());
    for (name, value) in inherited.chain(own).filter(|(name, _)| !name.is_empty()) {
        if values.insert(name, value).is_none() {
            names.push(name);
        }
    }
    let entries = names.into_iter().filter_map(|name| Some(format!("{name}={}", values[name]?)));
    // runc replaces an empty HOME.
    entries.filter(|entry| entry != "HOME=").collect()
}
