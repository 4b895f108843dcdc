//! A failure to set up a Pod's volumes or a container, and what the next attempt waits for.

use std::time::Duration;

use crate::api::refs::Held;
use crate::pod::backoff::RECHECK;
use crate::pod::event::{Event, Retry};
use crate::state::mailbox::{Mailbox, Message};

/// The objects stay watched until the next attempt holds them, so that it need not fetch them again.
const OVERLAP: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Failure {
    pub message: String,
    pub retry: Retry,
    /// The objects as the attempt saw them, so that no later change is missed.
    inputs: Option<Held>,
}

impl Failure {
    /// A fault of the spec, the image or a volume's files.
    pub(crate) fn lasting(message: String) -> Self {
        Self { message, retry: Retry::WithBackoff, inputs: None }
    }

    /// One of `inputs` is missing, or lacks a key.
    pub fn missing(message: String, inputs: Held) -> Self {
        Self { message, retry: Retry::OnChange, inputs: Some(inputs) }
    }

    /// Sends `event` if an input changes before the next attempt. Report the failure first.
    pub(crate) async fn send_on_change(self, mailbox: &Mailbox, event: Event) {
        let Some(mut inputs) = self.inputs else { return };
        if tokio::time::timeout(RECHECK + OVERLAP, inputs.changed()).await.is_ok() {
            drop(mailbox.send(Message::Event(event)).await);
        }
    }
}

impl From<String> for Failure {
    fn from(message: String) -> Self {
        Self { message, retry: Retry::Soon, inputs: None }
    }
}
