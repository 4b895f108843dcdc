//! Waits until a cordoned node has handed over its virtual IPs.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use trellis_client::object::Named;
use trellis_model::virtual_ip::HELD;
use trellis_proto::patience::stretched;

use crate::session::{Query, Session};
use crate::verbs::service_condition;

const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_PERIOD: Duration = Duration::from_millis(250);

/// Only warns about those that stay: an address may have to follow a Pod that is yet to be evicted.
pub(super) async fn await_handover(session: &Session, node: &str, deadline: Option<Instant>) {
    let limit = Instant::now() + stretched(HANDOVER_TIMEOUT);
    let limit = deadline.map_or(limit, |deadline| deadline.min(limit));
    // The handover happens even if the user may not list Services.
    while let Ok(mut services) = session.list_typed(&Query::default()).await {
        services.retain(|service| service_condition(service, HELD).is_some_and(|held| held.message == node));
        if services.is_empty() || Instant::now() >= limit {
            for service in services {
                let name = format!("{}/{}", service.namespace(), service.name());
                eprintln!(
                    "Warning: node {node} still holds the virtual IP of Service {name}; no other node has taken it"
                );
            }
            return;
        }
        sleep(POLL_PERIOD).await;
    }
}
