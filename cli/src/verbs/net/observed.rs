//! Reads recorded flows and the policies that explain them, for `net flows`, `net suggest` and the dashboard.

use std::collections::BTreeSet;
use std::time::Duration;

use tonic::Status;
use trellis_diagnose::net::flows::dual_stack::{self, Flow, Observed, Recorded};
use trellis_diagnose::net::flows::{self, Denial, Peer, Verdict};
use trellis_model::table::age;
use trellis_proto::api::ListFlowsRequest;

pub(crate) use super::policies::Visible;
use super::policies::if_readable;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::Session;

/// The flags that `flows` and `suggest` share.
#[derive(clap::Args, Debug)]
pub(super) struct Selection {
    /// In all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Only flows that were seen within this time, such as 10m; nodes keep them for 24h
    #[arg(long, value_name = "DURATION", value_parser = crate::duration::seconds)]
    since: Option<u64>,
}

impl Selection {
    pub(super) fn request(&self, session: &Session) -> Result<ListFlowsRequest, CliError> {
        if self.since == Some(0) {
            return Err(CliError::Usage("--since must be at least 1s".into()));
        }
        Ok(ListFlowsRequest {
            namespace: session.namespace_for(Kind::POD, self.all_namespaces).unwrap_or_default(),
            since_seconds: self.since.unwrap_or(0),
            denied_only: false,
            include_idle: true,
        })
    }
}

/// Fails if no node answers, so that an empty list is evidence.
pub(crate) async fn fetch(session: &Session, request: ListFlowsRequest) -> Result<Recorded, CliError> {
    let recorded = dual_stack::fetch(session.conn()?, request).await?;
    let observed = &recorded.observed;
    if observed.window().is_none() {
        let why = observed.gaps(&[]).into_iter().next().unwrap_or_else(|| "the cluster has no nodes".to_owned());
        return Err(Status::unavailable(format!("no node reported flows; {why}")).into());
    }
    Ok(recorded)
}

pub(crate) fn human(duration: Duration) -> String {
    age::human(i64::try_from(duration.as_secs()).unwrap_or(i64::MAX))
}

/// Why a flow was denied.
#[derive(Default)]
pub(crate) struct Explanation {
    pub(crate) denials: Vec<Denial>,
    pub(crate) note: Option<&'static str>,
    pub(crate) is_allowed_now: bool,
}

impl Visible {
    pub(super) async fn read(session: &Session, observed: &Observed) -> Result<Self, CliError> {
        let mut visible = Self::of_cluster(session).await?;
        visible.policies.namespace("kube-system");
        for namespace in observed.pods.iter().map(|pod| &pod.view.namespace).collect::<BTreeSet<_>>() {
            if_readable(visible.require(session, namespace).await)?;
        }
        Ok(visible)
    }

    /// Reads nothing if no flow was denied.
    pub(crate) async fn for_denied(session: &Session, observed: &Observed) -> Result<Self, CliError> {
        let has_denied = observed.flows.iter().any(|flow| flow.verdict == Verdict::Denied);
        if has_denied { Self::read(session, observed).await } else { Ok(Self::default()) }
    }

    pub(crate) fn explain(&self, flow: &Flow) -> Explanation {
        if flow.verdict != Verdict::Denied {
            return Explanation::default();
        }
        let denials = flows::denials(flow, &self.policies);
        let has_unknown = [&flow.source, &flow.destination].iter().any(|end| matches!(end.peer, Peer::UnknownPod));
        let is_allowed_now = denials.is_empty() && self.is_complete && !has_unknown;
        let note = if has_unknown {
            Some("the other Pod is not known or you may not list it, so its labels and policies were not checked")
        } else if is_allowed_now {
            Some("the current policies allow it")
        } else {
            denials.is_empty().then_some("no current policy that you may read denies it")
        };
        Explanation { denials, note, is_allowed_now }
    }
}
