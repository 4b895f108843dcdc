//! A stand-in for a user's machine with internet access: network and mount namespaces with no route out, in which
//! Debian's docker-registry answers as Docker Hub and quay.io. Only labs in here run with the pull relay or egress on.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use trellis_lab_core::{
    backend::{Backend, Namespaces},
    base::{log_file, wait},
};
use trellis_proto::patience::stretched;

use crate::{
    cluster::{LIMIT, Ran, lab_exe, run},
    images::{self, Builder},
};

/// The registry's address, from a range reserved for documentation.
pub const ADDRESS: &str = "192.0.2.10";
/// A name of the registry that the machine cannot resolve: only a proxy can reach it.
pub const PROXIED_NAME: &str = "proxied.example";
/// A name that resolves to the machine's loopback address, where the registry also listens.
pub const LOOPBACK_NAME: &str = "loopback.example";
pub const HUB: &str = "registry-1.docker.io";
const QUAY: &str = "quay.io";
const TOOLS: &[&str] =
    &["docker-registry", "skopeo", "nginx", "busybox", "curl", "ip", "nsenter", "unshare", "slirp4netns"];
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

pub struct Internet {
    /// Holds the namespaces.
    holder: Child,
    background: Vec<Child>,
    dir: tempfile::TempDir,
    lab: String,
}

impl Internet {
    /// Serves `nginx` and `busybox`. `Err` says why this machine cannot.
    pub fn start() -> Result<Self, String> {
        if let Some(tool) = TOOLS.iter().find(|tool| find_program(tool).is_none()) {
            return Err(format!("{tool} is not installed (make test installs it where it may)"));
        }
        let mut holder = Command::new("unshare");
        let holder = holder.args(["--net", "--mount", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
        let lab = format!("online{}", std::process::id());
        let mut this = Self { holder, background: Vec::new(), dir: tempfile::tempdir().unwrap(), lab };
        // `unshare` becomes `cat` only once the namespaces exist. Nothing may enter before.
        let name = format!("/proc/{}/comm", this.pid());
        wait::until_true("the outer namespaces", LIMIT, || fs::read_to_string(&name).is_ok_and(|n| n == "cat\n"))
            .unwrap();

        this.write("hosts", &format!("127.0.0.1 localhost {LOOPBACK_NAME}\n{ADDRESS} {HUB} {QUAY}\n"));
        this.write("resolv.conf", "nameserver 127.0.0.53\n");
        this.sh(&format!(
            "ip link set lo up && ip address add {ADDRESS}/32 dev lo &&
             mount --bind $DIR/hosts /etc/hosts && mount --bind $DIR/resolv.conf /etc/resolv.conf"
        ))
        .ok();
        this.write_certificates();
        let dir = this.dir.path().display();
        let config = format!(
            "version: 0.1\nlog: {{level: warn}}\nstorage: {{filesystem: {{rootdirectory: {dir}/registry}}}}\n\
             http: {{addr: ':443', tls: {{certificate: {dir}/registry.crt, key: {dir}/registry.key}}}}\n"
        );
        this.write("registry.yml", &config);
        this.spawn("docker-registry serve $DIR/registry.yml >$DIR/registry.log");
        this.eventually(&format!("curl -fsS --cacert $DIR/ca.crt https://{HUB}/v2/"), "{}");
        this.push_images();
        Ok(this)
    }

    /// A process in the outer namespaces.
    pub fn pid(&self) -> i32 {
        self.holder.id().cast_signed()
    }

    /// Writes `$DIR/name`.
    pub fn write(&self, name: &str, text: &str) {
        let path = self.dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// A user's shell in the root of the repository, with the programs on its PATH and none of the caller's proxies.
    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new(find_program("nsenter").unwrap());
        command.args(["--target", &self.pid().to_string(), "--net", "--mount", "env", "-C"]).arg(repository());
        command.args(["sh", "-c", script]).stdin(Stdio::null()).env_clear();
        command.envs(std::env::vars().filter(|(name, _)| ["TRELLIS_LAB_DIR", "TRELLIS_PATIENCE"].contains(&&**name)));
        command.env("PATH", format!("{}:{SYSTEM_PATH}", lab_exe().parent().unwrap().display()));
        command.env("HOME", self.dir.path()).env("DIR", self.dir.path()).env("TRELLIS_LAB", &self.lab);
        command.env("TRELLIS_LAB_CACHE_DIR", self.dir.path().join("cache"));
        command.env("SSL_CERT_FILE", self.dir.path().join("ca.crt"));
        command
    }

    /// Runs a script to its end.
    pub fn sh(&self, script: &str) -> Ran {
        // The slowest script is a whole chaos run beside other labs.
        let limit = stretched(LIMIT * 10);
        // The kill at the limit would miss the shell's children, which hold its output open.
        let mut command = self.shell(&format!("exec timeout {} sh -c \"$SCRIPT\"", limit.as_secs()));
        run(command.env("SCRIPT", script), limit + Duration::from_secs(5))
    }

    /// Starts a command that runs until the end of the scenario.
    pub fn spawn(&mut self, command: &str) {
        let child = self.shell(&format!("exec {command}")).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        self.background.push(child.unwrap());
    }

    /// Repeats a script until its standard output contains `expected`.
    #[track_caller]
    pub fn eventually(&self, script: &str, expected: &str) {
        let found = wait::until(&format!("{expected:?} from `{script}`"), stretched(LIMIT), || {
            let ran = self.sh(script);
            if ran.stdout.contains(expected) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(200));
            Err(format!("{}{}", ran.stdout, ran.stderr))
        });
        found.unwrap_or_else(|e| panic!("{e}"));
    }

    /// A CA that only `SSL_CERT_FILE` makes known.
    fn write_certificates(&self) {
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        ca.distinguished_name.push(DnType::CommonName, "Trellis test CA");
        let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
        let key = KeyPair::generate().unwrap();
        let names = [HUB, QUAY, PROXIED_NAME, LOOPBACK_NAME].map(str::to_owned);
        let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &ca).unwrap();
        self.write("ca.crt", &ca.pem());
        self.write("registry.crt", &certificate.pem());
        self.write("registry.key", &key.serialize_pem());
    }

    fn push_images(&self) {
        // Every tag that examples/tutorial and examples/*.yaml name.
        for name in ["nginx:latest", "busybox:latest", "busybox:1.37"] {
            self.push(name, &if name.starts_with("nginx") { images::nginx(name) } else { Builder::new(name) });
        }
    }

    /// Serves an image of quay.io, or one of Docker Hub's official ones.
    pub fn push(&self, name: &str, image: &Builder) {
        let archive = image.write(self.dir.path());
        let path = name.strip_prefix(QUAY).map_or_else(|| format!("/library/{name}"), str::to_owned);
        let (from, to) = (archive.display(), format!("{ADDRESS}:443{path}"));
        self.sh(&format!("skopeo copy --insecure-policy --dest-tls-verify=false oci-archive:{from} docker://{to}"))
            .ok();
    }
}

impl Drop for Internet {
    fn drop(&mut self) {
        if let Ok(lab) = Namespaces::open(&self.lab, lab_exe().into()) {
            if std::thread::panicking() {
                eprintln!("{}", self.sh("trellis get pods -o wide; trellis events | tail -n 20").stdout);
                eprintln!("relay:{}", log_file::tail_of(&lab.layout().root.join("relay.log")));
            }
            if let Err(e) = lab.destroy() {
                eprintln!("removing lab {}: {e}", self.lab);
            }
        }
        for child in self.background.iter_mut().chain([&mut self.holder]) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

pub fn find_program(name: &str) -> Option<PathBuf> {
    which::which_in(name, Some(SYSTEM_PATH), "/").ok()
}
