//! Finds out why something in a cluster does not work.
//!
//! The functions in `judge/` are pure: they read typed facts through a `Context` and return findings. A fact that is
//! not known yet reads as absent, and the question is recorded. `gather/` answers the open questions with the user's
//! own connection, and `rounds` judges again, until none is left. Only that last judgement counts.
#![forbid(unsafe_code)]

mod code;
mod context;
mod facts;
pub mod gateway_api;
mod gather;
pub mod health;
mod judge;
pub mod key_pair;
pub mod net;
mod report;
mod rounds;
mod summary;
mod survey;
#[cfg(test)]
mod tests;
mod text;
mod url;

use jiff::Timestamp;
use tonic::Status;
use trellis_client::object;
use trellis_model::AnyObject;
use trellis_proto::client::Connection;

use self::facts::{Extent, Facts};
use self::judge::Subject;
pub use self::report::{Finding, Origin, Report, shows_failure};
pub use self::summary::{Problem, Survey};
pub use self::survey::{Scope, survey};
pub use self::text::quoted;
pub use self::url::{Url, UrlError};

/// Why there is no diagnosis.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No judge knows this kind.
    #[error(
        "cannot diagnose a {0}; name a workload, Pod, Service, Ingress, Gateway, route, NetworkPolicy, autoscaler, \
         disruption budget, claim, volume, role binding, webhook configuration, APIService, Namespace or Node"
    )]
    UnsupportedKind(&'static str),
    /// The control plane refused, or could not be reached.
    #[error("{}", .0.message())]
    Server(#[from] Status),
}

/// Diagnoses one object.
pub async fn examine(conn: &Connection, object: &AnyObject) -> Result<Report, Error> {
    examine_subject(conn, object.into()).await
}

/// Diagnoses a GatewayClass, a Gateway or a route.
pub async fn examine_gateway_api(conn: &Connection, object: &gateway_api::Object) -> Result<Report, Error> {
    examine_subject(conn, Subject::GatewayApi(object)).await
}

/// Follows a request for the URL to its Pod. A short host name means a Service of `namespace`.
pub async fn examine_url(conn: &Connection, namespace: &str, url: &Url) -> Result<Report, Error> {
    examine_subject(conn, Subject::Url { namespace, url }).await
}

async fn examine_subject(conn: &Connection, subject: Subject<'_>) -> Result<Report, Error> {
    let mut facts = Facts::new(Extent::Object, Timestamp::now());
    let Some(report) = rounds::judge_all(conn, &mut facts, &[subject]).await?.pop() else {
        return Err(Status::deadline_exceeded("timed out while gathering evidence").into());
    };
    report
}
