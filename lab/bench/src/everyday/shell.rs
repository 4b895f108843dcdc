//! Runs the table's commands against one cluster.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::{Error, Result, backend::Namespaces, stdout_of, workload::web, workloads::kubelet::Kubelet};

const STEP_LIMIT_SECONDS: &str = "300";
/// Replaces the lab's Unix socket and its forwarded port, which the clients of Kubernetes do not have either.
const CONNECT_TO_MEMBER: &str = r#"
umask 077
trellis config set-context --current --endpoint https://127.0.0.1:6443
trellis config kubeconfig --server https://127.0.0.1:6443 >"$KUBECONFIG"
"#;

/// In seconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Timing {
    pub elapsed: f64,
    pub client_cpu: f64,
}

/// Its commands run in the node's network namespace, and reach the API server over loopback.
pub(super) struct Shell {
    /// A process of the node.
    node_pid: i32,
    directory: PathBuf,
    environment: Vec<(&'static str, PathBuf)>,
}

impl Shell {
    /// The shells of Trellis and of Kubernetes. They share a working directory, which is removed with the lab.
    pub(super) fn both(lab: &Namespaces, kubelet: &Kubelet) -> Result<[Self; 2]> {
        let directory = absolute(&lab.layout().root.join("everyday"))?;
        fs::create_dir(&directory).map_err(Error::io("create the clients' directory"))?;
        let contexts = directory.join("config.json");
        fs::copy(lab.layout().contexts(), &contexts).map_err(Error::io("copy the lab's context"))?;
        let path = search_path(lab)?;
        let ours = Self {
            node_pid: lab.init_of("n1")?.pid,
            environment: vec![
                ("PATH", path.clone()),
                ("KUBECONFIG", directory.join("kubeconfig")),
                ("TRELLIS_CONFIG", contexts),
            ],
            directory: directory.clone(),
        };
        ours.prepare(CONNECT_TO_MEMBER, 0)?;
        let environment = vec![("PATH", path), ("KUBECONFIG", kubelet.kubeconfig())];
        Ok([ours, Self { node_pid: kubelet.pid()?, directory, environment }])
    }

    pub(super) fn prepare(&self, commands: &str, size: usize) -> Result<()> {
        self.time("kubectl", size, commands, "").map(drop)
    }

    /// Times `run`, and then runs `then`. Fails if either does.
    pub(super) fn time(&self, client: &str, size: usize, run: &str, then: &str) -> Result<Timing> {
        let mut command = Command::new("timeout");
        command.args(["--verbose", STEP_LIMIT_SECONDS, "nsenter", "--net", "--target", &self.node_pid.to_string()]);
        command.args(["bash", "-c", include_str!("step.sh"), "step.sh", run, then]);
        command.current_dir(&self.directory).stdin(Stdio::null());
        command.envs(self.environment.iter().cloned()).env_remove("TRELLIS_CONTEXT");
        command.env("CLIENT", client).env("N", size.to_string()).env("IMAGE", web::IMAGE);
        let printed = stdout_of(&format!("`{run}` with {client}, or its check,"), command.output())?;
        parse_timing(&printed).ok_or_else(|| Error::format("the output of step.sh", printed))
    }
}

/// The lab's programs come first, and then the clients that `scripts/need bench` installs.
fn search_path(lab: &Namespaces) -> Result<PathBuf> {
    let mut directories = vec![absolute(lab.bin_dir())?];
    let installed = env::home_dir().map(|home| home.join(".cache/trellis/clients-1.34/bin"));
    directories.extend(installed);
    directories.extend(env::split_paths(&env::var_os("PATH").unwrap_or_default()));
    for program in ["kubectl", "helm", "curl"] {
        if !directories.iter().any(|directory| directory.join(program).is_file()) {
            return Err(Error::lacking(format!("no {program} on this machine"), "run scripts/need bench"));
        }
    }
    env::join_paths(directories).map(PathBuf::from).map_err(|error| Error::format("PATH", error))
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(Error::io(path.display().to_string()))
}

fn parse_timing(printed: &str) -> Option<Timing> {
    let seconds: Vec<f64> = printed.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let [elapsed, user, system] = seconds[..] else { return None };
    Some(Timing { elapsed, client_cpu: user + system })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(run: &str, then: &str) -> Result<String> {
        let directory = tempfile::tempdir().expect("a directory");
        let mut command = Command::new("bash");
        command.args(["-c", include_str!("step.sh"), "step.sh", run, then]);
        stdout_of("step.sh", command.env("CLIENT", "seq").current_dir(directory.path()).output())
    }

    #[test]
    fn a_step_has_a_time_only_if_its_commands_and_its_check_succeed() {
        let printed = step("client 3", "expect 3 cat out").expect("a correct step");
        assert!(parse_timing(&printed).is_some(), "{printed}");
        assert!(step("client 2", "expect 3 cat out; true").is_err());
        assert!(step("false; client 3", "expect 3 cat out").is_err());
        assert!(step("client 3", "expect 0 false").is_err());
    }

    #[test]
    fn the_clients_time_includes_the_kernels() {
        assert_eq!(parse_timing("2.000 0.250 0.500\n"), Some(Timing { elapsed: 2.0, client_cpu: 0.75 }));
        assert_eq!(parse_timing("2.000\n"), None);
    }
}
