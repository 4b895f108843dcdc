//! The peer: one kube-apiserver for each of three etcd members, on loopback. The controllers and the scheduler are optional.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Stdio},
};

use hyper::Method;
use trellis_proto::{client::ClusterContext, identity::Identity, pki::CertificateAuthority};

use super::{client::Client, failed};
use crate::{
    Error, Result,
    api::etcd::{Etcd, free_ports},
    backend::Namespaces,
    cgroup::{self, CgroupDir},
    memory::pss_of,
    peer,
};

/// Stopped when dropped.
pub struct Kubernetes {
    /// The endpoints and an administrator's credentials.
    pub context: ClusterContext,
    servers: Vec<Child>,
    controllers: Vec<Child>,
    cgroups: Vec<CgroupDir>,
    etcd: Etcd,
}

impl Drop for Kubernetes {
    fn drop(&mut self) {
        for server in self.controllers.iter_mut().chain(&mut self.servers) {
            drop(server.kill());
            drop(server.wait());
        }
        drop(cgroup::remove(&self.cgroups));
    }
}

/// The kube-apiserver program.
pub fn find() -> Result<PathBuf> {
    crate::find_peer("kube-apiserver", "1.34", "TRELLIS_KUBE_APISERVER")
}

/// Admission needs it for every Pod, and only a controller would create it.
pub(crate) async fn create_default_account(client: &Client) -> Result<()> {
    let (path, account) = ("/api/v1/namespaces/default/serviceaccounts", r#"{"metadata":{"name":"default"}}"#);
    client.send(0, Method::POST, path, account.to_owned()).await.map(drop).map_err(failed)
}

impl Kubernetes {
    /// Starts the processes; they are not ready yet.
    pub fn start(lab: &Namespaces, lab_exe: &Path, program: &Path) -> Result<Self> {
        let directory = lab.layout().root.join("kube-apiserver");
        let context = write_certificates(&directory)?;
        let mut cluster = Self {
            context,
            servers: Vec::new(),
            controllers: Vec::new(),
            cgroups: Vec::new(),
            etcd: Etcd::start(lab, lab_exe)?,
        };
        let members: Vec<String> = cluster.etcd.members().map(|(endpoint, _)| endpoint.to_owned()).collect();
        for (i, (etcd, port)) in members.iter().zip(free_ports(members.len())?).enumerate() {
            let (mut command, cgroups) =
                peer::command(lab, lab_exe, &format!("kube-apiserver.k{i}"), &program.to_string_lossy())?;
            cluster.cgroups.extend(cgroups);
            let log = fs::File::create(directory.join(format!("k{i}.log"))).map_err(Error::io("create a log"))?;
            command
                .current_dir(&directory)
                .args([format!("--etcd-servers={etcd}"), format!("--secure-port={port}")])
                .args(["--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"])
                .args(["--tls-cert-file=server.crt", "--tls-private-key-file=server.key", "--client-ca-file=ca.crt"])
                .args(["--service-account-key-file=server.crt", "--service-account-signing-key-file=server.key"])
                .args(["--service-account-issuer=https://kubernetes.default.svc", "--cert-dir=."])
                .arg("--service-cluster-ip-range=10.96.0.0/16")
                // The same as for a member of system:masters.
                .args(["--authorization-mode=AlwaysAllow", "--enable-priority-and-fairness=false"])
                // Otherwise it answers a burst of status updates with 429.
                .args(["--max-requests-inflight=0", "--max-mutating-requests-inflight=0"]);
            let server = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
            cluster.servers.push(server.map_err(Error::io("start kube-apiserver"))?);
            cluster.context.endpoints.push(format!("https://127.0.0.1:{port}"));
        }
        Ok(cluster)
    }

    /// Starts the kube-controller-manager and kube-scheduler that lie next to `program`, without client rate limits.
    pub(crate) fn start_controllers(&mut self, lab: &Namespaces, lab_exe: &Path, program: &Path) -> Result<()> {
        let directory = lab.layout().root.join("kube-apiserver");
        let cluster = serde_json::json!({"server": self.context.endpoints[0], "certificate-authority": "ca.crt",
            "tls-server-name": trellis_proto::identity::MEMBER_SERVER_NAME});
        let config = serde_json::json!({"apiVersion": "v1", "kind": "Config", "current-context": "c",
            "clusters": [{"name": "c", "cluster": cluster}],
            "users": [{"name": "u", "user": {"client-certificate": "client.crt", "client-key": "client.key"}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}]});
        fs::write(directory.join("kubeconfig"), config.to_string()).map_err(Error::io("write a kubeconfig"))?;
        for name in ["kube-controller-manager", "kube-scheduler"] {
            let (mut command, cgroups) =
                peer::command(lab, lab_exe, &format!("{name}.k0"), &program.with_file_name(name).to_string_lossy())?;
            self.cgroups.extend(cgroups);
            let log = fs::File::create(directory.join(format!("{name}.log"))).map_err(Error::io("create a log"))?;
            command
                .current_dir(&directory)
                .args(["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"])
                .args(["--kube-api-qps=100000", "--kube-api-burst=100000"]);
            let started = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn();
            self.controllers.push(started.map_err(Error::io(format!("start {name}")))?);
        }
        Ok(())
    }

    /// Their PSS together, in megabytes.
    pub(crate) fn controller_memory(&self) -> f64 {
        self.controllers.iter().filter_map(|child| pss_of(child.id())).sum()
    }

    /// The PSS of each kube-apiserver together with its etcd member, in megabytes.
    pub fn memory(&self) -> Vec<f64> {
        let pairs = self.servers.iter().zip(self.etcd.members());
        pairs.filter_map(|(server, (_, etcd))| Some(pss_of(server.id())? + pss_of(etcd)?)).collect()
    }
}

/// Uses the same kind of keys as Trellis. Returns a context without endpoints.
fn write_certificates(directory: &Path) -> Result<ClusterContext> {
    let failed = |error: trellis_proto::pki::PkiError| Error::format("a certificate", error);
    let authority = CertificateAuthority::create("kubernetes").map_err(failed)?;
    let server = authority.issue(&Identity::Member("kubernetes".into())).map_err(failed)?;
    let client = authority.issue(&Identity::Admin("bench".into())).map_err(failed)?;
    let ca = authority.certificate_pem();
    fs::create_dir_all(directory).map_err(Error::io(directory.display().to_string()))?;
    for (name, pem) in [
        ("ca.crt", ca),
        ("server.crt", server.pem.as_str()),
        ("server.key", server.key_pem.as_str()),
        ("client.crt", client.pem.as_str()),
        ("client.key", client.key_pem.as_str()),
    ] {
        let options = fs::File::options().write(true).create(true).truncate(true).mode(0o600).clone();
        options
            .open(directory.join(name))
            .and_then(|mut file| file.write_all(pem.as_bytes()))
            .map_err(Error::io(name))?;
    }
    let (certificate, key) = (client.pem, client.key_pem.to_string());
    Ok(ClusterContext { endpoints: Vec::new(), ca: ca.to_owned(), certificate, key, namespace: "default".to_owned() })
}
