//! A Kubernetes cluster of one node, with a kubelet and containerd, from the script that the parity tests use.
//!
//! The cluster has its own network namespace, so requests go through `kubectl proxy` on a Unix socket.

use std::{
    collections::BTreeSet,
    env, fs,
    io::{self, BufRead, BufReader, Read as _, Write as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Instant,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::{
    Error, Result,
    backend::Namespaces,
    cgroup::{self, CgroupDir},
    peer, run_command, wait,
    workload::{
        image::{self, Entry, Image},
        web,
    },
    workloads::starts::{self, LIMIT},
};

pub(crate) const PEER: &str = "kubelet with containerd";
/// Relative to the repository's root.
const SCRIPT: &str = "tests/node-parity/with-kubelet";
const SCRIPT_VARIABLE: &str = "TRELLIS_WITH_KUBELET";
/// What the script runs once the node is Ready. It adds kube-proxy, because netd also implements Services.
const COMMAND: &str = r#"
on-node kube-proxy --kubeconfig "$KUBECONFIG" --conntrack-max-per-core 0 --oom-score-adj 0 >&2 &
(umask 077; kubectl config view --flatten >"${0%.sock}.kubeconfig")
printf '%s\n' "$PAUSE_IMAGE" "$PAUSE_PROGRAM" "$(command -v import-images)"
exec kubectl proxy --unix-socket "$0" >&2
"#;
const PODS: &str = "/api/v1/namespaces/default/pods";
/// The kernel's names of the processes.
const SHIM: &str = "containerd-shim";
/// `bash` is the first process of their PID namespace.
const DAEMONS: &str = "etcd kube-apiserver kube-controller kube-scheduler kubelet containerd kube-proxy bash";

/// Stopped when dropped.
pub(crate) struct Kubelet {
    script: Child,
    cgroups: Vec<CgroupDir>,
    socket: PathBuf,
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        // The script then ends the cluster and removes its data.
        if matches!(self.script.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.script), Signal::TERM);
        }
        let ended = wait::until_true("the kubelet to stop", LIMIT, || !matches!(self.script.try_wait(), Ok(None)));
        if let Err(error) = ended.and_then(|()| cgroup::destroy(&self.cgroups)) {
            eprintln!("Warning: {error}");
        }
    }
}

impl Kubelet {
    /// Starts the cluster in a cgroup of `lab`, and waits until it can run the demo's image.
    pub(crate) fn start(lab: &Namespaces, lab_exe: &Path) -> Result<Self> {
        Self::start_in(lab, lab_exe, &lab.layout().root)
    }

    /// Like [`Kubelet::start`], with the files of etcd, the kubelet and containerd in `data`.
    pub(crate) fn start_in(lab: &Namespaces, lab_exe: &Path, data: &Path) -> Result<Self> {
        let script = env::var_os(SCRIPT_VARIABLE).map_or_else(|| SCRIPT.into(), PathBuf::from);
        if !script.is_file() {
            let how = format!("run the benchmark in the repository's root, or set {SCRIPT_VARIABLE}");
            return Err(Error::lacking(format!("{} does not exist", script.display()), how));
        }
        let data = std::path::absolute(data).map_err(Error::io("find the kubelet's directory"))?;
        // Removed with the lab.
        let directory = std::path::absolute(&lab.layout().root).map_err(Error::io("find the lab's directory"))?;
        let [socket, log_path] = ["kubelet.sock", "kubelet.log"].map(|name| directory.join(name));
        let log = fs::File::create(&log_path).map_err(Error::io("create the kubelet's log"))?;
        let (mut command, cgroups) = peer::command(lab, lab_exe, "kubelet.k0", &script.to_string_lossy())?;
        command.args(["sh", "-c", COMMAND]).arg(&socket).env("TMPDIR", &data);
        command.env("KUBE_ETCD_DIR", data.join("kubelet-etcd"));
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn();
        let mut kubelet = Self { script: spawned.map_err(Error::io("start the kubelet"))?, cgroups, socket };

        // The script has its own deadlines.
        let printed = kubelet.script.stdout.take().into_iter().flat_map(|stdout| BufReader::new(stdout).lines());
        let printed: Vec<String> = printed.map_while(io::Result::ok).take(3).collect();
        let [pause_image, pause_program, importer] = &printed[..] else {
            let log = fs::read_to_string(&log_path).unwrap_or_default();
            let how = log.lines().next_back().unwrap_or("the script printed nothing").to_owned();
            return Err(Error::Lacking { what: "the kubelet does not run here".to_owned(), how });
        };
        let pause = Image {
            name: pause_image.clone(),
            layers: vec![vec![Entry::program("pause", pause_program.as_ref())]],
            entrypoint: vec!["/pause".to_owned(), "-P".to_owned()],
            user: "65535:65535".to_owned(),
            env: Vec::new(),
        };
        for image in [pause, web::image()?] {
            kubelet.import(&image, importer, &directory.join("kubelet-image.tar"))?;
        }
        wait::until("kubectl proxy", LIMIT, || kubelet.send("GET", "/readyz", "").map_err(|error| error.to_string()))?;
        Ok(kubelet)
    }

    fn import(&self, image: &Image, importer: &str, archive: &Path) -> Result<()> {
        image::write(image, archive)?;
        let input = fs::File::open(archive).map_err(Error::io(archive.display().to_string()))?;
        let target = self.pid()?.to_string();
        run_command(Command::new("nsenter").args(["--mount", "--target", &target, importer]).stdin(input))
    }

    /// Creates the Pods concurrently, and returns the seconds until a watch has shown all of them Running.
    pub(crate) fn start_pods(&self, pods: &[Value]) -> Result<f64> {
        let mut waiting: BTreeSet<&str> = pods.iter().map(starts::name_of).collect();
        let watch = || self.open("GET", &format!("{PODS}?watch=1&resourceVersion=0"), "").map(BufRead::lines);
        let mut events = watch()?;
        let begin = Instant::now();
        thread::scope(|scope| {
            let create = |pod: &Value| self.send("POST", PODS, &pod.to_string()).map(drop);
            let creates: Vec<_> = pods.iter().map(|pod| scope.spawn(move || create(pod))).collect();
            let join = |create: thread::ScopedJoinHandle<'_, _>| {
                create.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            };
            creates.into_iter().try_for_each(join)
        })?;
        while !waiting.is_empty() {
            if begin.elapsed() >= LIMIT {
                let what = "the kubelet's Pods to run".to_owned();
                let (seconds, last) = (begin.elapsed().as_secs(), format!("{} are not Running", waiting.len()));
                return Err(Error::Deadline { what, seconds, last });
            }
            let Some(Ok(line)) = events.next() else {
                // The server ends a watch that falls behind. A new one begins with the current Pods.
                events = watch()?;
                continue;
            };
            let event: Value = serde_json::from_str(&line).unwrap_or_default();
            if starts::running_address(&event["object"]).is_some() {
                waiting.remove(starts::name_of(&event["object"]));
            }
        }
        Ok(begin.elapsed().as_secs_f64())
    }

    /// Deletes all Pods, and waits until their containers are gone.
    pub(crate) fn remove_pods(&self) -> Result<()> {
        self.send("DELETE", &format!("{PODS}?gracePeriodSeconds=0"), "")?;
        wait::until_true("the kubelet's Pods to stop", LIMIT, || self.processes(SHIM).is_empty())
    }

    /// The process IDs of the control plane, the node's daemons and the shims.
    pub(crate) fn daemons(&self) -> Result<Vec<String>> {
        let mut pids = self.processes(SHIM);
        for daemon in DAEMONS.split(' ') {
            let found = self.processes(daemon);
            if found.is_empty() {
                return Err(Error::format(daemon, "it has ended"));
            }
            pids.extend(found);
        }
        Ok(pids.iter().map(i32::to_string).collect())
    }

    /// For clients in the node's network namespace.
    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.socket.with_extension("kubeconfig")
    }

    /// A process in the node's network namespace.
    pub(crate) fn pid(&self) -> Result<i32> {
        let found = self.processes("kubelet").pop();
        found.ok_or_else(|| Error::Format { what: "the kubelet".to_owned(), why: "it has ended".to_owned() })
    }

    fn processes(&self, name: &str) -> Vec<i32> {
        let has_name =
            |pid: &i32| fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.trim() == name);
        cgroup::processes(&self.cgroups).into_iter().filter(has_name).collect()
    }

    pub(crate) fn send(&self, method: &str, path: &str, body: &str) -> Result<Vec<u8>> {
        let mut response = Vec::new();
        self.open(method, path, body)?.read_to_end(&mut response).map_err(Error::io(format!("{method} {path}")))?;
        Ok(response)
    }

    /// Returns the body of a successful response. HTTP/1.0 has no chunks, so a watch is a stream of lines.
    fn open(&self, method: &str, path: &str, body: &str) -> Result<BufReader<UnixStream>> {
        let exchange = || {
            let mut stream = UnixStream::connect(&self.socket)?;
            stream.set_read_timeout(Some(LIMIT))?;
            let format = if method == "PATCH" { "merge-patch+json" } else { "json" };
            let headers =
                format!("Host: localhost\r\nContent-Type: application/{format}\r\nContent-Length: {}", body.len());
            stream.write_all(format!("{method} {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes())?;
            let (mut response, mut head) = (BufReader::new(stream), String::new());
            while !head.ends_with("\r\n\r\n") && response.read_line(&mut head)? > 0 {}
            if head.split(' ').nth(1).is_some_and(|status| status.starts_with('2')) {
                return Ok(response);
            }
            let mut reason = String::new();
            drop(response.take(500).read_to_string(&mut reason));
            Err(io::Error::other(format!("{}: {reason}", head.lines().next().unwrap_or("no response"))))
        };
        exchange().map_err(Error::io(format!("{method} {path}")))
    }
}
