//! Unmodified Kubernetes clients, run against the lab from a shell.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use trellis_lab_core::base::wait;
use trellis_proto::patience::stretched;

use crate::cluster::{Cluster, LIMIT, Ran, run};

/// Finds a client. `scripts/test` passes the search path in a variable of its own, because sudo replaces PATH.
pub fn find(name: &str) -> Result<PathBuf, String> {
    let path = env::var_os("TRELLIS_CLIENTS_PATH").or_else(|| env::var_os("PATH"));
    let found = which::which_in(name, path, ".");
    found.map_err(|_| format!("{name} is not installed (make test installs it if micromamba is on PATH)"))
}

/// A home directory with the lab administrator's kubeconfig.
pub struct Home {
    dir: tempfile::TempDir,
    background: Vec<Child>,
}

impl Home {
    /// Puts the named clients on its PATH. `Err` names one that is missing.
    pub fn new(cluster: &Cluster, clients: &[&str]) -> Result<Self, String> {
        let home = Self { dir: tempfile::tempdir().unwrap(), background: Vec::new() };
        fs::create_dir(home.path().join("bin")).unwrap();
        for name in clients {
            std::os::unix::fs::symlink(find(name)?, home.path().join("bin").join(name)).unwrap();
        }
        home.write(".kube/config", &cluster.trellis(&["config", "kubeconfig"]).ok());
        home.sh("chmod 600 .kube/config").ok();
        Ok(home)
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    pub fn write(&self, name: &str, text: &str) {
        let path = self.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// A shell that stops at the first failure, and inherits no kubeconfig or proxy.
    pub fn shell(&self, script: &str) -> Command {
        let (home, mut command) = (self.path().display(), Command::new("env"));
        command.arg("-i").arg("-C").arg(self.path()).args(["TERM=xterm", "USER=root", "LANG=C.UTF-8"]);
        command.arg(format!("HOME={home}")).arg(format!("PATH={home}/bin:/usr/bin:/bin"));
        command.args(["sh", "-ec", script]).stdin(Stdio::null());
        command
    }

    /// Runs a script to its end.
    pub fn sh(&self, script: &str) -> Ran {
        // Unlike `run`, `timeout` also kills the shell's children, which hold its output open.
        let (shell, limit) = (self.shell(script), stretched(LIMIT * 2));
        let mut command = Command::new("timeout");
        command.arg(limit.as_secs().to_string()).arg(shell.get_program()).args(shell.get_args());
        run(command.stdin(Stdio::null()), limit + Duration::from_secs(5))
    }

    /// Starts a command that runs until the end of the scenario.
    pub fn spawn(&mut self, command: &str) {
        self.background.push(self.shell(&format!("exec {command}")).spawn().unwrap());
    }

    /// Repeats a script until its standard output contains `expected`, and returns that output.
    #[track_caller]
    pub fn eventually(&self, script: &str, expected: &str) -> String {
        let found = wait::until(&format!("{expected:?} from `{script}`"), stretched(LIMIT), || {
            let ran = self.sh(script);
            if ran.stdout.contains(expected) {
                return Ok(ran.stdout);
            }
            std::thread::sleep(Duration::from_millis(200));
            Err(format!("{}{}", ran.stdout, ran.stderr))
        });
        found.unwrap_or_else(|e| panic!("{e}"))
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        for child in &mut self.background {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
