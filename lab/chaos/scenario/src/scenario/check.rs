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
use trellis_lab_model::check::{CheckKind, CheckSpec, Sender};

use super::{
    DEFAULT_INTERVAL, DEFAULT_MAX_OUTAGE, DEFAULT_TIMEOUT, Http, Request,
    file::ExpectTable,
    har,
    request::{Protocol, Redirect, Trust},
    source::{Source, Time, span, time_or, value},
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
    /// Each kill must leave the response's body as it was.
    pub same_body: bool,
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
        CheckSpec {
            name: self.name.clone(),
            kind: self.probe.kind(),
            site: self.probe.site(),
            sender,
            invariant,
            interval,
            timeout,
            max_outage,
            min_success,
            latency_p99,
            timeout_scale: trellis_proto::patience::factor(),
        }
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

impl Probe {
    fn kind(&self) -> CheckKind {
        match self {
            Self::Request(Request { http: Some(_), .. }) => CheckKind::Request,
            Self::Request(Request { http: None, .. }) => CheckKind::Connection,
            Self::Command { .. } => CheckKind::Command,
        }
    }

    fn site(&self) -> Option<String> {
        let Self::Request(request) = self else { return None };
        let is_plain_http = matches!(request.http, Some(Http { protocol: Protocol::Http, tls: None, .. }));
        is_plain_http.then(|| request.authority())
    }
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
    headers: Option<Spanned<BTreeMap<String, Header>>>,
    body: Option<Spanned<String>>,
    status: Option<Spanned<u16>>,
    redirect: Option<Spanned<Redirect>>,
    contains: Option<Spanned<String>>,
    same_body: Option<Spanned<bool>>,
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
#[serde(untagged, expecting = "a string or { variable = \"TRELLIS_NAME\" }")]
enum Header {
    Text(String),
    Variable(super::Variable),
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
        let why = "`from` does not apply to a command, which can start with `trellis-lab outside --`";
        self.forbid(span(&table.from).filter(|_| matches!(probe, Probe::Command { .. })), why)?;
        let from = value(&table.from).unwrap_or_default();
        let repeats = table.when == When::During;
        let (interval, timeout) = match &probe {
            Probe::Request(_) => (DEFAULT_INTERVAL, DEFAULT_TIMEOUT),
            Probe::Command { .. } if repeats => (DEFAULT_COMMAND_INTERVAL, DEFAULT_COMMAND_TIMEOUT),
            Probe::Command { .. } => (DEFAULT_COMMAND_INTERVAL, DEFAULT_ONE_TIME_COMMAND_TIMEOUT),
        };
        let max_timeout = if repeats { MAX_TIMEOUT } else { MAX_ONE_TIME_TIMEOUT };
        let min_success = if table.min_success.is_some() { &table.min_success } else { &expect.min_success };
        let why = "min_success must be a percentage from 0 to 100";
        let check = Check {
            name: table.name.clone().unwrap_or_else(|| default_name(&probe, table.when, from)),
            probe,
            when: table.when,
            from,
            invariant: table.invariant,
            same_body: value(&table.same_body).unwrap_or(false),
            interval: time_or(table.interval, interval),
            timeout: table.timeout.map_or(time_or(None, timeout).min(max_timeout), |time| time.0),
            max_outage: time_or(value(&table.max_outage).or(expect.max_outage), DEFAULT_MAX_OUTAGE),
            min_success: self.validated(min_success, |percent| (0.0..=100.0).contains(percent), why)?,
            latency_p99: value(&table.latency_p99).or(expect.latency_p99).map(|time| time.0),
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
        let (max_outage, min_success) = (span(&table.max_outage), span(&table.min_success));
        let of_invariant = max_outage.clone().or(min_success.clone()).filter(|_| table.invariant);
        self.forbid(of_invariant, "an invariant may never fail, so it has no max_outage or min_success")?;
        let of_one_time = min_success.or(span(&table.latency_p99)).filter(|_| table.when != When::During);
        self.forbid(of_one_time, "min_success and latency_p99 apply only to a check with when = \"during\"")?;
        let of_before = max_outage.filter(|_| table.when == When::Before);
        self.forbid(of_before, "max_outage does not apply to a check with when = \"before\"")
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
                return Ok(Probe::Command { argv: argv.get_ref().clone(), directory: self.directory.to_owned() });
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
        for (field, at, (applies, kinds)) in [
            ("method", span(&table.method), http),
            ("har", span(&table.har), http),
            ("status", span(&table.status), http),
            ("redirect", span(&table.redirect), http),
            ("same_body", span(&table.same_body), http),
            ("body", span(&table.body), with_body),
            ("contains", span(&table.contains), with_body),
            ("headers", span(&table.headers), any),
            ("keep_alive", span(&table.keep_alive), any),
            ("ca", span(&table.ca), any),
            ("insecure", span(&table.insecure), any),
        ] {
            self.forbid(at.filter(|_| !applies), format!("`{field}` applies only to an {kinds} check"))?;
        }
        let lacks_body = protocol == Some(Protocol::WebSocket) && table.body.is_none();
        self.forbid(span(&table.contains).filter(|_| lacks_body), "`contains` needs a `body` for the server to answer")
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
        let why = "status must be from 200 to 599";
        http.status = self.validated(&table.status, |status| (200..600).contains(status), why)?;
        let why = "keep_alive applies only to a check with when = \"during\"";
        let repeats = table.when == When::During;
        let keep_alive = self.validated(&table.keep_alive, |keep_alive| repeats || !keep_alive, why)?;
        http.keep_alive = keep_alive.unwrap_or(http.protocol == Protocol::WebSocket && repeats);
        let why = "the body exceeds the limit of 64 KiB";
        http.body = self.validated(&table.body, |body| body.len() <= MAX_BODY_BYTES, why)?;
        if http.body.is_some() {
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
            let mut variables = Vec::new();
            for (name, header) in headers.get_ref() {
                let value = match header {
                    Header::Text(text) => http.headers.entry(name.clone()).or_insert(text.clone()).as_str(),
                    Header::Variable(variable) => {
                        variables.push((name.clone(), variable.clone()));
                        ""
                    }
                };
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
            http.variable_headers = variables.into();
        }
        http.redirect = value(&table.redirect);
        http.contains = value(&table.contains);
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
