//! The `[[check]]` table.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read},
    path::PathBuf,
    time::Duration,
};

use hyper::{
    Method,
    header::{self, HeaderName, HeaderValue},
};
use serde::Deserialize;
use toml::Spanned;
use trellis_lab_model::check::{CheckSpec, Sender};

use super::{
    DEFAULT_INTERVAL, DEFAULT_MAX_OUTAGE, DEFAULT_TIMEOUT, Http, Request,
    file::ExpectTable,
    har,
    request::{Protocol, Redirect, Trust},
    source::{Source, Time, time_or},
};
use crate::Result;

const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_ONE_TIME_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_BODY_BYTES: usize = 64 << 10;
const MAX_CA_BYTES: u64 = 256 << 10;
const MAX_HEADERS: usize = 32;
const DEFAULT_COMMAND_INTERVAL: Duration = Duration::from_millis(500);
const DEFAULT_COMMAND_TIMEOUT: Duration = Duration::from_secs(3);
const DEFAULT_ONE_TIME_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// A probe of the application.
#[derive(Clone, Debug)]
pub struct Check {
    pub name: String,
    pub probe: Probe,
    pub when: When,
    pub from: Origin,
    /// A single failure is a violation.
    pub invariant: bool,
    pub interval: Duration,
    pub timeout: Duration,
    pub max_outage: Duration,
    /// In percent.
    pub min_success: Option<f64>,
    pub latency_p99: Option<Duration>,
}

impl Check {
    pub fn spec(&self) -> CheckSpec {
        let Self { invariant, interval, timeout, max_outage, min_success, latency_p99, .. } = *self;
        let sender = match (&self.probe, self.from) {
            (Probe::Command { .. }, _) => Sender::Command,
            (_, Origin::Nodes) => Sender::Nodes,
            (_, Origin::Outside) => Sender::Outside,
        };
        let (name, timeout_scale) = (self.name.clone(), trellis_proto::patience::factor());
        CheckSpec { name, sender, invariant, interval, timeout, max_outage, min_success, latency_p99, timeout_scale }
    }

    pub fn is_sent_by_nodes(&self) -> bool {
        matches!(self.probe, Probe::Request(_)) && self.from == Origin::Nodes
    }
}

/// Where a check's requests come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Origin {
    #[default]
    Nodes,
    /// One client on the nodes' network. No fault excuses its requests.
    Outside,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum When {
    /// Until it succeeds once, before any other check starts.
    Before,
    /// Throughout the test.
    #[default]
    During,
    /// Until it succeeds once, after the last fault is healed.
    After,
}

#[derive(Clone, Debug)]
pub enum Probe {
    /// Sent from the nodes in turn, or from the outside client.
    Request(Request),
    /// Run on this machine.
    Command { argv: Vec<String>, directory: PathBuf },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckTable {
    name: Option<String>,
    http: Option<Spanned<String>>,
    grpc: Option<Spanned<String>>,
    websocket: Option<Spanned<String>>,
    ca: Option<Spanned<PathBuf>>,
    insecure: Option<Spanned<bool>>,
    method: Option<Spanned<String>>,
    headers: Option<Spanned<BTreeMap<String, String>>>,
    body: Option<Spanned<String>>,
    status: Option<Spanned<u16>>,
    redirect: Option<Spanned<Redirect>>,
    contains: Option<Spanned<String>>,
    keep_alive: Option<Spanned<bool>>,
    har: Option<Spanned<Recorded>>,
    tcp: Option<Spanned<String>>,
    command: Option<Spanned<Vec<String>>>,
    #[serde(default)]
    when: When,
    from: Option<Spanned<Origin>>,
    #[serde(default)]
    invariant: bool,
    interval: Option<Time>,
    timeout: Option<Time>,
    max_outage: Option<Spanned<Time>>,
    min_success: Option<Spanned<f64>>,
    latency_p99: Option<Spanned<Time>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Recorded {
    file: Spanned<PathBuf>,
    entry: usize,
}

impl Source<'_> {
    pub(super) fn check(&self, spanned: &Spanned<CheckTable>, expect: &ExpectTable) -> Result<Check> {
        let table = spanned.get_ref();
        let probe = self.probe(spanned)?;
        self.refuse_unused_limits(table)?;
        if let (Some(from), Probe::Command { .. }) = (&table.from, &probe) {
            let why = "`from` does not apply to a command, which can start with `trellis-lab outside --`";
            return Err(self.error(from.span(), why));
        }
        let from = table.from.as_ref().map(|from| *from.get_ref()).unwrap_or_default();
        let repeats = table.when == When::During;
        let (interval, timeout) = match &probe {
            Probe::Request(_) => (DEFAULT_INTERVAL, DEFAULT_TIMEOUT),
            Probe::Command { .. } if repeats => (DEFAULT_COMMAND_INTERVAL, DEFAULT_COMMAND_TIMEOUT),
            Probe::Command { .. } => (DEFAULT_COMMAND_INTERVAL, DEFAULT_ONE_TIME_COMMAND_TIMEOUT),
        };
        let max_timeout = if repeats { MAX_TIMEOUT } else { MAX_ONE_TIME_TIMEOUT };
        let min_success = table.min_success.as_ref().or(expect.min_success.as_ref());
        if let Some(percent) = min_success.filter(|percent| !(0.0..=100.0).contains(percent.get_ref())) {
            return Err(self.error(percent.span(), "min_success must be a percentage from 0 to 100"));
        }
        let inner = |time: &Option<Spanned<Time>>| time.as_ref().map(|time| *time.get_ref());
        let check = Check {
            name: table.name.clone().unwrap_or_else(|| default_name(&probe, table.when, from)),
            probe,
            when: table.when,
            from,
            invariant: table.invariant,
            interval: time_or(table.interval, interval),
            timeout: table.timeout.map_or(time_or(None, timeout).min(max_timeout), |time| time.0),
            max_outage: time_or(inner(&table.max_outage).or(expect.max_outage), DEFAULT_MAX_OUTAGE),
            min_success: min_success.map(|percent| *percent.get_ref()),
            latency_p99: inner(&table.latency_p99).or(expect.latency_p99).map(|time| time.0),
        };
        if check.interval < MIN_INTERVAL {
            return Err(self.error(spanned.span(), format!("the interval must be at least {MIN_INTERVAL:?}")));
        }
        if check.timeout.is_zero() || check.timeout > max_timeout {
            return Err(self.error(spanned.span(), format!("the timeout must be above 0s and at most {max_timeout:?}")));
        }
        Ok(check)
    }

    fn refuse_unused_limits(&self, table: &CheckTable) -> Result<()> {
        let max_outage = table.max_outage.as_ref().map(Spanned::span);
        let min_success = table.min_success.as_ref().map(Spanned::span);
        let latency = table.latency_p99.as_ref().map(Spanned::span);
        if let (true, Some(span)) = (table.invariant, max_outage.clone().or(min_success.clone())) {
            return Err(self.error(span, "an invariant may never fail, so it has no max_outage or min_success"));
        }
        if let (When::Before | When::After, Some(span)) = (table.when, min_success.or(latency)) {
            return Err(self.error(span, "min_success and latency_p99 apply only to a check with when = \"during\""));
        }
        if let (When::Before, Some(span)) = (table.when, max_outage) {
            return Err(self.error(span, "max_outage does not apply to a check with when = \"before\""));
        }
        Ok(())
    }

    fn probe(&self, spanned: &Spanned<CheckTable>) -> Result<Probe> {
        let table = spanned.get_ref();
        let (protocol, url) = match (&table.http, &table.grpc, &table.websocket, &table.tcp, &table.command) {
            (Some(url), None, None, None, None) => (Protocol::Http, url),
            (None, Some(url), None, None, None) => (Protocol::Grpc, url),
            (None, None, Some(url), None, None) => (Protocol::WebSocket, url),
            (None, None, None, Some(address), None) => {
                self.refuse_unused_fields(table, None)?;
                let request = Request::tcp(address.get_ref());
                return request.map(Probe::Request).map_err(|why| self.error(address.span(), why.to_string()));
            }
            (None, None, None, None, Some(argv)) => {
                self.refuse_unused_fields(table, None)?;
                if argv.get_ref().is_empty() {
                    return Err(self.error(argv.span(), "the command is empty"));
                }
                return Ok(Probe::Command { argv: argv.get_ref().clone(), directory: self.directory().to_owned() });
            }
            _ => {
                let why = "a check needs exactly one of http, grpc, websocket, tcp and command";
                return Err(self.error(spanned.span(), why));
            }
        };
        self.refuse_unused_fields(table, Some(protocol))?;
        let request = Request::url(protocol, url.get_ref(), self.trust(table)?);
        let mut request = request.map_err(|why| self.error(url.span(), why.to_string()))?;
        if let Some(http) = &mut request.http {
            self.fill_in_http(http, table)?;
        }
        Ok(Probe::Request(request))
    }

    fn refuse_unused_fields(&self, table: &CheckTable, protocol: Option<Protocol>) -> Result<()> {
        let http = (protocol == Some(Protocol::Http), "http");
        let with_body = (matches!(protocol, Some(Protocol::Http | Protocol::WebSocket)), "http or websocket");
        let any = (protocol.is_some(), "http, grpc or websocket");
        for (field, span, (applies, kinds)) in [
            ("method", table.method.as_ref().map(Spanned::span), http),
            ("har", table.har.as_ref().map(Spanned::span), http),
            ("status", table.status.as_ref().map(Spanned::span), http),
            ("redirect", table.redirect.as_ref().map(Spanned::span), http),
            ("body", table.body.as_ref().map(Spanned::span), with_body),
            ("contains", table.contains.as_ref().map(Spanned::span), with_body),
            ("headers", table.headers.as_ref().map(Spanned::span), any),
            ("keep_alive", table.keep_alive.as_ref().map(Spanned::span), any),
            ("ca", table.ca.as_ref().map(Spanned::span), any),
            ("insecure", table.insecure.as_ref().map(Spanned::span), any),
        ] {
            if let (false, Some(span)) = (applies, span) {
                return Err(self.error(span, format!("`{field}` applies only to an {kinds} check")));
            }
        }
        if let (Some(Protocol::WebSocket), Some(contains), None) = (protocol, &table.contains, &table.body) {
            return Err(self.error(contains.span(), "`contains` needs a `body` for the server to answer"));
        }
        Ok(())
    }

    fn trust(&self, table: &CheckTable) -> Result<Option<Trust>> {
        let is_insecure = table.insecure.as_ref().is_some_and(|insecure| *insecure.get_ref());
        let Some(ca) = &table.ca else { return Ok(is_insecure.then_some(Trust::Any)) };
        if is_insecure {
            return Err(self.error(ca.span(), "a check cannot have both `ca` and `insecure`"));
        }
        let path = self.file(ca)?;
        let pem = File::open(&path).and_then(|file| io::read_to_string(file.take(MAX_CA_BYTES + 1)));
        let pem = pem.map_err(|error| self.error(ca.span(), format!("cannot read {path:?} as PEM: {error}")))?;
        if pem.len() as u64 > MAX_CA_BYTES {
            return Err(self.error(ca.span(), "the CA bundle exceeds the limit of 256 KiB"));
        }
        trellis_client_tls::trusting(pem.as_bytes()).map_err(|error| self.error(ca.span(), error.to_string()))?;
        Ok(Some(Trust::Bundle(pem.into())))
    }

    fn fill_in_http(&self, http: &mut Http, table: &CheckTable) -> Result<()> {
        if let Some(status) = table.status.as_ref().filter(|status| !(200..600).contains(status.get_ref())) {
            return Err(self.error(status.span(), "status must be from 200 to 599"));
        }
        http.keep_alive =
            http.protocol == Protocol::WebSocket && table.keep_alive.is_none() && table.when == When::During;
        if let Some(keep_alive) = table.keep_alive.as_ref().filter(|keep_alive| *keep_alive.get_ref()) {
            if table.when != When::During {
                return Err(self.error(keep_alive.span(), "keep_alive applies only to a check with when = \"during\""));
            }
            http.keep_alive = true;
        }
        if let Some(body) = &table.body {
            if body.get_ref().len() > MAX_BODY_BYTES {
                return Err(self.error(body.span(), "the body exceeds the limit of 64 KiB"));
            }
            http.method = (http.protocol == Protocol::Http).then(|| Method::POST.to_string());
        }
        if let Some(method) = &table.method {
            let name = method.get_ref().to_ascii_uppercase();
            if !["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"].contains(&name.as_str()) {
                return Err(self.error(method.span(), "method must be GET, HEAD, POST, PUT, PATCH, DELETE or OPTIONS"));
            }
            http.method = Some(name);
        }
        if let Some(headers) = &table.headers {
            if headers.get_ref().len() > MAX_HEADERS {
                return Err(self.error(headers.span(), format!("a request can have at most {MAX_HEADERS} headers")));
            }
            for (name, value) in headers.get_ref() {
                let (Ok(parsed), Ok(_)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
                    return Err(self.error(headers.span(), format!("header {name:?} has an invalid name or value")));
                };
                if parsed == header::CONNECTION && http.keep_alive {
                    return Err(self.error(headers.span(), format!("header {name:?} cannot be set with keep_alive")));
                }
                if parsed == header::CONTENT_LENGTH || parsed == header::TRANSFER_ENCODING {
                    return Err(self.error(headers.span(), format!("header {name:?} is set from the body")));
                }
            }
            http.headers = headers.get_ref().clone();
        }
        http.body = table.body.clone().map(Spanned::into_inner);
        http.status = table.status.clone().map(Spanned::into_inner);
        http.redirect = table.redirect.clone().map(Spanned::into_inner);
        http.contains = table.contains.clone().map(Spanned::into_inner);
        if let Some(recorded) = &table.har {
            let Recorded { file, entry } = recorded.get_ref();
            let entries = har::read(&self.file(file)?)?;
            // After a new recording, the index may be that of another host's request.
            let is_same = |found: &&har::Entry| {
                found.url().is_some_and(|url| http.path.split('?').next() == Some(har::printable_path(&url)))
            };
            let Some(found) = entries.get(*entry).filter(is_same) else {
                return Err(self.error(recorded.span(), format!("the file has no entry {entry} with this path")));
            };
            if found.body().is_some_and(|body| body.len() > MAX_BODY_BYTES) {
                return Err(self.error(recorded.span(), "the body exceeds the limit of 64 KiB"));
            }
            found.fill_in(http);
        }
        Ok(())
    }
}

fn default_name(probe: &Probe, when: When, from: Origin) -> String {
    let name = match probe {
        Probe::Command { argv, .. } => argv.join(" "),
        Probe::Request(request) => match request.http.as_ref().and_then(|http| http.method.as_ref()) {
            Some(method) => format!("{method} {request}"),
            None => request.to_string(),
        },
    };
    let is_kept_alive = matches!(probe, Probe::Request(Request { http: Some(Http { keep_alive: true, .. }), .. }));
    let name = if is_kept_alive { format!("{name} kept alive") } else { name };
    let name = if from == Origin::Outside { format!("{name} from outside") } else { name };
    match when {
        When::Before => format!("{name} (before)"),
        When::During => name,
        When::After => format!("{name} (after)"),
    }
}
