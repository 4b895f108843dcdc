//! The names in a member's certificate by which Kubernetes clients verify the API server.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};

use ipnetwork::Ipv4Network;
use trellis_apiserver::cluster_config::ClusterConfig;
use trellis_apiserver::ops::Ops;
use trellis_apiserver::virtual_ips::api_address;
use trellis_management::pki::authority_for;
use trellis_proto::identity::Identity;
use trellis_proto::node_config::write_private;
use trellis_proto::pki;
use zeroize::Zeroizing;

use crate::config::Settings;

const SERVICE_NAMES: [&str; 4] =
    ["kubernetes", "kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"];
/// For clients on the member's machine, and for those that come through a tunnel or a forwarded port.
const LOOPBACK_NAMES: [&str; 2] = ["localhost", "127.0.0.1"];

/// The names and address of the Service `default/kubernetes`, loopback, the API address and this member's own address.
pub(super) fn wanted(settings: &Settings, ops: &Ops) -> Vec<String> {
    let range = ClusterConfig::read(ops.store()).and_then(|config| config.service_cidr.parse::<Ipv4Network>().ok());
    let service = range.map(|range| Ipv4Addr::from_bits(range.network().to_bits().saturating_add(1)).to_string());
    let own = settings.me().ok().and_then(|me| me.api_address.parse::<SocketAddr>().ok());
    let fixed = SERVICE_NAMES.into_iter().chain(LOOPBACK_NAMES).map(String::from);
    let shared = api_address(ops.store()).map(|address| address.to_string());
    fixed.chain(service).chain(shared).chain(own.map(|own| own.ip().to_string())).collect()
}

/// Adds the API address to the certificate whenever it changes. Never returns; cancel safe.
pub(super) async fn follow_api_address(settings: &Settings, ops: &Ops, identity: &Identity) {
    let mut known = None;
    let mut changes = ops.store().watch_system();
    changes.mark_changed();
    while changes.changed().await.is_ok() {
        let current = api_address(ops.store());
        if std::mem::replace(&mut known, current) != current
            && let Err(error) = complete(settings, ops, identity)
        {
            tracing::error!(%error, "cannot add the API address to the certificate");
        }
    }
}

/// Replaces a certificate that lacks one of the names, such as one from `cluster init`, `cluster join` or an earlier
/// release. Its key and validity period stay.
pub(super) fn complete(settings: &Settings, ops: &Ops, identity: &Identity) -> Result<(), Box<dyn Error>> {
    let [certificate, key] = ["member.crt", "member.key"].map(|file| settings.config_dir.join("pki").join(file));
    let (current, names) = (std::fs::read_to_string(&certificate)?, wanted(settings, ops));
    let present = pki::server_names(&current)?;
    if names.iter().all(|name| present.contains(name)) {
        return Ok(());
    }
    let csr = pki::request_with(identity, &Zeroizing::new(std::fs::read_to_string(key)?))?;
    let issuer = authority_for(ops, &settings.credentials, &settings.credentials.certificate_der())?;
    let signed = issuer.sign_with_names(&csr, identity, &current, &names)?;
    write_private(&certificate, signed.as_bytes())?;
    settings.credentials.reload()?;
    tracing::info!(?names, "added the API server's names to the certificate");
    Ok(())
}
