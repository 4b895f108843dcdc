//! Lists that a diagnosis reads once and then searches in memory.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use serde_json::Value;
use tokio::sync::{OnceCell, Semaphore};
use tonic::Code;

use super::lookup::{items, text};
use super::scheduling::NodeUsage;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::{Query, Session, identity};

/// Probes and log reads in flight at once.
const MAX_NODE_CALLS: usize = 32;

/// What is being diagnosed, which decides how much is worth listing at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    Object,
    Namespace,
    Cluster,
}

#[derive(Debug, PartialEq, Eq, Hash)]
pub enum Key {
    Name(String),
    OwnerUid(String),
    Label(String, String),
    /// The UID of the object that an Event is about.
    InvolvedUid(String),
    /// A claim that a Pod mounts.
    Claim(String),
}

/// The objects of one kind in one namespace.
#[derive(Debug, Default)]
pub struct Objects {
    pub all: Vec<Value>,
    index: HashMap<Key, Vec<usize>>,
}

impl Objects {
    fn push(&mut self, object: Value) {
        let metadata = &object["metadata"];
        let mut keys = vec![Key::Name(identity(&object).1.to_owned())];
        keys.extend(items(&metadata["ownerReferences"]).map(|owner| Key::OwnerUid(text(&owner["uid"]).to_owned())));
        let labels = metadata["labels"].as_object().into_iter().flatten();
        keys.extend(labels.map(|(key, value)| Key::Label(key.clone(), text(value).to_owned())));
        keys.extend(object["involvedObject"]["uid"].as_str().map(|uid| Key::InvolvedUid(uid.to_owned())));
        let claims = items(&object["spec"]["volumes"]).filter_map(|v| v["persistentVolumeClaim"]["claimName"].as_str());
        keys.extend(claims.map(|claim| Key::Claim(claim.to_owned())));
        for key in keys {
            self.index.entry(key).or_default().push(self.all.len());
        }
        self.all.push(object);
    }

    pub fn find(&self, key: &Key) -> Vec<&Value> {
        self.index.get(key).into_iter().flatten().map(|at| &self.all[*at]).collect()
    }

    pub fn named(&self, name: &str) -> Option<&Value> {
        self.find(&Key::Name(name.to_owned())).pop()
    }

    /// The objects that have all labels of a plain selector, such as a Service's.
    pub fn selected_by(&self, selector: &Value) -> Vec<&Value> {
        let labels = selector.as_object().into_iter().flatten();
        let keys = labels.map(|(key, value)| Key::Label(key.clone(), text(value).to_owned()));
        let rarest = keys.min_by_key(|key| self.index.get(key).map_or(0, Vec::len));
        let mut found = rarest.map(|key| self.find(&key)).unwrap_or_default();
        found.retain(|object| selects(selector, &object["metadata"]["labels"]));
        found
    }
}

/// Whether a plain selector matches these labels. An empty one matches nothing.
pub fn selects(selector: &Value, labels: &Value) -> bool {
    let wanted = selector.as_object().filter(|wanted| !wanted.is_empty());
    wanted.is_some_and(|wanted| wanted.iter().all(|(key, value)| labels[key] == *value))
}

/// One list by namespace; `None` if it may not be read.
pub type Listed = Option<Arc<HashMap<String, Arc<Objects>>>>;
/// A kind's name, and the namespace unless the list covers all.
type ListId = (&'static str, Option<String>);

pub struct Cache {
    pub extent: Extent,
    pub node_calls: Semaphore,
    pub node_usage: OnceCell<Option<Vec<NodeUsage>>>,
    lists: Mutex<HashMap<ListId, Arc<OnceCell<Listed>>>>,
}

impl Cache {
    pub fn new(extent: Extent) -> Self {
        let node_calls = Semaphore::new(MAX_NODE_CALLS);
        Self { extent, node_calls, node_usage: OnceCell::new(), lists: Mutex::default() }
    }

    /// The list that covers the session's namespace. Of Events it has only the warnings.
    pub async fn list(&self, session: &Session, kind: Kind) -> Result<Listed, CliError> {
        let namespace = session.namespace_for(kind, self.extent == Extent::Cluster);
        let cell = {
            let mut lists = self.lists.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(lists.entry((kind.name(), namespace.clone())).or_default())
        };
        let fields = if kind == Kind::EVENT { "type=Warning" } else { "" };
        let query = Query { namespace, fields: fields.to_owned(), ..Query::default() };
        cell.get_or_try_init(|| load(session, kind, &query)).await.cloned()
    }
}

async fn load(session: &Session, kind: Kind, query: &Query) -> Result<Listed, CliError> {
    if !session.kinds().await?.iter().any(|served| served == kind) {
        return Ok(Some(Arc::default()));
    }
    let objects = match session.list(kind, query).await {
        Err(error) if is_forbidden(&error) => return Ok(None),
        listed => listed?.0,
    };
    let mut by_namespace: HashMap<String, Objects> = HashMap::new();
    for object in objects {
        by_namespace.entry(identity(&object).0.to_owned()).or_default().push(object);
    }
    let shared = by_namespace.into_iter().map(|(namespace, objects)| (namespace, Arc::new(objects)));
    Ok(Some(Arc::new(shared.collect())))
}

pub fn is_forbidden(error: &CliError) -> bool {
    matches!(error, CliError::Server(status) if status.code() == Code::PermissionDenied)
}
