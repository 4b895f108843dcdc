//! Reads the objects, Events and logs that a diagnosis needs.

use std::time::Duration;

use serde_json::Value;
use tonic::Code;
use trellis_proto::api::LogsRequest;
use trellis_proto::api::pods_client::PodsClient;

use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::columns;
use crate::session::{Query, Session, identity};

const LOG_LINES: u32 = 5;
const MAX_LOG_LINE_CHARS: usize = 200;
/// The node may be down.
const LOG_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of asking for one object.
pub enum Found {
    Object(Value),
    Missing,
    /// The user may not read it.
    Hidden,
}

/// Names are looked up in the session's namespace.
#[derive(Clone, Copy)]
pub struct Lookup<'a>(pub &'a Session);

fn is_forbidden(error: &CliError) -> bool {
    matches!(error, CliError::Server(status) if status.code() == Code::PermissionDenied)
}

impl Lookup<'_> {
    pub async fn get(self, kind: Kind, name: &str) -> Result<Found, CliError> {
        match self.0.get(kind, &self.0.namespace, name).await {
            Ok(object) => Ok(Found::Object(object)),
            Err(error) if error.is_not_found() => Ok(Found::Missing),
            Err(error) if is_forbidden(&error) => Ok(Found::Hidden),
            Err(error) => Err(error),
        }
    }

    pub async fn list(self, kind: Kind, labels: &str) -> Result<Vec<Value>, CliError> {
        let query = Query { namespace: self.0.namespace_for(kind, false), labels: labels.into(), ..Query::default() };
        Ok(self.0.list(kind, &query).await?.0)
    }

    /// `None` if the user may not make that query.
    pub async fn list_if_allowed(self, kind: Kind, query: &Query) -> Result<Option<Vec<Value>>, CliError> {
        match self.0.list(kind, query).await {
            Err(error) if is_forbidden(&error) => Ok(None),
            listed => Ok(Some(listed?.0)),
        }
    }

    /// The warning Events about an object, newest first.
    pub async fn warnings(self, object: &Value) -> Result<Vec<Value>, CliError> {
        let fields =
            format!("involvedObject.kind={},involvedObject.name={}", text(&object["kind"]), identity(object).1);
        let query = Query { namespace: Some(self.0.namespace.clone()), fields, ..Query::default() };
        let mut events = self.list_if_allowed(Kind::EVENT, &query).await?.unwrap_or_default();
        events
            .retain(|event| event["type"] == "Warning" && event["involvedObject"]["uid"] == object["metadata"]["uid"]);
        events.sort_by_key(|event| std::cmp::Reverse(columns::last_seen(event)));
        Ok(events)
    }

    /// A container's last lines; none if they cannot be read.
    pub async fn log_tail(self, pod: &Value, container: &str, previous: bool) -> Vec<String> {
        let (namespace, name) = identity(pod);
        let (namespace, pod, container) = (namespace.to_owned(), name.to_owned(), container.to_owned());
        let request =
            LogsRequest { namespace, pod, container, previous, tail_lines: Some(LOG_LINES), ..Default::default() };
        let read = async {
            let open = |chan| {
                let request = request.clone();
                async move { PodsClient::new(chan).logs(request).await }
            };
            let (mut chunks, mut bytes) = (self.0.conn().ok()?.call(open).await.ok()?.into_inner(), Vec::new());
            while let Some(chunk) = chunks.message().await.ok()? {
                bytes.extend_from_slice(&chunk.data);
            }
            Some(bytes)
        };
        let bytes = tokio::time::timeout(LOG_TIMEOUT, read).await.ok().flatten().unwrap_or_default();
        String::from_utf8_lossy(&bytes).lines().map(|line| line.chars().take(MAX_LOG_LINE_CHARS).collect()).collect()
    }

    /// A command line for a fix, with the namespace unless it is the default one.
    pub fn command(self, rest: &str) -> String {
        match &*self.0.namespace {
            "default" => format!("`trellis {rest}`"),
            namespace => format!("`trellis -n {namespace} {rest}`"),
        }
    }
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub fn items(list: &Value) -> impl Iterator<Item = &Value> + Clone {
    list.as_array().into_iter().flatten()
}

/// The message of the newest Event with one of these reasons.
pub fn message<'e>(events: &'e [Value], reasons: &[&str]) -> Option<&'e str> {
    events.iter().find(|event| reasons.contains(&text(&event["reason"]))).map(|event| text(&event["message"]).trim())
}

/// A Pod spec's init containers and containers.
pub fn containers(spec: &Value) -> impl Iterator<Item = &Value> {
    items(&spec["initContainers"]).chain(items(&spec["containers"]))
}

/// Up to ten names, or `none`.
pub fn some_of(names: impl IntoIterator<Item = impl Into<String>>) -> String {
    let names: Vec<String> = names.into_iter().map(Into::into).collect();
    match names.len() {
        0 => "none".to_owned(),
        1..=10 => names.join(", "),
        all => format!("{} and {} more", names[..10].join(", "), all - 10),
    }
}
