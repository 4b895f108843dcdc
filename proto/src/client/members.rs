//! Connections to members whose addresses may change.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::SignatureScheme;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::pki_types::ServerName;
use rustls::sign::CertifiedKey;

use super::expiry::is_ours;
use super::{ClusterContext, Connection, ContextError, Contexts, Keepalive, State};
use crate::api::{StatusReply, StatusRequest};
use crate::node_config::NodeConfig;
use crate::patience::stretched;
use crate::tls::ClientTls;

/// A command waits no longer for the list of members.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Former addresses beyond this are dropped from a context.
const MAX_ENDPOINTS: usize = 8;

#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

impl ClientTls {
    /// Accepts only the named member, and not another one that has taken over its address. A name that is too long for
    /// a server name changes nothing.
    #[must_use]
    pub fn only_member(&self, name: &str) -> Self {
        let server_name = ServerName::try_from(format!("{name}.member.trellis"));
        Self { server_name: server_name.unwrap_or_else(|_| self.server_name.clone()), ..self.clone() }
    }
}

impl Connection {
    /// Like [`Connection::new`], for a single call to a member that may be far away: the first connect is not cut short.
    #[must_use]
    pub fn to_distant_member(endpoint: String, tls: ClientTls) -> Self {
        let connection = Self::new(vec![endpoint], tls);
        connection.shared.connects.expect_distance();
        connection
    }

    /// A new connection to the same members, which presents no certificate.
    pub(crate) fn without_certificate(&self) -> Self {
        let mut tls = self.shared.tls.clone();
        let config = Arc::make_mut(&mut tls.config);
        config.client_auth_cert_resolver = Arc::new(NoCertificate);
        // A resumed session would have the identity of the one before.
        config.resumption = Resumption::disabled();
        Self::with(State::new(self.endpoints(), 0), tls, Keepalive::CLIENT)
    }

    fn endpoint_in_use(&self) -> Option<String> {
        let state = self.shared.lock();
        state.endpoints.get(state.current).cloned()
    }
}

/// Keeps the endpoints of a context in step with the members' addresses.
#[derive(Clone, Debug)]
pub struct ContextEndpoints {
    path: PathBuf,
    name: String,
    stored: Vec<String>,
}

impl ContextEndpoints {
    /// For the context `name` of the file at `path`.
    #[must_use]
    pub fn new(path: &Path, name: &str, context: &ClusterContext) -> Self {
        Self { path: path.to_owned(), name: name.to_owned(), stored: context.endpoints.clone() }
    }

    /// On a node of the cluster, lets the connection fall back to the members in `node.json`.
    pub fn add_those_of_node(&self, connection: &Connection, config_dir: &Path) {
        if !self.stored.iter().any(|endpoint| is_ip_endpoint(endpoint)) {
            return;
        }
        if let Ok(node) = NodeConfig::load(config_dir)
            && node.cluster_name == self.name
        {
            connection.set_endpoints(merged(&self.stored, &node.api_endpoints()));
        }
    }

    /// After a successful call that needed another member than the first: asks where the members are now.
    pub async fn refresh_after_failover(&self, connection: &Connection) {
        let in_use = connection.endpoint_in_use();
        if in_use.as_ref() == self.stored.first() || !in_use.as_deref().is_some_and(is_ip_endpoint) {
            return;
        }
        let mut client = connection.cluster();
        let reply = tokio::time::timeout(stretched(REFRESH_TIMEOUT), client.status(StatusRequest {})).await;
        if let Ok(Ok(status)) = reply {
            self.update(connection, status.get_ref()).await;
        }
    }

    /// Adds the members that the context lacks. A context that goes through a socket, a name or a proxy is left alone.
    pub async fn update(&self, connection: &Connection, status: &StatusReply) {
        let members: Vec<_> = status.members.iter().map(|member| format!("https://{}", member.api_address)).collect();
        let is_direct = connection.endpoint_in_use().is_some_and(|endpoint| members.contains(&endpoint));
        let is_complete = members.iter().all(|member| self.stored.contains(member));
        if status.leader_id == 0 || !is_direct || is_complete || !is_ours(&self.path) {
            return;
        }
        let Self { path, name, stored } = self.clone();
        let write = move || {
            Contexts::change(&path, |all| {
                if let Some(context) = all.contexts.get_mut(&name).filter(|context| context.endpoints == stored) {
                    context.endpoints = updated(&stored, &members);
                }
                Ok::<_, ContextError>(())
            })
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::debug!(%error, "cannot update the context's endpoints");
        }
    }
}

fn is_ip_endpoint(endpoint: &str) -> bool {
    endpoint.strip_prefix("https://").is_some_and(|address| address.parse::<SocketAddr>().is_ok())
}

fn merged(first: &[String], second: &[String]) -> Vec<String> {
    first.iter().chain(second.iter().filter(|endpoint| !first.contains(endpoint))).cloned().collect()
}

/// Addresses that are no member's go last. They are kept, because one may be a load balancer's.
fn updated(stored: &[String], members: &[String]) -> Vec<String> {
    let (current, unknown): (Vec<String>, Vec<String>) =
        stored.iter().cloned().partition(|endpoint| !is_ip_endpoint(endpoint) || members.contains(endpoint));
    let mut endpoints = merged(&current, members);
    let spare = MAX_ENDPOINTS.saturating_sub(endpoints.len());
    endpoints.extend(unknown.into_iter().take(spare));
    endpoints
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_addresses_come_before_former_ones_which_do_not_pile_up() {
        let at = |host: u8| format!("https://10.0.0.{host}:6443");
        let name = "https://api.example:6443".to_owned();
        let mut endpoints = updated(&[name.clone(), at(1), at(2)], &[at(11), at(2)]);
        assert_eq!(endpoints, [name.clone(), at(2), at(11), at(1)]);
        for host in 20..40 {
            endpoints = updated(&endpoints, &[at(host), at(2)]);
        }
        assert_eq!(endpoints.len(), MAX_ENDPOINTS);
        assert_eq!(endpoints[..4], [name, at(2), at(39), at(38)]);
    }
}
