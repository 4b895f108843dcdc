//! The answers that have been gathered, by question.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::hash::Hash;

use jiff::Timestamp;
use tonic::Status;
use trellis_proto::client::Connection;

/// Something that a judge wants to know. Equal questions are asked once.
pub(crate) trait Question: Clone + Eq + Hash + Send + Sync + 'static {
    type Answer: Send + Sync + 'static;
    /// Names the answer under "Not checked".
    const TOPIC: &'static str;
    /// Follows the topic if the user lacks the right.
    const FORBIDDEN: &'static str = "you may not read that";
    /// Whether the diagnosis fails without a response.
    const IS_ESSENTIAL: bool = false;

    fn fetch(&self, conn: &Connection) -> impl Future<Output = Result<Self::Answer, Status>> + Send;

    fn topic(&self) -> &'static str {
        Self::TOPIC
    }
}

/// What is being diagnosed, which decides how much is worth listing at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Extent {
    Object,
    Namespace,
    Cluster,
}

/// `None` while the question is in flight.
type Table<Q> = HashMap<Q, Option<Result<<Q as Question>::Answer, Status>>>;

pub(crate) struct Facts {
    pub extent: Extent,
    pub now: Timestamp,
    tables: HashMap<TypeId, Box<dyn Any + Send + Sync>>,
}

impl Facts {
    pub fn new(extent: Extent, now: Timestamp) -> Self {
        Self { extent, now, tables: HashMap::new() }
    }

    fn table<Q: Question>(&self) -> Option<&Table<Q>> {
        self.tables.get(&TypeId::of::<Q>())?.downcast_ref()
    }

    fn set<Q: Question>(&mut self, question: Q, answer: Option<Result<Q::Answer, Status>>) {
        let table = self.tables.entry(TypeId::of::<Q>()).or_insert_with(|| Box::new(Table::<Q>::new()));
        if let Some(table) = table.downcast_mut::<Table<Q>>() {
            table.insert(question, answer);
        }
    }

    pub fn answer<Q: Question>(&self, question: &Q) -> Option<&Result<Q::Answer, Status>> {
        self.table::<Q>()?.get(question)?.as_ref()
    }

    pub fn insert<Q: Question>(&mut self, question: Q, answer: Result<Q::Answer, Status>) {
        self.set(question, Some(answer));
    }

    /// Marks the question as in flight. False if it was asked before.
    pub fn begin<Q: Question>(&mut self, question: &Q) -> bool {
        let is_new = self.table::<Q>().is_none_or(|table| !table.contains_key(question));
        if is_new {
            self.set(question.clone(), None);
        }
        is_new
    }
}
