//! Questions about API objects.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, LazyLock};

use tonic::Status;
use trellis_client::{Api, Error};
use trellis_model::{AnyObject, Resource, storage};
use trellis_proto::client::Connection;

use crate::facts::Question;
use crate::object::{items, map};

#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) enum Key {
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
pub(crate) struct Objects {
    pub all: Vec<AnyObject>,
    index: HashMap<Key, Vec<usize>>,
}

impl Objects {
    fn push(&mut self, object: AnyObject) {
        let meta = object.meta();
        let mut keys = vec![Key::Name(object.name().to_owned())];
        keys.extend(items(&meta.owner_references).map(|owner| Key::OwnerUid(owner.uid.clone())));
        keys.extend(map(&meta.labels).iter().map(|(key, value)| Key::Label(key.clone(), value.clone())));
        match &object {
            AnyObject::Event(event) => keys.extend(event.involved_object.uid.clone().map(Key::InvolvedUid)),
            AnyObject::Pod(pod) => keys.extend(storage::claims_of(pod).map(|(_, claim)| Key::Claim(claim))),
            _ => {}
        }
        for key in keys {
            self.index.entry(key).or_default().push(self.all.len());
        }
        self.all.push(object);
    }

    pub fn find<'a>(&'a self, key: &Key) -> impl ExactSizeIterator<Item = &'a AnyObject> + use<'a> {
        self.index.get(key).map(Vec::as_slice).unwrap_or_default().iter().map(|at| &self.all[*at])
    }

    pub fn named(&self, name: &str) -> Option<&AnyObject> {
        self.find(&Key::Name(name.to_owned())).next()
    }
}

/// The objects of one kind, by namespace.
#[derive(Debug, Default)]
pub(crate) struct Listed(BTreeMap<String, Objects>);

impl Listed {
    pub fn push(&mut self, object: AnyObject) {
        self.0.entry(object.namespace().to_owned()).or_default().push(object);
    }

    pub fn of(&self, kind: Resource, namespace: &str) -> &Objects {
        static EMPTY: LazyLock<Objects> = LazyLock::new(Objects::default);
        self.0.get(scope(kind, namespace)).unwrap_or(&EMPTY)
    }

    pub fn iter(&self) -> impl Iterator<Item = &AnyObject> {
        self.0.values().flat_map(|objects| &objects.all)
    }
}

fn scope(kind: Resource, namespace: &str) -> &str {
    if kind.namespaced() { namespace } else { "" }
}

/// There is no such object, no object can have that name, or an earlier release does not serve the kind.
fn is_absent(error: &Error) -> bool {
    matches!(error, Error::NotFound(_) | Error::Invalid(_))
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct List {
    pub kind: Resource,
    /// Empty for all namespaces.
    pub namespace: String,
    pub name: Option<String>,
}

impl List {
    pub fn new(kind: Resource, namespace: &str) -> Self {
        Self { kind, namespace: scope(kind, namespace).to_owned(), name: None }
    }
}

impl Question for List {
    type Answer = Arc<Listed>;
    const TOPIC: &'static str = "objects";
    const FORBIDDEN: &'static str = "you may not read them";
    const IS_ESSENTIAL: bool = true;

    fn topic(&self) -> &'static str {
        self.kind.plural()
    }

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        let field_selector = match &self.name {
            Some(name) => format!("metadata.name={name}"),
            None if self.kind == Resource::Event => "type=Warning".to_owned(),
            None => String::new(),
        };
        let mut listed = Listed::default();
        match Api::any(conn, self.kind, &self.namespace).fields(&field_selector).list().await {
            Err(error) if is_absent(&error) => {}
            list => list?.items.into_iter().for_each(|object| listed.push(object)),
        }
        Ok(Arc::new(listed))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Get {
    kind: Resource,
    namespace: String,
    name: String,
}

impl Get {
    pub fn new(kind: Resource, namespace: &str, name: &str) -> Self {
        Self { kind, namespace: scope(kind, namespace).to_owned(), name: name.to_owned() }
    }
}

impl Question for Get {
    type Answer = Option<AnyObject>;
    const TOPIC: &'static str = List::TOPIC;
    const FORBIDDEN: &'static str = List::FORBIDDEN;
    const IS_ESSENTIAL: bool = true;

    fn topic(&self) -> &'static str {
        self.kind.plural()
    }

    async fn fetch(&self, conn: &Connection) -> Result<Self::Answer, Status> {
        match Api::any(conn, self.kind, &self.namespace).get(&self.name).await {
            Err(error) if is_absent(&error) => Ok(None),
            found => Ok(Some(found?)),
        }
    }
}
