//! The end of a container's first process: its last preparations, then the program itself.
//!
//! In place of libcontainer's own executor, which takes only programs that everybody may execute,
//! and leaves no word where the container's user would see it when `execve` fails.

use std::convert::Infallible;
use std::ffi::CString;
use std::fs;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::Spec;
use libcontainer::workload::{Executor, ExecutorError, ExecutorValidationError};
use rustix::fs::{Access, AtFlags, CWD};
use rustix::io::Errno;
use trellis_shim_protocol::defaults;

use crate::dev;
use crate::exec::{CANNOT_EXECUTE, NOT_FOUND};
use crate::filter::Confined;
use crate::home;

/// What is left to do when libcontainer has done its part.
#[derive(Clone, Debug)]
pub(crate) struct Payload {
    /// Filter and capabilities, unless libcontainer sees to them.
    pub confined: Option<Confined>,
    /// A volume waits to be moved to `/dev`.
    pub volume_on_dev: bool,
}

impl Executor for Payload {
    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let refuse = ExecutorValidationError::ArgValidationError;
        // runc's name for this link. It is missing where the kernel has no /proc/kcore.
        let _ = fs::rename("/dev/kcore", "/dev/core");
        if self.volume_on_dev {
            dev::put_in_place().map_err(|e| refuse(e.to_string()))?;
        }
        if let Some(confined) = &self.confined {
            confined.apply().map_err(refuse)?;
        }
        let (args, path) = command(spec);
        find(args.first().map_or("", String::as_str), path).map(drop).map_err(refuse)
    }

    /// The container counts as started: only its log and its exit code can tell what is wrong now.
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        let (args, path) = command(spec);
        let program = args.first().map_or("", String::as_str);
        let file = find(program, path).unwrap_or_else(|_| program.into());
        let Err(error) = execute(&file, args, &home::environment(spec));
        let (code, why) = match error.kind() {
            io::ErrorKind::NotFound => (
                NOT_FOUND,
                "no such file or directory: the image lacks its interpreter (see its first line, which must not end \
                 in CR LF) or its dynamic loader"
                    .to_owned(),
            ),
            _ if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
                (CANNOT_EXECUTE, "exec format error".to_owned())
            }
            _ => (CANNOT_EXECUTE, error.to_string()),
        };
        let _ = rustix::io::write(rustix::stdio::stderr(), format!("exec {program:?}: {why}\n").as_bytes());
        std::process::exit(code)
    }
}

/// Arguments and PATH.
fn command(spec: &Spec) -> (&[String], &str) {
    let process = spec.process().as_ref();
    let args = process.and_then(|p| p.args().as_deref()).unwrap_or_default();
    let mut env = process.and_then(|p| p.env().as_deref()).unwrap_or_default().iter().map(String::as_str);
    let path = env.find(|e| e.starts_with("PATH=")).unwrap_or(defaults::PATH);
    (args, path.trim_start_matches("PATH="))
}

/// The program's file: the first that this process, with its user and capabilities, may execute.
///
/// # Errors
/// As runc (and so `kubectl describe`) words it.
fn find(program: &str, path: &str) -> Result<PathBuf, String> {
    let places: Vec<PathBuf> = match program.contains('/') {
        true => vec![program.into()],
        false => path.split(':').map(|dir| Path::new(if dir.is_empty() { "." } else { dir }).join(program)).collect(),
    };
    let mut unfit = false;
    for file in places {
        // Any other error says nothing of the file: an old libseccomp's filter refuses the call itself.
        let denied = || rustix::fs::accessat(CWD, &file, Access::EXEC_OK, AtFlags::EACCESS) == Err(Errno::ACCESS);
        match fs::metadata(&file) {
            Ok(found) if found.is_file() && !denied() => return Ok(file),
            Ok(_) => unfit = true,
            Err(e) => unfit |= e.kind() == io::ErrorKind::PermissionDenied,
        }
    }
    Err(match (unfit, program.contains('/')) {
        (true, _) => format!("exec: {program:?}: permission denied"),
        (false, true) => format!("exec: {program:?}: stat {program}: no such file or directory"),
        (false, false) => format!("exec: {program:?}: executable file not found in $PATH"),
    })
}

/// Unlike `execvp`, it gives only text to the shell, and not a program for another processor.
fn execute(file: &Path, args: &[String], env: &[String]) -> io::Result<Infallible> {
    let c_strings = |list: &[String]| list.iter().map(|a| CString::new(a.as_str())).collect::<Result<Vec<_>, _>>();
    let (args, env) = (c_strings(args)?, c_strings(env)?);
    let path = CString::new(file.as_os_str().as_bytes())?;
    let Err(error) = nix::unistd::execve(&path, &args, &env);
    if error == nix::errno::Errno::ENOEXEC && start_of(file).is_ok_and(|start| is_plain_script(&start)) {
        let shell = c"/bin/sh";
        let args: Vec<CString> = [shell.to_owned(), path].into_iter().chain(args.into_iter().skip(1)).collect();
        // Without a shell, the first error is the one to report.
        let Err(_) = nix::unistd::execve(shell, &args, &env);
    }
    Err(error.into())
}

fn start_of(file: &Path) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    fs::File::open(file)?.take(256).read_to_end(&mut start)?;
    Ok(start)
}

/// Text that names no interpreter. Only the first line counts, because an archive may follow a script.
fn is_plain_script(start: &[u8]) -> bool {
    let line = start.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let names_interpreter = line.strip_prefix(b"#!").is_some_and(|rest| !rest.trim_ascii().is_empty());
    !line.starts_with(b"\x7fELF") && !line.contains(&0) && !names_interpreter
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn only_text_without_an_interpreter_goes_to_the_shell() {
        for script in [&b"echo hello"[..], b"", b"\n#!/bin/sh\n", b"#!\necho", b"tail -n+2 $0\n\0\0"] {
            assert!(is_plain_script(script), "{script:?}");
        }
        for other in [&b"\x7fELF\x02\x01\x01"[..], b"\xcf\xfa\xed\xfe\x0c\0", b"MZ\x90\0", b"#!/foreign/python\n"] {
            assert!(!is_plain_script(other), "{other:?}");
        }
    }

    #[test]
    fn a_program_is_found_by_what_its_own_user_may_do() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir_all(at("first/own")).unwrap();
        fs::create_dir(at("second")).unwrap();
        for (name, mode) in [("second/own", 0o700), ("second/group", 0o750), ("first/data", 0o644)] {
            fs::write(at(name), "").unwrap();
            fs::set_permissions(at(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        let path = format!("{}:{}:/no/such", at("first").display(), at("second").display());
        assert_eq!(find("own", &path), Ok(at("second/own")), "not the folder of that name");
        assert_eq!(find("group", &path), Ok(at("second/group")));
        assert_eq!(find(at("second/own").to_str().unwrap(), ""), Ok(at("second/own")));
        for (program, why) in [
            ("data", "exec: \"data\": permission denied"),
            ("nothing", "exec: \"nothing\": executable file not found in $PATH"),
            ("/no/such", "exec: \"/no/such\": stat /no/such: no such file or directory"),
            ("/etc/passwd", "exec: \"/etc/passwd\": permission denied"),
        ] {
            assert_eq!(find(program, &path).unwrap_err(), why);
        }
    }
}
