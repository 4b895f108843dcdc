//! Tells the control plane the node's verdict when its Node says otherwise, and the Node's Events.

use std::time::Duration;

use trellis_proto::api::path_reports_client::PathReportsClient;
use trellis_proto::api::{NetworkEvent, PublishForwardingRequest};
use trellis_proto::client::Connection;

use super::Channels;

/// Between two calls.
const PAUSE: Duration = Duration::from_millis(500);

impl Channels {
    /// Runs until netd stops.
    pub(crate) async fn report(self, connection: Connection, node: String) {
        let (mut plan, mut verdict, mut events) =
            (self.plan.subscribe(), self.verdict.subscribe(), self.events.subscribe());
        loop {
            let published = plan.borrow_and_update().published;
            let state = verdict.borrow_and_update().as_ref().map_or(published, |verdict| verdict.forwarding);
            events.mark_unchanged();
            let event = self.events.first_unsent();
            let sent = if state != published {
                let request =
                    PublishForwardingRequest { node: node.clone(), state: state.map(|state| state.as_str().into()) };
                connection.call(|chan| async { PathReportsClient::new(chan).publish(request.clone()).await }).await
            } else if let Some(event) = event {
                let event = NetworkEvent { node: node.clone(), ..event };
                let sent = connection
                    .call(|chan| async { PathReportsClient::new(chan).record_event(event.clone()).await })
                    .await;
                sent.inspect(|_| self.events.confirm_first())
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
