//! Fair queuing of REST requests.

use std::pin::Pin;

use axum::body::Body;
use http::Method;
use http::request::Parts;
use http_body::Body as _;
use trellis_apiserver::auth::Caller;

use super::route::Verb;
use super::{Error, Response, Result, Route, State};
use crate::limits::{Access, Class, Client, Ticket, source};

/// How one request is scheduled.
pub(super) struct Queued {
    ticket: Ticket,
    access: Access,
    /// Whether rendering the response takes turns too.
    schedules_body: bool,
}

impl Queued {
    pub fn new(state: &State, caller: &Caller, method: &Method, route: Option<&(Verb, Route)>) -> Self {
        let is_election = route.is_some_and(|(verb, route)| is_leader_election(*verb, route));
        let client = if is_election { Client::electing(caller) } else { Client::of(caller) };
        // A GET that is passed on to a container may have effects, and its response only passes through.
        let is_stream = route.is_some_and(|(_, route)| route.is_stream());
        let is_read = matches!(*method, Method::GET | Method::HEAD) && !is_stream;
        let is_watch = matches!(route, Some((Verb::Watch, _)));
        Self {
            ticket: state.limits.scheduler().ticket(&client),
            access: if is_read { Access::Read } else { Access::Write },
            schedules_body: !(is_stream || (is_watch && client.class == Class::Nodes)),
        }
    }

    pub async fn run(mut self, handler: Pin<&mut impl Future<Output = Result<Response>>>) -> Result<Response> {
        let response = self.ticket.run(self.access, handler).await??;
        if !self.schedules_body {
            return Ok(response);
        }
        if let Some(bytes) = response.body().size_hint().exact() {
            self.ticket.charge_bytes(bytes);
            return Ok(response);
        }
        Ok(response.map(|body| Body::new(self.ticket.stream(body))))
    }
}

fn is_leader_election(verb: Verb, route: &Route) -> bool {
    (&*route.group, &*route.resource) == ("coordination.k8s.io", "leases")
        && matches!(verb, Verb::Get | Verb::Create | Verb::Update | Verb::Patch)
}

/// The response to a request that failed authentication, when it is its turn.
pub(super) async fn refuse(state: &State, head: &Parts, error: Error) -> Error {
    state.limits.scheduler().delay_refusal(source(&head.extensions)).await.map_or_else(Error::from, |()| error)
}
