//! Starting a shim.
//!
//! The program is given its [`SandboxConfig`] on standard input, detaches itself (a session, a
//! cgroup and, unless the Pod shares the node's, a PID namespace of its own) and its first
//! process ends with 0 once the socket listens, so that the launcher never has a long-lived child.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::client::{Client, ClientError};
use crate::types::SandboxConfig;
use crate::userns::{self, IdRange};

/// Why a shim did not start.
#[derive(Debug, thiserror::Error)]
pub enum LaunchError {
    /// The program could not be run.
    #[error("cannot run {program} for pod {pod_uid}: {source}")]
    Spawn {
        /// The shim's program.
        program: PathBuf,
        /// The Pod.
        pod_uid: String,
        /// What the kernel said.
        source: io::Error,
    },
    /// It ran and gave up.
    #[error("shim of pod {pod_uid} did not start: {message}")]
    Failed {
        /// The Pod.
        pod_uid: String,
        /// Its last words.
        message: String,
    },
    /// It started, and cannot be talked to.
    #[error(transparent)]
    Client(#[from] ClientError),
}

/// Starts a shim and connects to it. Blocks for some 10 ms: not for an async worker.
///
/// With `copy`, a sealed copy of `program` (`trellis_sandbox::sealed`), that is executed instead: what a
/// container can reach as `/proc/<pid>/exe` of a shim, or of what becomes its own first process,
/// is then no file of the node that it could overwrite (CVE-2019-5736). With `ids`, the Pod gets a user namespace.
///
/// # Errors
/// See [`LaunchError`]. Nothing of a shim that failed to start is left but its folder and cgroup,
/// which `trellis_sandbox::cleanup` removes.
pub fn launch(
    program: &Path,
    copy: Option<BorrowedFd<'_>>,
    config: &SandboxConfig,
    ids: Option<IdRange>,
) -> Result<Client, LaunchError> {
    // Looked up by the child, before its execve closes the descriptor.
    let image = copy.map_or_else(|| program.to_owned(), |copy| format!("/proc/self/fd/{}", copy.as_raw_fd()).into());
    let spawn = |source| LaunchError::Spawn { program: program.to_owned(), pod_uid: config.pod_uid.clone(), source };
    let text = serde_json::to_vec(config).map_err(|e| spawn(e.into()))?;
    // No `current_dir`: with it, a static program forks instead of calling `posix_spawn`, which costs a tenth of a
    // start's CPU time. The shim changes its directory itself.
    let mut child = Command::new(image)
        .arg0(program)
        .arg("run")
        .args(ids.iter().flat_map(|ids| [userns::RUN_OPTION.to_owned(), ids.to_string()]))
        .env_clear()
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(spawn)?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(&text));
    let mut words = String::new();
    if let Some(stderr) = child.stderr.take() {
        // Ends when the detached process has pointed its own stderr at its log file.
        let _ = stderr.take(64 * 1024).read_to_string(&mut words);
    }
    let status = child.wait().map_err(spawn)?;
    if !status.success() {
        let message = match (words.trim(), written) {
            ("", Err(e)) => format!("{status}; writing its configuration failed: {e}"),
            ("", Ok(())) => status.to_string(),
            (words, _) => words.to_owned(),
        };
        return Err(LaunchError::Failed { pod_uid: config.pod_uid.clone(), message });
    }
    Ok(Client::connect(&config.socket())?)
}

/// The cgroup of the Pod with this uid, relative to the cgroup root.
#[must_use]
pub fn cgroup_path(uid: &str) -> String {
    format!("trellis/pod{uid}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// A dynamically linked test calls `posix_spawn` either way, so this checks the condition for a static program.
    #[test]
    fn the_shim_is_spawned_without_a_change_of_directory() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("shim");
        let config = SandboxConfig::new("u1", dir.path(), "pod");
        let missing = launch(&program, None, &config, None).err().unwrap();
        let is_missing =
            matches!(&missing, LaunchError::Spawn { source, .. } if source.kind() == io::ErrorKind::NotFound);
        assert!(is_missing, "{missing}");

        fs::write(&program, "#!/bin/sh\necho \"$* in $(pwd -P)\" >&2\nexit 1\n").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let failed = launch(&program, None, &config, None).err().unwrap();
        let own_dir = std::env::current_dir().unwrap();
        assert_eq!(failed.to_string(), format!("shim of pod u1 did not start: run in {}", own_dir.display()));
    }
}
