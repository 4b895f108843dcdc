//! What a port of a Pod answers to test requests.

use trellis_client::Error;
use trellis_model::k8s_openapi::api::core::v1::Pod;

use crate::Url;
use crate::context::Context;
use crate::gather::request::{Reply, Request, Response};
use crate::object::{Named, Parts, text};
use crate::report::{Code, Finding, Reason, Report};
use crate::text::{mentions, without_colors};

const MAX_QUOTED_LINES: usize = 3;

#[derive(Clone, Copy)]
pub(crate) struct Server<'a> {
    pub pod: &'a Pod,
    pub port: u16,
}

/// A request and its reply.
pub(crate) struct Exchange<'a> {
    pub server: Server<'a>,
    pub url: Url,
    pub reply: &'a Reply,
}

impl<'a> Server<'a> {
    pub fn get(self, cx: Context<'a>, url: Url) -> Option<Exchange<'a>> {
        Some(Exchange { server: self, reply: cx.ask(Request::new(self.pod, self.port, &url))?, url })
    }

    /// The request got no further than the API. The node may have failed so recently that it still counts as Ready.
    pub fn unreachable(self, cx: Context<'a>, url: &Url) -> Option<Finding> {
        let status = cx.try_ask(Request::new(self.pod, self.port, url))?.err()?;
        let is_down =
            status.code() == tonic::Code::DeadlineExceeded || matches!(status.into(), Error::NodeUnreachable(_));
        let (pod, node) = (self.pod.name(), text(&self.pod.spec().node_name));
        let cause = format!("node {node}, which runs pod {pod}, does not answer");
        let fix = "ask again in a few seconds; if this stays, check the machine and its agent";
        is_down.then(|| Finding::new(Reason::RequestFailed, cause, fix).likely())
    }

    /// Changes the scheme if the port speaks only the other one. A TLS server may answer plain HTTP with 400.
    pub(crate) fn get_in_any_scheme(self, cx: Context<'a>, url: Url) -> Option<Exchange<'a>> {
        let first = self.get(cx, url)?;
        let is_understood = first.status().is_some_and(|status| first.url.is_https || status != 400);
        if is_understood {
            return Some(first);
        }
        let second = self.get(cx, Url { is_https: !first.url.is_https, ..first.url.clone() })?;
        // A port that completes a TLS handshake may also answer plain HTTP, with an error.
        let is_better = second.status().is_some_and(|status| second.url.is_https || status != 400);
        Some(if is_better { second } else { first })
    }

    /// The last errors in the Pod's logs that `is_relevant` accepts, newest first.
    pub fn errors(self, cx: Context<'a>, is_relevant: impl Fn(&str) -> bool) -> Vec<String> {
        let logs = self.pod.spec().containers.iter().filter_map(|container| cx.log(self.pod, &container.name, false));
        let lines = logs.flat_map(|log| log.iter().rev()).map(|line| without_colors(line));
        lines
            .filter(|line| mentions(line, &["err", "exception", "fail"]) && is_relevant(line))
            .take(MAX_QUOTED_LINES)
            .collect()
    }
}

impl<'a> Exchange<'a> {
    pub fn response(&self) -> Option<&'a Response> {
        if let Reply::Http(response) = self.reply { Some(response) } else { None }
    }

    pub fn status(&self) -> Option<u16> {
        self.response().map(|response| response.status)
    }

    /// The server has that path, even if it wants a login, another method or another protocol version.
    pub(crate) fn is_served(&self) -> bool {
        self.status().is_some_and(|status| status < 500 && !matches!(status, 400 | 403 | 404 | 421))
    }

    pub fn redirect(&self) -> Option<Url> {
        let response = self.response().filter(|response| (300..400).contains(&response.status))?;
        self.url.join(response.location.as_ref()?)
    }

    pub fn outcome(&self) -> String {
        match self.reply {
            Reply::Http(response) => format!("status {}", response.status),
            Reply::NotHttp => "no HTTP response".to_owned(),
            Reply::TimedOut => "no response in time".to_owned(),
        }
    }

    pub fn describe(&self) -> String {
        format!("GET {} at pod {}, port {}: {}", self.url, self.server.pod.name(), self.server.port, self.outcome())
    }

    /// Judges the application's own reply. If the user has not named the path, only a server error is a problem.
    pub(crate) fn blame_application(&self, cx: Context<'a>, is_asked: bool) -> Vec<Finding> {
        if self.is_served() {
            cx.checked(self.describe());
            return Vec::new();
        }
        let (path, outcome) = (&self.url.path, self.outcome());
        let cause = format!("the application itself gives {outcome} for {path}");
        let finding = match (self.rejected_host(cx), self.status()) {
            (Some(finding), _) => finding,
            (None, Some(404)) if is_asked => Finding::new(
                Reason::RequestFailed,
                cause,
                "use a path that it serves, or check its routes and where its files are mounted",
            ),
            (None, status) if is_asked || status >= Some(500) => Finding::unknown(Reason::RequestFailed, cause),
            (None, _) => {
                cx.warn(format!("{}; to test another path, give `trellis why` its URL", self.describe()));
                return Vec::new();
            }
        };
        let finding = finding.with([self.describe()]).with(self.server.errors(cx, |_| true));
        Report::new(self.server.pod, "Running and Ready", [finding]).into_causes()
    }

    fn rejected_host(&self, cx: Context<'a>) -> Option<Finding> {
        self.status().filter(|status| *status < 500)?;
        let local = self
            .server
            .get(cx, Url { host: "localhost".to_owned(), ..self.url.clone() })
            .filter(Exchange::is_served)?;
        let cause = format!("the application serves the host name localhost, but not {}", self.url.host);
        let fix = format!("add {} to the application's allowed hosts or server names", self.url.host);
        Some(Finding::new(Reason::RequestFailed, cause, fix).code(Code::HostRejected).with([local.describe()]))
    }
}
