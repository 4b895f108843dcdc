//! Turns the requests of a HAR file into checks of the application's Services. No other host gets a request.

use std::{collections::BTreeSet, net::Ipv4Addr, path::Path};

use hyper::Uri;
use toml::Table;
use trellis_model::k8s_openapi::api::networking::v1::Ingress;

use super::{
    Candidate,
    checks::{Chooser, Permission},
    pages,
    ports::Port,
};
use crate::{
    Error, Result,
    dependencies::Graph,
    environment::ingress,
    objects::Workload,
    report::printable,
    scenario::{Request, har},
};

/// Leaves room for checks of the other workloads.
const MAX_USED: usize = 12;
const MAX_TRIED: usize = 32;

/// `hosts` has the Service for some of the file's `HOST[:PORT]`.
pub(super) fn checks(
    file: &Path,
    hosts: &[(String, String)],
    chooser: &Chooser<'_>,
    ports: &[Port],
) -> Result<Vec<Candidate>> {
    let entries = har::read(file)?;
    let site = entries.iter().filter_map(har::Entry::url).find(is_local).map(|url| origin(&url));
    let ports = Vec::from_iter(ports.iter().filter(|port| port.database.is_none()));
    // A first request may be slow.
    let speaks_http = |port: &&Port| (0..2).any(|_| chooser.prober.get(port, "/").is_some());
    let web_servers = if ports.len() > 1 { ports.iter().copied().filter(speaks_http).collect() } else { Vec::new() };
    let router = Router { graph: chooser.graph, ports, web_servers, hosts, site };
    let (mut found, mut seen, mut foreign) = (Vec::<Candidate>::new(), BTreeSet::new(), BTreeSet::new());
    for (entry, index) in entries.iter().zip(0_i64..) {
        let (Some(url), Some(status), method) = (entry.url(), entry.expected_status(), entry.method()) else {
            continue;
        };
        let route = pages::route(&format!("{}?{}", har::printable_path(&url), url.query().unwrap_or_default()));
        if method == "OPTIONS" || !seen.insert((origin(&url), method, route, entry.body(), status)) {
            continue;
        }
        let Some(port) = router.port_of(&url) else {
            foreign.insert(origin(&url));
            continue;
        };
        let source =
            Table::from_iter([("file".into(), file.display().to_string().into()), ("entry".into(), index.into())]);
        let check = port.http(har::printable_path(&url), "A recorded request");
        let name = format!("{method} {} (entry {index})", check.name());
        let check = check.with("name", name).with("method", method).with("status", status).with("har", source);
        let is_full = found.len() >= MAX_TRIED || found.iter().filter(|one| one.is_used()).count() >= MAX_USED;
        found.push(match method {
            _ if is_full => check.omit(&format!("the limit is {MAX_USED} of the first {MAX_TRIED} recorded requests")),
            "GET" | "HEAD" => chooser.tried_with(Permission::Reads, check),
            _ => chooser.tried_with(Permission::Writes, check),
        });
    }
    for host in foreign {
        let check = Candidate::check("A recorded host".to_owned()).with("name", format!("requests to {host}"));
        found.push(check.omit(&format!("if it is one of the application's Services, add --har-host {host}=SERVICE")));
    }
    if !found.iter().any(Candidate::is_used) {
        let first = found.first().and_then(|first| Some(format!("; {}: {}", first.name(), first.omitted.as_ref()?)));
        let was_sent = found.iter().any(|one| one.table.contains_key("har"));
        let problem =
            if was_sent { "works (a login needs --header)" } else { "is a successful one to the application" };
        let why = format!("none of its requests {problem}{}", first.unwrap_or_default());
        return Err(Error::Format { what: file.display().to_string(), why: printable(&why) });
    }
    Ok(found)
}

/// `HOST[:PORT]`, without a user or password.
fn origin(url: &Uri) -> String {
    url.authority().and_then(|authority| authority.as_str().rsplit('@').next()).unwrap_or_default().to_owned()
}

/// Whether it could be a forwarded or published port.
fn is_local(url: &Uri) -> bool {
    let host = url.host().unwrap_or_default();
    matches!(host, "localhost" | "[::1]") || host.parse().is_ok_and(|ip: Ipv4Addr| ip.is_loopback() || ip.is_private())
}

struct Router<'a> {
    graph: &'a Graph,
    /// Without those of databases.
    ports: Vec<&'a Port>,
    /// Those that answer HTTP, if there is a choice.
    web_servers: Vec<&'a Port>,
    hosts: &'a [(String, String)],
    /// The first local origin, which stands for the only front end.
    site: Option<String>,
}

/// Keeps the ports that pass the test, unless none does.
fn narrow(ports: &mut Vec<&Port>, test: impl Fn(&Port) -> bool) {
    if ports.iter().any(|port| test(port)) {
        ports.retain(|port| test(port));
    }
}

impl Router<'_> {
    fn port_of(&self, url: &Uri) -> Option<&Port> {
        let (origin, graph) = (origin(url), self.graph);
        let mut ports = self.ports.clone();
        let is_web_server = |port: &Port| self.web_servers.iter().any(|one| one.authority() == port.authority());
        if let Some((_, service)) = self.hosts.iter().find(|(host, _)| *host == origin) {
            let is_named = |port: &&Port| {
                port.service == *service || format!("{}:{}", port.service, port.address.port()) == *service
            };
            ports.retain(is_named);
            narrow(&mut ports, is_web_server);
            return ports.first().copied();
        }
        let ingresses = Vec::from_iter(graph.0.of::<Ingress>().cloned());
        let request = Request::http(&format!("http://{origin}{}", url.path())).ok();
        let backend = request.and_then(|request| ingress::backend(&ingresses, &request));
        let host = backend.as_deref().or(url.host())?;
        let is_host = |port: &&Port| {
            let name = format!("{}.{}", port.service, port.workload.namespace);
            [name.as_str(), &port.service, &port.address.ip().to_string()].contains(&host)
                || format!("{host}.").starts_with(&format!("{name}.svc."))
        };
        if ports.iter().any(is_host) {
            ports.retain(is_host);
            narrow(&mut ports, is_web_server);
        } else if self.site == Some(origin) {
            narrow(&mut ports, is_web_server);
            let called = BTreeSet::from_iter(ports.iter().flat_map(|caller| self.callees(caller)));
            narrow(&mut ports, |port| !called.contains(&port.workload));
        } else {
            return None;
        }
        if ports.len() > 1 {
            ports.retain(|port| port.has_number(url.port_u16().unwrap_or(80)));
        }
        ports.pop().filter(|_| ports.is_empty())
    }

    fn callees(&self, caller: &Port) -> impl Iterator<Item = Workload> {
        self.graph.named_by(&caller.workload).into_iter().filter(|callee| *callee != caller.workload)
    }
}
