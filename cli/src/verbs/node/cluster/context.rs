//! `cluster context`: an administrator's context for who has lost theirs, or let it end. The member's own certificate
//! asks for it: root on a member holds the CA's key anyway.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use trellis_proto::api::{RenewCertificateRequest, cluster_client::ClusterClient};
use trellis_proto::client::{ClusterContext, Connection, Contexts};
use trellis_proto::identity::Identity;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::pki::{self, KeyAnd};
use trellis_proto::tls::{ClientTls, Credentials};

use super::Place;
use crate::api_address;
use crate::error::CliError;
use crate::global::Global;

/// Arguments of `cluster context`.
#[derive(clap::Args, Debug, Clone)]
pub(crate) struct Args {
    #[command(flatten)]
    place: Place,
    /// Directory of the node configuration
    #[arg(long, default_value = "/etc/trellis", env = "TRELLIS_CONFIG_DIR", value_name = "DIR")]
    config_dir: PathBuf,
}

impl Place {
    /// Puts a context there and makes it the current one. Answers its name and file.
    pub(crate) fn keep(
        &self,
        global: &Global,
        config: &NodeConfig,
        ca: &str,
        admin: KeyAnd,
    ) -> Result<(String, PathBuf), CliError> {
        let path = self.context_out.clone().or_else(|| global.config.clone()).unwrap_or_else(Contexts::default_path);
        let name = self.context_name.clone().unwrap_or_else(|| config.cluster_name.clone());
        let mut context = ClusterContext {
            endpoints: endpoints(config),
            ca: ca.to_owned(),
            certificate: admin.pem,
            key: admin.key_pem.to_string(),
            namespace: "default".to_owned(),
        };
        Contexts::change(&path, |all| -> Result<(), CliError> {
            if let Some(earlier) = all.contexts.remove(&name) {
                if let Some(difference) = difference(&earlier, &context) {
                    // It may be all that its holder has.
                    let free = (1..).map(|n| format!("{name}-old{n}")).find(|n| !all.contexts.contains_key(n));
                    let free = free.unwrap_or_default();
                    eprintln!("Context {name:?} {difference} and was renamed to {free:?}.");
                    all.contexts.insert(free, earlier);
                } else {
                    context.namespace = earlier.namespace;
                }
            }
            all.contexts.insert(name.clone(), context);
            all.current.clone_from(&name);
            Ok(())
        })?;
        Ok((name, path))
    }
}

/// Why `new` is more than a renewal of `earlier`.
fn difference(earlier: &ClusterContext, new: &ClusterContext) -> Option<&'static str> {
    let holder = |context: &ClusterContext| Identity::from_der(&pki::first_der(&context.certificate)?).ok();
    if earlier.ca != new.ca {
        Some("trusted another CA")
    } else if holder(earlier) != holder(new) {
        Some("belonged to another user")
    } else {
        None
    }
}

/// This machine's own socket first.
fn endpoints(config: &NodeConfig) -> Vec<String> {
    let socket = config.api_unix_socket.iter().map(|p| format!("unix://{}", p.display()));
    socket.chain(config.api_endpoints()).collect()
}

/// A connection to the API with this member's certificate.
pub(crate) fn connect(config: &NodeConfig, credentials: &Arc<Credentials>) -> Result<Connection, CliError> {
    let tls = ClientTls::to_member(credentials).map_err(CliError::local)?;
    Ok(Connection::new(endpoints(config), tls))
}

/// Has a new certificate signed, and makes a context of it.
pub(crate) async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    let (config, credentials) = member(&args.config_dir)?;
    let asked = pki::request(&Identity::admin()).map_err(CliError::local)?;
    let connection = connect(&config, &credentials)?;
    let request = RenewCertificateRequest { csr: asked.pem.clone() };
    let send = |chan| async { ClusterClient::new(chan).renew_certificate(request.clone()).await };
    let reply = connection.call(send).await?.into_inner();
    let made = KeyAnd { pem: reply.certificate, ..asked };
    let (name, path) = args.place.keep(global, &config, credentials.ca_pem(), made)?;
    let address = api_address::lookup(&connection).await;
    Contexts::change(&path, |all| -> Result<(), CliError> {
        if let Some(context) = all.contexts.get_mut(&name) {
            api_address::prefer(&mut context.endpoints, address);
        }
        Ok(())
    })?;
    eprintln!("Context {name:?} was written to {} and is now current.", path.display());
    Ok(())
}

/// What this machine is, and its certificate as a member.
pub(crate) fn member(config_dir: &Path) -> Result<(NodeConfig, Arc<Credentials>), CliError> {
    let config = NodeConfig::load(config_dir).map_err(|e| match e.is_missing() {
        true => CliError::Local(format!("{e}: run this on a member of the control plane")),
        false => CliError::local(e),
    })?;
    if !config.is_control_plane() {
        let members: Vec<_> = config.members.iter().map(|m| m.name.as_str()).collect();
        return Err(CliError::Local(format!(
            "node {:?} is not a member of the control plane: run this on one of {}",
            config.node_name,
            members.join(", ")
        )));
    }
    let credentials = Credentials::load(&config_dir.join("pki"), "member");
    Ok((config, credentials.map_err(|e| CliError::Local(format!("{e}: run this as root")))?))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn only_a_member_can_ask_for_it() {
        let dir = tempfile::tempdir().unwrap();
        let refused = || member(dir.path()).unwrap_err().to_string();
        assert!(refused().contains("run this on a member"), "{}", refused());
        let node = |roles: &str| {
            let text = format!(
                r#"{{"version": 1, "node_name": "w1", "cluster_name": "c", "advertise_address": "10.0.0.2", "roles": [{roles}],
                "members": [{{"id": 1, "name": "n1", "api_address": "10.0.0.1:6443", "peer_address": "10.0.0.1:2380"}}]}}"#
            );
            std::fs::write(NodeConfig::path(dir.path()), text).unwrap();
        };
        node(r#""worker""#);
        assert!(refused().contains("on one of n1"), "{}", refused());
        node(r#""control-plane""#);
        assert!(refused().contains("member.crt") || refused().contains("ca.crt"), "{}", refused());
    }
}
