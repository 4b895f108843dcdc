//! Commands of a scenario that run on this machine. For them, `trellis` and `kubectl` address the lab.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::Write,
    os::unix::{fs::OpenOptionsExt, process::CommandExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::{Error, Result, backend::ChaosTarget, cluster::Kubectl, error::require_success};

const KUBECONFIG: &str = "chaos.kubeconfig";

/// `argv` must not be empty. The command has no input, and its own process group keeps Ctrl-C from it.
pub(crate) fn command(lab: &dyn ChaosTarget, argv: &[String], directory: &Path) -> Command {
    let cli = lab.cli();
    let programs = cli.parent().filter(|parent| parent.is_absolute()).map(PathBuf::from);
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths(programs.into_iter().chain(std::env::split_paths(&inherited)));
    let layout = lab.lab_layout();
    let mut command = Command::new(&argv[0]);
    command.args(&argv[1..]).current_dir(directory).stdin(Stdio::null()).process_group(0);
    command.env("PATH", path.unwrap_or(inherited));
    command.env("TRELLIS_LAB", &lab.topology().name);
    command.env("TRELLIS_CONFIG", absolute(layout.contexts())).env_remove("TRELLIS_CONTEXT");
    if let Some(kubectl) = lab.kubectl() {
        command.env("KUBECONFIG", before_own_kubeconfigs(layout.root.join(KUBECONFIG), kubectl.kubeconfigs()));
        return command;
    }
    command.env("KUBECONFIG", absolute(layout.root.join(KUBECONFIG)));
    // Under sudo, the default would leave root's files in the user's home.
    command.env("KUBECACHEDIR", absolute(layout.root.join("kubectl-cache")));
    command
}

/// A value for KUBECONFIG. The first file that sets the current context decides it.
fn before_own_kubeconfigs(first: PathBuf, own: Vec<PathBuf>) -> OsString {
    // Without the first file, the others could select another cluster.
    let all = first.is_file().then(|| std::env::join_paths([first].into_iter().chain(own).map(absolute)));
    all.and_then(Result::ok).unwrap_or_else(|| "/dev/null".into())
}

/// Writes the kubeconfig that [`command`] names.
pub(crate) fn write_kubeconfig(lab: &dyn ChaosTarget) -> Result<()> {
    let content = match lab.kubectl() {
        Some(kubectl) => write_cli(&lab.cli()).and_then(|()| context_kubeconfig(kubectl))?,
        None => lab_kubeconfig(lab)?,
    };
    let path = lab.lab_layout().root.join(KUBECONFIG);
    let _ = fs::remove_file(&path);
    let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all(&content)).map_err(Error::io(path.display().to_string()))
}

/// Lets a scenario that runs `trellis exec` or `trellis get` work on a context too.
fn write_cli(path: &Path) -> Result<()> {
    let write = || {
        fs::create_dir_all(path.with_file_name(""))?;
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o700).open(path)?;
        file.write_all(b"#!/bin/sh\nexec kubectl \"$@\"\n")
    };
    write().map_err(Error::io(path.display().to_string()))
}

/// Selects the context, with the namespace `default` as in a lab. It holds no credentials.
fn context_kubeconfig(kubectl: &Kubectl) -> Result<Vec<u8>> {
    let template = r#"--output=jsonpath={.contexts[0].context.cluster}{"\n"}{.contexts[0].context.user}"#;
    let (name, printed) = (kubectl.context(), kubectl.run(&["config", "view", "--minify", template])?);
    let (cluster, user) = printed.split_once('\n').unwrap_or((&printed, ""));
    let config = serde_json::json!({
        "apiVersion": "v1", "kind": "Config", "current-context": name,
        "contexts": [{"name": name, "context": {"cluster": cluster, "user": user, "namespace": "default"}}],
    });
    Ok(config.to_string().into_bytes())
}

fn lab_kubeconfig(lab: &dyn ChaosTarget) -> Result<Vec<u8>> {
    let what = "trellis config kubeconfig";
    let argv = [lab.cli().display().to_string(), "config".to_owned(), "kubeconfig".to_owned()];
    let output = command(lab, &argv, Path::new(".")).output().map_err(Error::io(what))?;
    Ok(require_success(what, output, |stderr| format!(": {}", stderr.trim()))?.stdout)
}

fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

/// `trellis` for a lab, and `kubectl` for a context.
pub(crate) fn cli(lab: &dyn ChaosTarget, args: &[&str]) -> Command {
    let mut command = match lab.kubectl() {
        Some(kubectl) => kubectl.command(),
        None => command(lab, &[lab.cli().display().to_string()], Path::new(".")),
    };
    command.args(args);
    command
}
