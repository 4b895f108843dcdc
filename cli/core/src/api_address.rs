//! The setting `api-address`, for new kubeconfigs, contexts and join commands.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use serde_json::Value;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use trellis_model::settings::API_ADDRESS;
use trellis_model::virtual_ip::{ASSIGNED, HELD};
use trellis_proto::api::ListSettingsRequest;
use trellis_proto::api::cluster_settings_client::ClusterSettingsClient;
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;

use crate::kinds::Kind;
use crate::object::condition;
use crate::session::{Session, warn};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// An address that was just set takes up to 7 s to get a holder.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(9);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// `None` if it is not set, or if the cluster does not answer. It needs no quorum.
pub async fn lookup(connection: &Connection) -> Option<SocketAddrV4> {
    let list =
        |channel| async move { ClusterSettingsClient::new(channel).list(ListSettingsRequest { stale: true }).await };
    let reply = connection.call_within(stretched(LOOKUP_TIMEOUT), list).await.ok()?.into_inner();
    let setting = reply.settings.iter().find(|setting| setting.name == API_ADDRESS.name)?;
    Some(SocketAddrV4::new(setting.value.parse().ok()?, trellis_proto::ports::API))
}

/// Like [`lookup`], with a warning if no node holds the address.
pub async fn advertised(session: &Session) -> Option<SocketAddrV4> {
    let address = lookup(session.conn().ok()?).await?;
    warn_if_unheld(session, *address.ip()).await;
    Some(address)
}

/// Waits for a holder first. It is silent if the Service that records the holder cannot be read.
pub async fn warn_if_unheld(session: &Session, address: Ipv4Addr) {
    let mut seen_unheld = false;
    let wait = async {
        while session.get(Kind::SERVICE, "default", "kubernetes").await.is_ok_and(|api| !is_held(&api, address)) {
            seen_unheld = true;
            sleep(RETRY_DELAY).await;
        }
    };
    let timed_out = timeout(stretched(CONNECT_TIMEOUT), wait).await.is_err();
    if timed_out && seen_unheld {
        warn(&[format!(
            "no node holds api-address {address}, so other machines cannot connect to it; \
             it must be an unused host address of the nodes' subnet"
        )]);
    }
}

fn is_held(service: &Value, address: Ipv4Addr) -> bool {
    let address = address.to_string();
    condition(service, ASSIGNED).is_some_and(|assigned| assigned["message"] == address)
        && condition(service, HELD).is_some()
}

/// Its URL, if it accepts connections from this machine. A kubeconfig has no second server to fall back to.
pub async fn reachable_url(connection: &Connection) -> Option<String> {
    let address = lookup(connection).await?;
    let connect = async {
        while TcpStream::connect(address).await.is_err() {
            sleep(RETRY_DELAY).await;
        }
    };
    if timeout(stretched(CONNECT_TIMEOUT), connect).await.is_err() {
        eprintln!("Warning: cannot connect to api-address from here; pass --server https://{address} to use it anyway");
        return None;
    }
    Some(format!("https://{address}"))
}

/// Puts the address before the members, but after local sockets.
pub fn prefer(endpoints: &mut Vec<String>, address: Option<SocketAddrV4>) {
    let Some(url) = address.map(|address| format!("https://{address}")) else { return };
    // A context with only sockets is a lab's, whose network this machine is not on.
    if let Some(first) = endpoints.iter().position(|endpoint| endpoint.starts_with("https://")) {
        endpoints.retain(|endpoint| *endpoint != url);
        endpoints.insert(first, url);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_holder_of_this_address_counts() {
        let conditions = [(ASSIGNED, "192.0.2.9"), (HELD, "n1")]
            .map(|(type_, message)| serde_json::json!({"type": type_, "status": "True", "message": message}));
        for (count, host, expected) in [(2, 9, true), (2, 8, false), (1, 9, false), (0, 9, false)] {
            let service = serde_json::json!({"status": {"conditions": &conditions[..count]}});
            assert_eq!(is_held(&service, Ipv4Addr::new(192, 0, 2, host)), expected);
        }
    }

    #[test]
    fn the_address_is_the_first_network_endpoint() {
        let (socket, member, shared) = ("unix:///api.sock", "https://192.0.2.1:6443", "https://192.0.2.9:6443");
        for (before, after) in [
            (vec![socket, member], vec![socket, shared, member]),
            (vec![shared], vec![shared]),
            (vec![socket], vec![socket]),
        ] {
            let mut endpoints = before.into_iter().map(str::to_owned).collect();
            prefer(&mut endpoints, "192.0.2.9:6443".parse().ok());
            assert_eq!(endpoints, after);
        }
    }
}
