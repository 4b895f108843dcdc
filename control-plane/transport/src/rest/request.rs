//! An authenticated request.

use std::str::FromStr;
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Body;
use bytes::Bytes;
use http::request::Parts;
use http::{HeaderValue, header};
use trellis_apiserver::auth::Caller;
use trellis_apiserver::ops::WriteOptions;
use trellis_model::FieldError;
use trellis_model::field::Path;

use super::route::Verb;
use super::{Error, Result, body};
use crate::limits::{Permit, Room};

/// The decoded query string.
#[derive(Debug, Default)]
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub fn parse(text: &str) -> Self {
        Self(url::form_urlencoded::parse(text.as_bytes()).into_owned().collect())
    }

    /// Replaces each value of a parameter.
    pub(crate) fn rewrite(&mut self, name: &str, rewrite: impl Fn(&str) -> String) {
        self.0.iter_mut().filter(|(key, _)| key == name).for_each(|(_, value)| *value = rewrite(value));
    }

    /// Replaces all values of a parameter.
    pub fn set(&mut self, name: &str, values: impl IntoIterator<Item = String>) {
        self.0.retain(|(key, _)| key != name);
        self.0.extend(values.into_iter().map(|value| (name.to_owned(), value)));
    }

    /// Every value of a repeated parameter.
    pub fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The first value.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The first value, or the empty string.
    pub fn text(&self, name: &str) -> &str {
        self.get(name).unwrap_or_default()
    }

    /// As in Kubernetes, any value other than `0` and `false` is true.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
    }

    /// `None` if the parameter is absent or empty.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>> {
        let parse = |text: &str| {
            text.parse().map_err(|_| Error::bad_request(format!("invalid {name} {text:?}: not a number in range")))
        };
        self.get(name).filter(|text| !text.is_empty()).map(parse).transpose()
    }
}

/// A request whose caller is known and within its limits. The body is read on demand.
pub(crate) struct Request {
    pub caller: Caller,
    pub head: Parts,
    pub query: Query,
    /// Counts the request against the caller's limit. A task that outlives the response keeps a clone.
    pub permit: Arc<Permit>,
    /// The mutex only makes the request `Sync`.
    body: Mutex<body::Unread>,
    room: Room,
    /// Counts the bytes that were read against the caller's limit.
    buffered: Vec<Permit>,
}

impl Request {
    pub(super) fn new(caller: Caller, head: Parts, query: Query, body: Body, permit: Permit, room: Room) -> Self {
        let body = Mutex::new(body::Unread(body));
        Self { caller, head, query, permit: Arc::new(permit), body, room, buffered: Vec::new() }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.headers.get(name)?.to_str().ok()
    }

    /// The Content-Type in lower case, without parameters. Empty if there is none.
    pub fn media_type(&self) -> String {
        let value = self.header("content-type").unwrap_or_default();
        value.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
    }

    /// The unread body, without any limit.
    pub(crate) fn take_body(&mut self) -> Body {
        std::mem::take(&mut self.body.get_mut().unwrap_or_else(PoisonError::into_inner).0)
    }

    /// Replaces the body.
    pub(crate) fn set_body(&mut self, body: Body) {
        self.body = Mutex::new(body::Unread(body));
    }

    /// The body as it was sent, up to the size limit.
    pub async fn bytes(&mut self) -> Result<Bytes> {
        body::read(self.take_body(), &self.room, &mut self.buffered).await
    }

    /// The body as JSON, whichever supported encoding it has. An empty body stays empty.
    pub async fn json(&mut self) -> Result<Bytes> {
        let bytes = self.bytes().await?;
        body::to_json(&self.media_type(), bytes).inspect(|json| trellis_apiserver::audit::request_body(json))
    }

    /// The object or patch of a write as JSON, for conversion to another API version. `None` for other verbs.
    pub(super) async fn json_to_convert(&mut self, verb: Verb) -> Result<Option<Bytes>> {
        match verb {
            Verb::Create | Verb::Update => {
                let json = self.json().await?;
                self.head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
                Ok(Some(json))
            }
            Verb::Patch => {
                let is_yaml = self.media_type() == "application/apply-patch+yaml";
                let media_type = if is_yaml { "application/yaml" } else { "application/json" };
                body::to_json(media_type, self.bytes().await?).map(Some)
            }
            _ => Ok(None),
        }
    }

    pub(crate) fn write_options(&self) -> Result<WriteOptions> {
        let kind = match self.head.method.as_str() {
            "POST" => "CreateOptions",
            "PUT" => "UpdateOptions",
            "PATCH" => "PatchOptions",
            _ => "DeleteOptions",
        };
        Ok(WriteOptions {
            dry_run: dry_run(kind, self.query.all("dryRun"))?,
            field_manager: self.query.text("fieldManager").to_owned(),
            alternate_version: super::versions::of_path(self.head.uri.path()),
            ..WriteOptions::default()
        })
    }
}

/// Whether the `dryRun` values of the options `kind` ask for a dry run.
pub(super) fn dry_run<'a>(kind: &str, values: impl Iterator<Item = &'a str>) -> Result<bool> {
    let mut any = false;
    for value in values {
        if value != "All" {
            return Err(Error::invalid_options(kind, FieldError::not_supported(&Path::new("dryRun"), value, &["All"])));
        }
        any = true;
    }
    Ok(any)
}
