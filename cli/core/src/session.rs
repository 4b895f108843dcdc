//! A connection to the cluster of a context, and the reads that verbs make. They write through [`Session::api`].

mod writes;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

use futures::TryStreamExt;
use serde_json::Value;
use tokio::sync::OnceCell;
use tonic::Status;
use trellis_client::{Api, Detail, List, Typed, Written};
use trellis_proto::api::{self, GetRequest, TableRow};
use trellis_proto::client::{Connection, ContextEndpoints, Contexts, Expiring};

use crate::error::CliError;
use crate::global::Global;
use crate::kinds::{Kind, Kinds, builtin};
use crate::lab::Lab;
pub use crate::object::{Row, identity};
pub use trellis_client::Change;
pub use writes::unless_changed;

/// Which objects of a kind.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// None: all namespaces.
    pub namespace: Option<String>,
    /// One object only.
    pub name: Option<String>,
    /// kubectl's syntax; empty: all.
    pub labels: String,
    /// kubectl's syntax; empty: all.
    pub fields: String,
}

impl Query {
    /// All objects of a Namespace. An empty one means all Namespaces.
    pub fn in_namespace(namespace: &str) -> Self {
        Self { namespace: Some(namespace.to_owned()), ..Self::default() }
    }
}

/// The cluster of a context.
#[derive(Clone)]
pub struct Session {
    /// The connection, or why there is none.
    conn: Result<Connection, String>,
    /// The lab that the context leads to, if any.
    lab: Option<Lab>,
    /// The namespace of calls that name none.
    pub namespace: String,
    /// Whether the namespace was asked for with -n.
    pub namespace_given: bool,
    /// How fresh gets and lists must be.
    pub consistency: api::Consistency,
    /// The result of discovery, fetched on first use.
    kinds: Arc<OnceCell<Kinds>>,
    /// The context's certificate, until its renewal was tried.
    expiring: Arc<Mutex<Option<Expiring>>>,
    /// The context's endpoints, until they were compared with the members.
    endpoints: Arc<Mutex<Option<ContextEndpoints>>>,
}

/// The identity of an object on the wire.
pub fn key(kind: Kind, namespace: Option<&str>, name: &str) -> api::ObjectKey {
    api::ObjectKey {
        // A custom kind can have several versions.
        group: if trellis_model::resource::is_custom_group(kind.group()) {
            kind.api_version()
        } else {
            kind.group().to_owned()
        },
        kind: kind.name().to_owned(),
        namespace: if kind.namespaced() { namespace.unwrap_or_default().to_owned() } else { String::new() },
        name: name.to_owned(),
    }
}

/// Decodes a row. The cells are computed here if the server sent none.
fn decode_row(kind: Kind, TableRow { object, cells }: TableRow) -> Result<Row, Status> {
    let object = serde_json::from_slice(&object.unwrap_or_default().json);
    let object = object.map_err(|e| Status::internal(format!("the reply's object is not JSON: {e}")))?;
    Ok(if cells.is_empty() { builtin::row(kind, object) } else { Row { object, cells } })
}

/// The namespace of calls that name none. On the wire an empty one means all of them: `-n "$NS"` without NS must
/// not delete everywhere.
fn namespace_of<'a>(asked: &'a str, contexts: &'a str) -> &'a str {
    [asked, contexts].into_iter().find(|n| !n.is_empty()).unwrap_or("default")
}

impl Session {
    /// Opens the context that the arguments name. That there is none is told by the first call, and by
    /// [`Session::conn`]: arguments that do not fit together are wrong whatever the context, and come first.
    pub fn open(global: &Global) -> Session {
        let path = global.config.clone().unwrap_or_else(Contexts::default_path);
        let mut lab = None;
        let opened = Contexts::load(&path).and_then(|contexts| {
            let (name, context) = contexts.pick(global.context.as_deref().filter(|name| !name.is_empty()), &path)?;
            lab = Lab::of(&context.endpoints);
            let expiring = Expiring::find(&contexts, &path, name, SystemTime::now());
            let (conn, endpoints) =
                (crate::login::connect(&path, name, context)?, ContextEndpoints::new(&path, name, context));
            #[cfg(target_os = "linux")]
            endpoints.add_those_of_node(&conn, &crate::global::config_dir());
            Ok((conn, context.namespace.clone(), expiring, endpoints))
        });
        let (conn, namespace, expiring, endpoints) = match opened {
            Ok((conn, namespace, expiring, endpoints)) => (Ok(conn), namespace, expiring, Some(endpoints)),
            Err(why) => (Err(trellis_model::message::shorten(why)), String::new(), None, None),
        };
        let asked = global.namespace.as_deref().unwrap_or_default();
        Session {
            conn,
            lab,
            namespace: namespace_of(asked, &namespace).to_owned(),
            namespace_given: !asked.is_empty(),
            consistency: api::Consistency::Linearizable,
            kinds: Arc::default(),
            expiring: Arc::new(Mutex::new(expiring)),
            endpoints: Arc::new(Mutex::new(endpoints)),
        }
    }

    /// A session without a context, such as with a member's certificate.
    pub fn with_connection(conn: Connection) -> Session {
        Session {
            conn: Ok(conn),
            lab: None,
            namespace: "default".to_owned(),
            namespace_given: false,
            consistency: api::Consistency::Linearizable,
            kinds: Arc::default(),
            expiring: Arc::default(),
            endpoints: Arc::default(),
        }
    }

    /// A session whose calls all fail.
    pub fn without_context() -> Session {
        Session::open(&Global { config: Some("/nonexistent/config.json".into()), ..Global::default() })
    }

    /// The same connection, with another namespace for calls that name none.
    pub fn in_namespace(&self, namespace: &str) -> Session {
        Session { namespace: namespace.to_owned(), ..self.clone() }
    }

    /// Makes [`Session::kinds`] answer without asking the server.
    pub fn skip_discovery(&mut self) {
        self.kinds = Arc::new(OnceCell::from(builtin::all().clone()));
    }

    /// The kinds that the server serves. Without a context these are the compiled-in kinds, so that usage errors
    /// are still reported first.
    pub async fn kinds(&self) -> Result<&Kinds, CliError> {
        if self.conn.is_err() {
            return Ok(builtin::all());
        }
        let discover = || async {
            let conn = self.conn()?;
            let reply =
                self.run(conn.call(|_| async { conn.discovery().discover(api::DiscoverRequest {}).await })).await;
            reply.map(|reply| Kinds::from(reply.into_inner()))
        };
        self.kinds.get_or_try_init(discover).await
    }

    /// The name of a kind's OpenAPI schema, and the schemas by name that describe the kind.
    pub async fn schema(&self, group: &str, version: &str, kind: &str) -> Result<(String, Value), CliError> {
        let request = api::GetSchemaRequest { group: group.into(), version: version.into(), kind: kind.into() };
        let conn = self.conn()?;
        let call = conn.call(|_| async { conn.discovery().get_schema(request.clone()).await });
        let reply = self.run(call).await?.into_inner();
        let schemas = serde_json::from_slice(&reply.schemas);
        Ok((reply.name, schemas.map_err(|e| Status::internal(format!("the reply's schemas are not JSON: {e}")))?))
    }

    /// The connection. To be asked for before a loop that goes on after errors: without a context each
    /// call has the same.
    pub fn conn(&self) -> Result<&Connection, CliError> {
        if let Some(why) = self.lab.as_ref().and_then(Lab::why_off) {
            return Err(Status::unavailable(why).into());
        }
        self.conn.as_ref().map_err(|why| CliError::Local(why.clone()))
    }

    /// Beside the first call: it costs no time of its own, and nobody else renews a person's certificate.
    async fn renew(&self, conn: &Connection) {
        let expiring = self.expiring.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(expiring) = expiring else { return };
        if let Some(warning) = expiring.renew(conn).await {
            eprintln!("Warning: {warning}");
        }
    }

    /// Only the first caller gets them: a command updates its context at most once.
    pub fn take_endpoints(&self) -> Option<ContextEndpoints> {
        self.endpoints.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Makes a call, and keeps the context's certificate and endpoints current.
    pub async fn run<T, E: Into<CliError>>(&self, call: impl Future<Output = Result<T, E>>) -> Result<T, CliError> {
        let conn = self.conn()?;
        let (answer, ()) = tokio::join!(call, self.renew(conn));
        if answer.is_ok()
            && let Some(endpoints) = self.take_endpoints()
        {
            endpoints.refresh_after_failover(conn).await;
        }
        answer.map_err(Into::into)
    }

    /// Like [`Session::run`] for a write, and prints the server's warnings.
    pub async fn run_and_warn(
        &self,
        write: impl Future<Output = Result<Written, trellis_client::Error>>,
    ) -> Result<Written, CliError> {
        let written = self.run(write).await?;
        warn(&written.warnings);
        Ok(written)
    }

    /// The objects of a kind. Pass its calls to [`Session::run`].
    pub fn api(&self, kind: Kind, namespace: &str) -> Result<Api<Value>, CliError> {
        Ok(Api::dynamic(self.conn()?, key(kind, Some(namespace), "")).consistency(self.consistency))
    }

    fn selecting(&self, kind: Kind, query: &Query) -> Result<Api<Value>, CliError> {
        Ok(self.api(kind, query.namespace.as_deref().unwrap_or_default())?.labels(&query.labels).fields(&query.fields))
    }

    /// One object, with all the fields that the server has.
    pub async fn get(&self, kind: Kind, namespace: &str, name: &str) -> Result<Value, CliError> {
        self.run(self.api(kind, namespace)?.get(name)).await
    }

    /// Like [`Session::get`], for an object that need not exist.
    pub async fn get_opt(&self, kind: Kind, namespace: &str, name: &str) -> Result<Option<Value>, CliError> {
        match self.get(kind, namespace, name).await {
            Err(error) if error.is_not_found() => Ok(None),
            object => object.map(Some),
        }
    }

    /// One object of a known kind. It lacks the fields of newer releases, so it must not be written back.
    pub async fn get_typed<K: Typed>(&self, namespace: &str, name: &str) -> Result<K, CliError> {
        self.run(Api::namespaced(self.conn()?, namespace).consistency(self.consistency).get(name)).await
    }

    /// One object with its table cells.
    pub async fn get_row(&self, kind: Kind, namespace: &str, name: &str) -> Result<Row, CliError> {
        let request = GetRequest { key: Some(key(kind, Some(namespace), name)), consistency: self.consistency.into() };
        let conn = self.conn()?;
        let row = self.run(conn.call(|_| async { conn.discovery().get_row(request.clone()).await })).await?;
        Ok(decode_row(kind, row.into_inner())?)
    }

    /// All objects of the query, and the revision that they are a snapshot of.
    pub async fn list(&self, kind: Kind, query: &Query) -> Result<(Vec<Value>, u64), CliError> {
        let List { items, revision, .. } = self.run(self.selecting(kind, query)?.list()).await?;
        Ok((items, revision))
    }

    /// Like [`Session::get_typed`], for all objects of the query.
    pub async fn list_typed<K: Typed>(&self, query: &Query) -> Result<Vec<K>, CliError> {
        let api = Api::namespaced(self.conn()?, query.namespace.as_deref().unwrap_or_default());
        let api = api.consistency(self.consistency).labels(&query.labels).fields(&query.fields);
        Ok(self.run(api.list()).await?.items)
    }

    /// Like [`Session::list`], with table cells.
    pub async fn list_rows(&self, kind: Kind, query: &Query) -> Result<(Vec<Row>, u64), CliError> {
        let conn = self.conn()?;
        let fetch = |request| async move {
            let page = conn.discovery().list_rows(request).await?.into_inner();
            let rows = page.rows.into_iter().map(|row| decode_row(kind, row));
            Ok((rows.collect::<Result<_, _>>()?, page.revision, page.continue_token))
        };
        let list = self.run(self.selecting(kind, query)?.pages(fetch)).await?;
        Ok((list.items, list.revision))
    }

    /// Shows `each` the changes after `revision` until it answers false.
    pub async fn watch(
        &self,
        kind: Kind,
        query: &Query,
        revision: u64,
        each: impl FnMut(Change) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        self.follow(kind, query, revision, Detail::Objects, each).await
    }

    /// Like [`Session::watch`], with table cells.
    pub async fn watch_rows(
        &self,
        kind: Kind,
        query: &Query,
        revision: u64,
        mut each: impl FnMut(Change) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let with_cells = |mut change: Change| {
            if change.cells.is_empty() {
                Row { object: change.object, cells: change.cells } = builtin::row(kind, change.object);
            }
            each(change)
        };
        self.follow(kind, query, revision, Detail::Rows, with_cells).await
    }

    async fn follow(
        &self,
        kind: Kind,
        query: &Query,
        revision: u64,
        detail: Detail,
        mut each: impl FnMut(Change) -> Result<bool, CliError>,
    ) -> Result<(), CliError> {
        let key = key(kind, query.namespace.as_deref(), query.name.as_deref().unwrap_or_default());
        let api = Api::dynamic(self.conn()?, key).labels(&query.labels).fields(&query.fields);
        let lab = self.lab.clone();
        let mut changes = api.changes_unless(revision, detail, move || lab.as_ref().and_then(Lab::why_off));
        // A lab that was switched off gives the same error as in any other call.
        let explain = |error: trellis_client::Error| self.conn().err().unwrap_or_else(|| error.into());
        while let Some(change) = changes.try_next().await.map_err(explain)? {
            if !each(change)? {
                break;
            }
        }
        Ok(())
    }

    /// The namespace for calls about `kind`: None where it has none.
    pub fn namespace_for(&self, kind: Kind, all: bool) -> Option<String> {
        (kind.namespaced() && !all).then(|| self.namespace.clone())
    }
}

/// Prints the server's warnings.
pub fn warn(warnings: &[String]) {
    warnings.iter().for_each(|w| eprintln!("Warning: {w}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_context_name_is_quoted_in_part() {
        let (config, context) = (Some("/nonexistent/config.json".into()), Some("a".repeat(100_000)));
        let session = Session::open(&Global { config, context, ..Global::default() });
        assert!(session.conn.is_err_and(|why| why.len() < 2100 && why.contains("a[...]a")));
    }

    #[test]
    fn an_empty_namespace_never_means_all() {
        for (asked, contexts, want) in [("a", "b", "a"), ("", "b", "b"), ("a", "", "a"), ("", "", "default")] {
            assert_eq!(namespace_of(asked, contexts), want, "{asked:?} {contexts:?}");
        }
        let config = Some("/nonexistent/config.json".into());
        let session = Session::open(&Global { config, namespace: Some(String::new()), ..Global::default() });
        assert_eq!(session.namespace_for(Kind::POD, false).as_deref(), Some("default"));
        assert!(!session.namespace_given, "manifests may name any");
    }
}
