//! A judge's view of the facts. Nothing here does I/O.

use std::any::TypeId;
use std::cell::RefCell;

use jiff::Timestamp;
use tonic::{Code, Status};
use trellis_model::k8s_openapi::api::core::v1::{Event, Pod};
use trellis_model::{AnyObject, Resource, Typed};

use crate::facts::{Extent, Facts, Question};
use crate::gather::objects::{Get, Key, List, Objects};
use crate::gather::pods::Log;
use crate::gather::question::OpenQuestion;
use crate::object::{Labels, Named, selects, text};
use crate::text::quoted;

/// The result of asking for one object.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Found<T> {
    Object(T),
    Missing,
    /// The user may not read it, or it has not been read yet. Nothing follows from that.
    Unknown,
}

impl<T> Found<T> {
    pub fn object(self) -> Option<T> {
        if let Self::Object(object) = self { Some(object) } else { None }
    }

    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Missing)
    }
}

/// What one judgement leaves besides its findings.
#[derive(Default)]
pub(crate) struct Notes {
    pub checked: Vec<String>,
    pub skipped: Vec<String>,
    pub warnings: Vec<String>,
    pub open: Vec<Box<dyn OpenQuestion>>,
    open_type: Option<TypeId>,
}

#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    /// Where names are looked up.
    pub namespace: &'a str,
    /// Within a Service that the object depends on. Its Pods' own dependencies are not followed, which ends cycles.
    pub is_dependency: bool,
    is_quiet: bool,
    facts: &'a Facts,
    notes: &'a RefCell<Notes>,
}

fn push_new(notes: &mut Vec<String>, note: String) {
    if !notes.contains(&note) {
        notes.push(note);
    }
}

fn typed<'a, T: Typed>(objects: impl IntoIterator<Item = &'a AnyObject>) -> Vec<&'a T> {
    objects.into_iter().filter_map(T::from_any).collect()
}

impl<'a> Context<'a> {
    pub fn new(facts: &'a Facts, notes: &'a RefCell<Notes>, namespace: &'a str) -> Self {
        Self { namespace, is_dependency: false, is_quiet: false, facts, notes }
    }

    pub fn in_namespace(self, namespace: &'a str) -> Self {
        Self { namespace, ..self }
    }

    pub(crate) fn for_dependency(self, namespace: &'a str) -> Self {
        Self { namespace, is_dependency: true, ..self.quietly() }
    }

    /// Records no passed checks, whose wording would suggest that they are about the user's object.
    pub(crate) fn quietly(self) -> Self {
        Self { is_quiet: true, ..self }
    }

    pub fn now(self) -> Timestamp {
        self.facts.now
    }

    pub(crate) fn extent(self) -> Extent {
        self.facts.extent
    }

    pub(crate) fn is_survey(self) -> bool {
        self.extent() != Extent::Object
    }

    /// The namespace for a question that can cover all of them; empty in a survey of the cluster.
    pub(crate) fn bulk_namespace(self) -> &'a str {
        if self.extent() == Extent::Cluster { "" } else { self.namespace }
    }

    /// Records a check. It is shown only if there are no findings, so it is worded as passed.
    pub fn checked(self, what: impl Into<String>) {
        if !self.is_quiet {
            push_new(&mut self.notes.borrow_mut().checked, what.into());
        }
    }

    /// Records something that is often a mistake, but may be intended.
    pub fn warn(self, what: impl Into<String>) {
        push_new(&mut self.notes.borrow_mut().warnings, what.into());
    }

    pub fn skipped(self, what: impl Into<String>) {
        push_new(&mut self.notes.borrow_mut().skipped, what.into());
    }

    /// `None` if the answer is not there yet.
    pub(crate) fn try_ask<Q: Question>(self, question: Q) -> Option<Result<&'a Q::Answer, &'a Status>> {
        let answer = self.facts.answer(&question);
        if answer.is_none() {
            // After the first open question the judge is guessing, and may ask for what it will not need. Questions
            // of the same type are mostly the same step for other Pods, and are worth asking concurrently.
            let mut notes = self.notes.borrow_mut();
            if *notes.open_type.get_or_insert(TypeId::of::<Q>()) == TypeId::of::<Q>() {
                notes.open.push(Box::new(question));
            }
        }
        answer.map(Result::as_ref)
    }

    /// A question that has failed is listed under "Not checked".
    pub fn ask<Q: Question>(self, question: Q) -> Option<&'a Q::Answer> {
        let topic = question.topic();
        let why = match self.try_ask(question)? {
            Ok(answer) => return Some(answer),
            Err(status) => match status.code() {
                Code::PermissionDenied => Q::FORBIDDEN,
                Code::Unimplemented => "this server is older than this trellis",
                Code::Unavailable | Code::DeadlineExceeded => "no answer in time",
                _ => status.message(),
            },
        };
        self.skipped(format!("{topic}: {why}"));
        None
    }

    /// All objects of a kind in the namespace. Of Events, only the warnings.
    pub fn objects(self, kind: Resource) -> Option<&'a Objects> {
        Some(self.ask(List::new(kind, self.bulk_namespace()))?.of(kind, self.namespace))
    }

    pub fn list<T: Typed>(self) -> Option<Vec<&'a T>> {
        Some(typed(&self.objects(T::RESOURCE)?.all))
    }

    /// Empty if the list is unknown, so do not conclude that something is missing.
    pub fn all<T: Typed>(self) -> Vec<&'a T> {
        self.list().unwrap_or_default()
    }

    /// Across namespaces, which most users may not list; that is not reported.
    pub fn everywhere<T: Typed>(self) -> Option<Vec<&'a T>> {
        Some(typed(self.try_ask(List::new(T::RESOURCE, ""))?.ok()?.iter()))
    }

    /// The other namespaces that have an object of this name.
    pub(crate) fn namespaces_with(self, kind: Resource, name: &str) -> Vec<&'a str> {
        let known = self.facts.answer(&List::new(kind, "")).map(Result::as_ref);
        let named = || self.try_ask(List { name: Some(name.to_owned()), ..List::new(kind, "") });
        let Some(Ok(listed)) = known.or_else(named) else { return Vec::new() };
        let namespaces = listed.iter().filter(|object| object.name() == name).map(AnyObject::namespace);
        namespaces.filter(|namespace| !namespace.is_empty() && *namespace != self.namespace).collect()
    }

    pub fn get_any(self, kind: Resource, name: &str) -> Found<&'a AnyObject> {
        if name.is_empty() {
            return Found::Unknown;
        }
        // A survey reads one list instead of many objects, except of the kinds that are large or confidential.
        let list = List::new(kind, self.bulk_namespace());
        let is_listed = self.is_survey() && !matches!(kind, Resource::Secret | Resource::ConfigMap);
        let listed = if is_listed { self.try_ask(list) } else { self.facts.answer(&list).map(Result::as_ref) };
        let object = match listed {
            Some(Ok(listed)) => Some(listed.of(kind, self.namespace).named(name)),
            None if is_listed => None,
            _ => self.ask(Get::new(kind, self.namespace, name)).map(Option::as_ref),
        };
        object.map_or(Found::Unknown, |object| object.map_or(Found::Missing, Found::Object))
    }

    pub fn get<T: Typed>(self, name: &str) -> Found<&'a T> {
        match self.get_any(T::RESOURCE, name) {
            Found::Object(object) => T::from_any(object).map_or(Found::Unknown, Found::Object),
            Found::Missing => Found::Missing,
            Found::Unknown => Found::Unknown,
        }
    }

    pub fn find<T: Typed>(self, key: &Key) -> Option<Vec<&'a T>> {
        Some(typed(self.objects(T::RESOURCE)?.find(key)))
    }

    pub fn owned_by<T: Typed>(self, uid: &str) -> Option<Vec<&'a T>> {
        self.find(&Key::OwnerUid(uid.to_owned()))
    }

    /// The Pods that have all labels of a plain selector, such as a Service's.
    pub(crate) fn selected_by(self, selector: &Labels) -> Option<Vec<&'a Pod>> {
        let objects = self.objects(Resource::Pod)?;
        let candidates = selector.iter().map(|(key, value)| objects.find(&Key::Label(key.clone(), value.clone())));
        let mut pods: Vec<&Pod> = typed(candidates.min_by_key(ExactSizeIterator::len).into_iter().flatten());
        pods.retain(|pod| selects(selector, pod.labels()));
        Some(pods)
    }

    /// The warning Events about an object, newest first.
    pub fn warnings(self, uid: &str) -> Vec<&'a Event> {
        let mut events: Vec<&Event> = self.find(&Key::InvolvedUid(uid.to_owned())).unwrap_or_default();
        events.sort_by_key(|event| std::cmp::Reverse(event.revision()));
        events
    }

    /// The message of the newest warning with one of these reasons.
    pub fn warning(self, uid: &str, reasons: &[&str]) -> Option<&'a str> {
        let event = self.warnings(uid).into_iter().find(|event| reasons.contains(&text(&event.reason)))?;
        Some(text(&event.message).trim())
    }

    /// A container's last lines; `None` if they cannot be read.
    pub fn log(self, pod: &Pod, container: &str, previous: bool) -> Option<&'a [String]> {
        self.ask(Log::new(pod, container, previous))?.as_deref()
    }

    /// A command line for a fix, with the namespace unless it is the default one. Names in `rest` must be [`quoted`],
    /// unless they belong to an existing object of a kind that has DNS names.
    pub fn command(self, rest: &str) -> String {
        match self.namespace {
            "" | "default" => format!("`trellis {rest}`"),
            namespace => format!("`trellis -n {} {rest}`", quoted(namespace)),
        }
    }
}
