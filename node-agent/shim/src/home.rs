//! The default `HOME` of a process, from the `/etc/passwd` that it sees. As with runc, each process gets its own
//! lookup, so an exec finds an account that the entrypoint has added.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use libcontainer::oci_spec::runtime::Spec;
use rustix::fs::{Mode, OFlags};
use trellis_shim_protocol::home;

const MAX_PASSWD_BYTES: u64 = 1 << 20;

/// The environment of the spec's process. Call it inside the container, with the process's user and capabilities.
pub(crate) fn environment(spec: &Spec) -> Vec<String> {
    let mut env = spec.process().as_ref().and_then(|process| process.env().clone()).unwrap_or_default();
    if home::is_default(spec)
        && let Some(entry) = env.iter_mut().find(|entry| entry.starts_with("HOME="))
        // If the file is unreadable, the agent's value from the image stays.
        && let Ok(directory) = lookup(Path::new("/etc/passwd"), rustix::process::getuid().as_raw())
    {
        *entry = format!("HOME={}", directory.as_deref().unwrap_or("/"));
    }
    env
}

fn lookup(passwd: &Path, uid: u32) -> io::Result<Option<String>> {
    if !passwd.try_exists()? || !passwd.is_file() {
        return Ok(None);
    }
    // It may have become a pipe since.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let mut bytes = Vec::new();
    File::from(rustix::fs::open(passwd, flags, Mode::empty())?).take(MAX_PASSWD_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let accounts = text.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    let account =
        accounts.map(|line| line.split(':')).find(|fields| fields.clone().nth(2).map(str::parse) == Some(Ok(uid)));
    let directory = account.and_then(|mut fields| fields.nth(5));
    Ok(directory.filter(|directory| !directory.is_empty() && !directory.contains('\0')).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_first_account_with_the_uid_names_the_home() {
        let dir = tempfile::tempdir().unwrap();
        let passwd = dir.path().join("passwd");
        assert_eq!(lookup(&passwd, 7).unwrap(), None);
        assert_eq!(lookup(dir.path(), 7).unwrap(), None);
        std::fs::write(
            &passwd,
            "#old:x:7:7::/old:\nbad\nme:x:7:8::/home/me:/bin/sh\ntwin:x:7:7::/twin:\nnul:x:9:9::/\0:",
        )
        .unwrap();
        assert_eq!([7, 8, 9].map(|uid| lookup(&passwd, uid).unwrap()), [Some("/home/me".to_owned()), None, None]);
    }
}
