//! Re-running `trellis-lab` as root, so that an ordinary user needs no alias.

use std::os::unix::process::{CommandExt, parent_id};
use std::{convert::Infallible, io, process::Command};

use trellis_lab_core::{
    Error,
    backend::{INVOKED_AS, namespaces::outside::relay::PROXY_VARIABLES},
};

/// Kept in addition to the proxy variables, `TRELLIS_*` and, for a backup in S3 or restic, `AWS_*` and `RESTIC_*`.
const PRESERVED: [&str; 7] =
    ["HOME", "NO_PROXY", "no_proxy", "SSL_CERT_FILE", "SSL_CERT_DIR", "RUST_LOG", "RUST_BACKTRACE"];

/// The first argument under a sudo that may ignore `--preserve-env`, as sudo-rs does. The values are not arguments,
/// because they can be credentials.
pub(crate) const INHERIT: &str = "--inherit-sudo-environment";

/// Replaces this process with the same command under sudo. Returns only if that fails.
pub(crate) fn reexec(exe: &std::path::Path) -> Error {
    let mut args = std::env::args_os();
    let invoked_as = args.next().unwrap_or_default();
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let preserved: Vec<String> = names.filter(|name| is_preserved(name)).chain([INVOKED_AS.to_owned()]).collect();
    let version = Command::new("sudo").arg("--version").env("LC_ALL", "C").output();
    let mut sudo = Command::new("sudo");
    if version.is_ok_and(|version| version.stdout.starts_with(b"Sudo version")) {
        sudo.arg(format!("--preserve-env={}", preserved.join(","))).arg("--").arg(exe);
    } else {
        sudo.arg("--").arg(exe).arg(INHERIT);
    }
    let error = sudo.args(args).env(INVOKED_AS, invoked_as).exec();
    let how = "run trellis-lab as root";
    Error::lacking(format!("the lab needs root to create namespaces, and sudo cannot be run ({error})"), how)
}

/// Runs this command again without [`INHERIT`], and with the variables that its parent, sudo, was started with. Returns
/// only if that fails.
pub(crate) fn inherit_environment() -> io::Result<Infallible> {
    let parent = procfs::process::Process::new(parent_id().cast_signed());
    let mut variables = parent.and_then(|parent| parent.environ()).map_err(io::Error::other)?;
    variables.retain(|name, _| name.to_str().is_some_and(is_preserved));
    // Without its settings, the command could act on another lab.
    if !variables.keys().any(|name| name == INVOKED_AS) {
        return Err(io::Error::other("the parent process does not have them"));
    }
    Err(Command::new(std::env::current_exe()?).args(std::env::args_os().skip(2)).envs(variables).exec())
}

fn is_preserved(name: &str) -> bool {
    let uses = |location| std::env::args_os().any(|arg| arg.to_string_lossy().contains(location));
    (name.starts_with("AWS_") && uses("s3:"))
        || (name.starts_with("RESTIC_") && uses("restic:"))
        || name.starts_with("TRELLIS_")
        || PRESERVED.contains(&name)
        || PROXY_VARIABLES.contains(&name)
}
