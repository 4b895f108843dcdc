//! Tells the control plane the node's verdict when its Node says otherwise, and the Node's Events.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use trellis_proto::api::path_reports_client::PathReportsClient;
use trellis_proto::api::{NetworkEvent, PublishForwardingRequest};
use trellis_proto::client::Connection;

use super::Channels;

/// Between two calls.
const PAUSE: Duration = Duration::from_millis(500);
/// Within this time, the last Event is not repeated, and at most [`MAX_EVENTS`] are recorded.
const EVENT_WINDOW: Duration = Duration::from_secs(60);
const MAX_EVENTS: usize = 16;

#[derive(Default)]
struct Queue {
    unsent: VecDeque<NetworkEvent>,
    recent: Vec<(Instant, String)>,
}

/// Logs Events, and holds them until the control plane answers.
#[derive(Clone, Default)]
pub(crate) struct NodeEvents(watch::Sender<Queue>);

impl NodeEvents {
    pub(crate) fn normal(&self, reason: &str, message: String) {
        self.record(NetworkEvent { node: String::new(), reason: reason.into(), message, warning: false });
    }

    pub(crate) fn warning(&self, reason: &str, message: String) {
        self.record(NetworkEvent { node: String::new(), reason: reason.into(), message, warning: true });
    }

    fn record(&self, mut event: NetworkEvent) {
        event.message.truncate(event.message.floor_char_boundary(1024));
        self.0.send_modify(|Queue { unsent, recent }| {
            recent.retain(|(at, _)| at.elapsed() < EVENT_WINDOW);
            if recent.last().is_none_or(|(_, message)| *message != event.message) {
                tracing::info!(reason = event.reason, "{}", event.message);
                recent.push((Instant::now(), event.message.clone()));
                unsent.extend((recent.len() <= MAX_EVENTS && unsent.len() < MAX_EVENTS).then_some(event));
            }
        });
    }
}

impl Channels {
    /// Runs until netd stops.
    pub(crate) async fn report(self, connection: Connection, node: String) {
        let (mut plan, mut verdict, mut events) =
            (self.plan.subscribe(), self.verdict.subscribe(), self.events.0.subscribe());
        loop {
            let published = plan.borrow_and_update().published;
            let state = verdict.borrow_and_update().as_ref().map_or(published, |verdict| verdict.forwarding);
            let event = events.borrow_and_update().unsent.front().cloned();
            let sent = if state != published {
                let request =
                    PublishForwardingRequest { node: node.clone(), state: state.map(|state| state.as_str().into()) };
                connection.call(|chan| async { PathReportsClient::new(chan).publish(request.clone()).await }).await
            } else if let Some(event) = event {
                let event = NetworkEvent { node: node.clone(), ..event };
                let sent = connection
                    .call(|chan| async { PathReportsClient::new(chan).record_event(event.clone()).await })
                    .await;
                sent.inspect(|_| self.events.0.send_modify(|queue| drop(queue.unsent.pop_front())))
            } else {
                tokio::select! {
                    _ = plan.changed() => continue,
                    _ = verdict.changed() => continue,
                    _ = events.changed() => continue,
                }
            };
            if let Err(status) = sent {
                tracing::debug!(error = %status.message(), "cannot report the node's paths");
                tokio::time::sleep(PAUSE * 4).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
