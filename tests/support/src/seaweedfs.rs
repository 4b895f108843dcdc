//! A private SeaweedFS with one bucket.
//!
//! Tests inspect it with curl, anonymously, so that they do not rely on the client under test.
#![allow(missing_docs)]

use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use std::{env, thread};

pub const BUCKET: &str = "backups";
pub const KEY_ID: &str = "TESTKEYID";
pub const WRITE_ONLY_KEY_ID: &str = "WRITEONLYKEYID";
pub const SECRET_KEY: &str = "test/secret+key";
pub const NOT_INSTALLED: &str = "SeaweedFS is not installed (make test installs it if micromamba is on PATH)";
const START_LIMIT: Duration = Duration::from_secs(180);

pub struct SeaweedFs {
    pub address: SocketAddr,
    process: Child,
    network_of: Option<i32>,
    ports: [u16; 8],
    dir: tempfile::TempDir,
}

pub fn program() -> Option<PathBuf> {
    let installed = Path::new(&env::var_os("HOME")?).join(".cache/trellis/seaweedfs-4.18/bin/weed");
    which::which(installed).or_else(|_| which::which("weed")).ok()
}

/// Runs the program that follows without the caller's credentials and proxies, in the network namespace of a process.
pub fn isolated(network_of: Option<i32>) -> Command {
    let mut command = Command::new("env");
    command.args(["-i", "PATH=/usr/bin:/bin"]);
    if let Some(pid) = network_of {
        command.arg("nsenter").arg(format!("--net=/proc/{pid}/ns/net"));
    }
    command
}

impl SeaweedFs {
    pub fn start(program: &Path, network_of: Option<i32>, ip: IpAddr, ports: [u16; 8]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let user = |id: &str, actions: &str| {
            let credentials = format!(r#"[{{"accessKey": "{id}", "secretKey": "{SECRET_KEY}"}}]"#);
            format!(r#"{{"name": "{id}", "credentials": {credentials}, "actions": [{actions}]}}"#)
        };
        let users = [user(KEY_ID, r#""Read", "Write", "List""#), user(WRITE_ONLY_KEY_ID, r#""Write""#)].join(",");
        let config = format!(r#"{{"identities": [{users}, {{"name": "anonymous", "actions": ["Admin"]}}]}}"#);
        fs::write(dir.path().join("s3.json"), config).unwrap();

        let mut command = isolated(network_of);
        command.current_dir(dir.path()).arg(program).args(["-logtostderr=true", "server", "-dir=.", "-ip=127.0.0.1"]);
        command.args(["-master.telemetry=false", "-master.peers=none", "-volume.max=100", "-volume.minFreeSpace=0"]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]).arg(format!("-s3.ip.bind={ip}"));
        for (service, pair) in ["s3", "master", "volume", "filer"].into_iter().zip(ports.chunks(2)) {
            command.arg(format!("-{service}.port={}", pair[0])).arg(format!("-{service}.port.grpc={}", pair[1]));
        }
        let log = File::create(dir.path().join("log")).unwrap();
        let process = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let mut server = Self { address: SocketAddr::new(ip, ports[0]), process, network_of, ports, dir };
        server.wait_until_writable();
        server
    }

    fn wait_until_writable(&mut self) {
        let deadline = Instant::now() + START_LIMIT;
        loop {
            self.curl(&["-X", "PUT"], "");
            if self.curl(&["-T", "s3.json"], "/probe").is_some() {
                self.request("DELETE", "/probe");
                return;
            }
            let is_starting = Instant::now() < deadline && self.process.try_wait().unwrap().is_none();
            assert!(
                is_starting,
                "SeaweedFS did not start: {}",
                fs::read_to_string(self.dir.path().join("log")).unwrap()
            );
            thread::sleep(Duration::from_millis(200));
        }
    }

    fn curl(&self, flags: &[&str], path: &str) -> Option<String> {
        let mut command = isolated(self.network_of);
        command.current_dir(self.dir.path()).args(["curl", "-q", "-sf", "--fail-early", "-m", "60"]).args(flags);
        let output = command.arg(format!("http://{}/{BUCKET}{path}", self.address)).output().unwrap();
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// One request with an empty body for each path that curl's `[1-9]` or `{a,b}` expands to.
    pub fn request(&self, method: &str, path: &str) -> String {
        self.curl(&["-X", method, "-H", "Content-Length: 0"], path).unwrap_or_else(|| panic!("{method} {path} failed"))
    }

    pub fn download(&self, key: &str, file: &Path) {
        self.curl(&["-o", file.to_str().unwrap()], &format!("/{key}")).unwrap_or_else(|| panic!("cannot get {key}"));
    }

    pub fn upload(&self, file: &Path, key: &str) {
        self.curl(&["-T", file.to_str().unwrap()], &format!("/{key}")).unwrap_or_else(|| panic!("cannot put {key}"));
    }

    /// The first page.
    pub fn keys(&self, prefix: &str) -> Vec<String> {
        elements(&self.request("GET", &format!("?list-type=2&prefix={prefix}")), "Key")
    }

    /// The IDs of the uploads that were neither completed nor aborted.
    pub fn uploads(&self) -> Vec<String> {
        elements(&self.request("GET", "?uploads"), "UploadId")
    }
}

fn elements(document: &str, name: &str) -> Vec<String> {
    document.split(&format!("<{name}>")).skip(1).map(|rest| rest.split_once('<').unwrap().0.to_owned()).collect()
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        for (service, pair) in ["s3", "master", "volume", "filer"].into_iter().zip(self.ports.chunks(2)) {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-{}.sock", pair[0]));
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", pair[1]));
        }
    }
}
