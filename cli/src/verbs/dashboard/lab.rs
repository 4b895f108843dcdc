//! The link to `trellis-lab dashboard`, which has the rights to inject faults and validates each one.
//!
//! Both sides write lines of JSON. This one sends `{"id", "fault"}` and `{"id", "inventory"}`; the lab sends
//! `{"id", "answer"}`, `{"id", "error"}` and `{"state"}`.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};

use super::Dashboard;
use crate::error::CliError;
use crate::platform::socket::{self, UnixStream};

const MAX_PENDING_FAULTS: usize = 32;

#[derive(Debug, thiserror::Error)]
pub(super) enum FaultError {
    #[error("{0}")]
    Failed(String),
    #[error("{MAX_PENDING_FAULTS} requests to the lab are in progress, which is the limit")]
    TooMany,
    #[error("trellis-lab has exited")]
    Disconnected,
}

pub(super) struct Lab {
    requests: mpsc::Sender<Value>,
    pending: RefCell<HashMap<u64, oneshot::Sender<Result<Value, FaultError>>>>,
    next_id: Cell<u64>,
}

/// What [`receive`] drives.
pub(super) struct Link {
    socket: UnixStream,
    requests: mpsc::Receiver<Value>,
}

impl Lab {
    pub(crate) fn on_stdin() -> Result<(Self, Link), CliError> {
        let socket = socket::from_stdin()
            .map_err(|error| CliError::Local(format!("stdin is not a socket to the lab: {error}")))?;
        let (sender, requests) = mpsc::channel(MAX_PENDING_FAULTS);
        let lab = Self { requests: sender, pending: RefCell::default(), next_id: Cell::new(0) };
        Ok((lab, Link { socket, requests }))
    }

    pub(crate) async fn inject(&self, fault: Value) -> Result<(), FaultError> {
        self.ask("fault", fault).await.map(drop)
    }

    /// What a wipe of the node would erase.
    pub(crate) async fn inventory(&self, node: &str) -> Result<Value, FaultError> {
        self.ask("inventory", node.into()).await
    }

    async fn ask(&self, task: &str, argument: Value) -> Result<Value, FaultError> {
        if self.pending.borrow().len() >= MAX_PENDING_FAULTS {
            return Err(FaultError::TooMany);
        }
        let id = self.next_id.replace(self.next_id.get() + 1);
        self.requests.try_send(json!({"id": id, task: argument})).map_err(|_| FaultError::Disconnected)?;
        let (sender, result) = oneshot::channel();
        self.pending.borrow_mut().insert(id, sender);
        result.await.unwrap_or(Err(FaultError::Disconnected))
    }

    fn complete(&self, reply: &Value) {
        let sender = reply["id"].as_u64().and_then(|id| self.pending.borrow_mut().remove(&id));
        let result = match reply["error"].as_str() {
            Some(error) => Err(FaultError::Failed(error.to_owned())),
            None => Ok(reply["answer"].clone()),
        };
        if let Some(sender) = sender {
            // The page may have been closed.
            let _ = sender.send(result);
        }
    }
}

/// Returns when `trellis-lab` has exited.
pub(super) async fn receive(dashboard: &Dashboard, mut link: Link) -> Result<(), CliError> {
    let (reader, mut writer) = link.socket.split();
    let mut lines = BufReader::new(reader).lines();
    loop {
        tokio::select! {
            Some(request) = link.requests.recv() => {
                writer.write_all(format!("{request}\n").as_bytes()).await.map_err(CliError::local)?;
            }
            line = lines.next_line() => {
                let Ok(Some(line)) = line else { return Ok(()) };
                let mut message: Value = serde_json::from_str(&line).map_err(CliError::local)?;
                if let Some(state) = message.get_mut("state") {
                    dashboard.volume_inputs.set_lab(state);
                    dashboard.store.borrow_mut().set("lab", state.take());
                } else if let Some(lab) = &dashboard.lab {
                    lab.complete(&message);
                }
            }
        }
    }
}
