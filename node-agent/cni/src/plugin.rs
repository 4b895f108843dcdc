//! The `trellis` plugin, to which Multus delegates, and the default list, to which a mesh appends its plugin.
//!
//! The plugin reports what netd has done, from the Pod's record. Under Multus, it first brings back the hidden `eth0`.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use trellis_proto::pod_link::POD_INTERFACE;

use crate::config::{BUILT_IN, VERSIONS};
use crate::record::Record;
use crate::{Error, Settings, discovery, netns};

/// It sorts last, so any other list takes precedence.
const DEFAULT_LIST: &str = "zz-trellis.conflist";
/// Multus, the meshes and the reference plugins all support it.
const DEFAULT_VERSION: &str = "0.4.0";
const MAX_REQUEST_BYTES: u64 = 4 << 20;

/// The failures of the plugin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Refusal {
    #[error("cniVersion must be one of {}", VERSIONS.join(", "))]
    Version,
    #[error("the Trellis node agent is not running CNI plugins for CNI_CONTAINERID")]
    UnknownContainer,
    #[error("CNI_COMMAND is not supported, or CNI_IFNAME is not eth0")]
    Environment,
    #[error("the configuration is not JSON of at most 4 MiB")]
    Decode,
    #[error("cannot set up eth0: {0}")]
    Interface(String),
}

impl Refusal {
    /// The specification's error code.
    fn code(&self) -> u8 {
        match self {
            Self::Version => 1,
            Self::UnknownContainer => 3,
            Self::Environment => 4,
            Self::Decode => 6,
            Self::Interface(_) => 11,
        }
    }
}

/// Has netd configure the interface of the Pod with this UID again.
pub type Reattach<'a> = &'a dyn Fn(&str) -> io::Result<()>;

/// The parameters that the plugin reads from its environment.
pub(crate) struct Invocation<'a> {
    pub(crate) command: &'a str,
    pub(crate) container_id: &'a str,
    pub(crate) interface: &'a str,
    pub(crate) reattach: Reattach<'a>,
}

/// Installs the plugin and the default list if plugins are turned on, and removes them otherwise. `command` is the
/// program and the arguments that call [`main`].
///
/// # Errors
/// If a file cannot be written or removed.
pub fn install(settings: &Settings, command: &[&Path]) -> Result<(), Error> {
    if !settings.is_enabled() {
        return uninstall(settings);
    }
    let list = settings.conf_dir.join(DEFAULT_LIST);
    if !list.exists() {
        write(&list, &format!("{:#}\n", default_list()), 0o644)?;
    }
    // A regular file, because Multus looks for it from a container, where a link would dangle.
    let words = Vec::from_iter(command.iter().map(|word| word.to_string_lossy()));
    let program = program(settings);
    let line = shlex::try_join(words.iter().map(|word| &**word)).map_err(std::io::Error::other);
    let line = line.map_err(Error::io(&program))?;
    write(&program, &format!("#!/bin/sh\nexec {line}\n"), 0o755)?;
    discovery::link_list(&settings.conf_dir).map_err(Error::io(&settings.conf_dir))
}

/// Removes the plugin, the links and wrappers for Multus, and the default list unless it was changed.
///
/// # Errors
/// If a file exists and cannot be removed.
pub fn uninstall(settings: &Settings) -> Result<(), Error> {
    let list = settings.conf_dir.join(DEFAULT_LIST);
    let content = std::fs::read(&list).unwrap_or_default();
    if serde_json::from_slice::<Value>(&content).is_ok_and(|found| found == default_list()) {
        std::fs::remove_file(&list).map_err(Error::io(&list))?;
    }
    discovery::unlink_list(&settings.conf_dir).map_err(Error::io(&settings.conf_dir))?;
    if let Some(dir) = settings.bin_dirs.first() {
        discovery::sync_wrappers(dir, &[]).map_err(Error::io(dir))?;
    }
    let program = program(settings);
    if program.exists() { std::fs::remove_file(&program).map_err(Error::io(&program)) } else { Ok(()) }
}

fn default_list() -> Value {
    json!({"cniVersion": DEFAULT_VERSION, "name": BUILT_IN, "plugins": [{"type": BUILT_IN}]})
}

fn program(settings: &Settings) -> PathBuf {
    settings.bin_dirs.first().map_or(Path::new("/opt/cni/bin"), PathBuf::as_path).join(BUILT_IN)
}

fn write(path: &Path, content: &str, mode: u32) -> Result<(), Error> {
    std::fs::create_dir_all(trellis_atomic_file::directory_of(path))
        .and_then(|()| trellis_atomic_file::write(path, content.as_bytes(), mode))
        .map_err(Error::io(path))
}

/// Acts as the plugin. `pods_dir` holds the Pods' directories.
///
/// # Errors
/// After printing the error in the specification's form.
pub fn main(pods_dir: &Path, reattach: Reattach<'_>) -> Result<(), Refusal> {
    let [command, container_id, interface] =
        ["CNI_COMMAND", "CNI_CONTAINERID", "CNI_IFNAME"].map(|name| std::env::var(name).unwrap_or_default());
    let invocation = Invocation { command: &command, container_id: &container_id, interface: &interface, reattach };
    let request: Value = serde_json::from_reader(io::stdin().take(MAX_REQUEST_BYTES)).unwrap_or_default();
    match answer(&invocation, &request, pods_dir) {
        Ok(Value::Null) => Ok(()),
        Ok(result) => {
            println!("{result}");
            Ok(())
        }
        Err(refusal) => {
            let version = request["cniVersion"].as_str().unwrap_or(DEFAULT_VERSION);
            println!("{}", json!({"cniVersion": version, "code": refusal.code(), "msg": refusal.to_string()}));
            Err(refusal)
        }
    }
}

/// Null stands for no output.
pub(crate) fn answer(invocation: &Invocation<'_>, request: &Value, pods_dir: &Path) -> Result<Value, Refusal> {
    let version = request["cniVersion"].as_str();
    match invocation.command {
        "VERSION" => Ok(json!({"cniVersion": version.unwrap_or(DEFAULT_VERSION), "supportedVersions": VERSIONS})),
        "DEL" | "GC" | "STATUS" => Ok(Value::Null),
        "ADD" | "CHECK" if !request.is_object() => Err(Refusal::Decode),
        "ADD" | "CHECK" if invocation.interface == POD_INTERFACE => {
            let version = version.filter(|version| VERSIONS.contains(version)).ok_or(Refusal::Version)?;
            let dirs = std::fs::read_dir(pods_dir).into_iter().flatten().flatten();
            let mut records = dirs.filter_map(|dir| Record::load(&dir.path()).ok().flatten());
            let record = records.find(|record| record.container_id == invocation.container_id);
            let record = record.ok_or(Refusal::UnknownContainer)?;
            if invocation.command == "CHECK" {
                return Ok(Value::Null);
            }
            let failed = |error: io::Error| Refusal::Interface(error.to_string());
            if netns::reveal_interface(&record.netns).map_err(failed)? {
                (invocation.reattach)(&record.link.pod_uid).map_err(failed)?;
            }
            Ok(record.built_in_result(version))
        }
        _ => Err(Refusal::Environment),
    }
}
