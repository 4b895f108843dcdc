//! The Events about this node's network that wait for the control plane.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use trellis_proto::api::NetworkEvent;

/// Within this time, the last Event is not repeated, and at most [`MAX_EVENTS`] are recorded.
const EVENT_WINDOW: Duration = Duration::from_secs(60);
const MAX_EVENTS: usize = 16;

#[derive(Default)]
pub(crate) struct Queue {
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

    /// The oldest Event that the control plane has not confirmed.
    pub(crate) fn first_unsent(&self) -> Option<NetworkEvent> {
        self.0.borrow().unsent.front().cloned()
    }

    /// Removes [`Self::first_unsent`].
    pub(crate) fn confirm_first(&self) {
        self.0.send_modify(|queue| drop(queue.unsent.pop_front()));
    }

    /// Changes with every new Event.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Queue> {
        self.0.subscribe()
    }
}
