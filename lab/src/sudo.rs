//! Re-running `trellis-lab` as root, so that an ordinary user needs no alias.

use std::{os::unix::process::CommandExt, process::Command};

use crate::{Error, backend::INVOKED_AS, outside::relay::PROXY_VARIABLES};

/// Kept in addition to the proxy variables, `TRELLIS_*` and, for a backup in S3, `AWS_*`.
const PRESERVED: [&str; 7] =
    ["HOME", "NO_PROXY", "no_proxy", "SSL_CERT_FILE", "SSL_CERT_DIR", "RUST_LOG", "RUST_BACKTRACE"];

/// Replaces this process with the same command under sudo. Returns only if that fails.
pub fn reexec(exe: &std::path::Path) -> Error {
    let mut args = std::env::args_os();
    let invoked_as = args.next().unwrap_or_default();
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let uses_s3 = std::env::args_os().any(|arg| arg.to_string_lossy().contains("s3://"));
    let names = names.filter(|name| is_preserved(name) || (uses_s3 && name.starts_with("AWS_")));
    let preserved: Vec<String> = names.chain([INVOKED_AS.to_owned()]).collect();
    let error = Command::new("sudo")
        .arg(format!("--preserve-env={}", preserved.join(",")))
        .arg("--")
        .arg(exe)
        .args(args)
        .env(INVOKED_AS, invoked_as)
        .exec();
    Error::Lacking {
        what: format!("the lab needs root to create namespaces, and sudo cannot be run ({error})"),
        how: "run trellis-lab as root".to_owned(),
    }
}

fn is_preserved(name: &str) -> bool {
    name.starts_with("TRELLIS_") || PRESERVED.contains(&name) || PROXY_VARIABLES.contains(&name)
}
