//! What a driver is asked to do, and what it answers.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use trellis_lab_history::failure::Failure;

use crate::{payload::Payload, transaction::Step};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    pub token: String,
    pub client: u32,
    pub action: Action,
    /// Only if the check has several keys, and the action concerns one of them.
    pub key: Option<u32>,
    /// The size to which the relay enlarges the values. It verifies and shortens those that are read.
    pub value_size: Option<usize>,
    pub timeout: Duration,
    /// Use a new connection, and report where the Pod connects to meanwhile.
    pub trace: bool,
}

/// Users' clients receive this JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub enum Action {
    Setup,
    Write {
        value: Payload,
    },
    Read,
    /// Of one value. Only commands get it.
    Lookup {
        value: Payload,
    },
    Delete {
        value: Payload,
    },
    #[serde(rename = "cas")]
    CompareAndSet {
        expected: Payload,
        value: Payload,
    },
    Txn {
        steps: Vec<Step>,
    },
    Receive,
    /// Of the message that this client has just received.
    Ack,
    /// Closes the connection or kills the client program, as when a consumer crashes. No driver sees it.
    Abandon,
}

impl Action {
    pub(crate) fn enlarge(&mut self, size: usize) {
        match self {
            Self::Write { value } | Self::Lookup { value } | Self::Delete { value } => value.enlarge(size),
            Self::CompareAndSet { expected, value } => {
                expected.enlarge(size);
                value.enlarge(size);
            }
            Self::Setup | Self::Read | Self::Txn { .. } | Self::Receive | Self::Ack | Self::Abandon => {}
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// Of a read or a receive.
    pub values: Vec<String>,
    /// A transaction, with the results of its reads.
    pub steps: Vec<Step>,
    /// For each key, a number for the server that has it. Only the setup of a driver that knows returns them.
    pub shards: Vec<usize>,
}

impl Output {
    pub fn of(values: impl IntoIterator<Item: Into<String>>) -> Self {
        Self { values: values.into_iter().map(Into::into).collect(), ..Self::default() }
    }
}

pub type Reply = Result<Output, Failure>;
