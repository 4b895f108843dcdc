//! The agent's certificate, renewed by whichever member of the control plane answers.
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};
use trellis_proto::{
    client::Connection,
    identity::Identity,
    renewal::{self, Files, Validity},
    tls::Credentials,
};

/// Looks and renews for ever.
pub fn start(conn: Connection, credentials: Arc<Credentials>, pki_dir: PathBuf, node: String) {
    let files = Files::new(&pki_dir, "agent");
    trellis_proto::disk_writer::spawn(renewal::keep_node_valid(Identity::Agent(node), credentials, files, conn));
}

/// The value of [`renewal::VALIDITY_ANNOTATION`] for the certificates of this machine's daemons.
pub(super) fn validity_annotation(pki_dir: &Path) -> String {
    let read = |daemon: &'static str| {
        let pem = std::fs::read_to_string(pki_dir.join(format!("{daemon}.crt"))).ok()?;
        Some((daemon, *Validity::of_pem(&pem).first()?))
    };
    let all: BTreeMap<_, _> = ["agent", "netd", "member"].into_iter().filter_map(read).collect();
    serde_json::to_string(&all).unwrap_or_default()
}
