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
    ingress,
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
    let router = Router { graph: chooser.graph, ports, hosts, site };
    let (mut found, mut seen, mut foreign) = (Vec::<Candidate>::new(), BTreeSet::new(), BTreeSet::new());
    for (entry, index) in entries.iter().zip(0_i64..) {
        let (Some(url), Some(status), method) = (entry.url(), entry.expected_status(), entry.method()) else {
            continue;
        };
        if method == "OPTIONS"
            || !seen.insert((origin(&url), method, pages::route(har::printable_path(&url)), entry.body(), status))
        {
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
    ports: &'a [Port],
    hosts: &'a [(String, String)],
    /// The first local origin, which stands for the only front end.
    site: Option<String>,
}

impl Router<'_> {
    fn port_of(&self, url: &Uri) -> Option<&Port> {
        let (origin, graph) = (origin(url), self.graph);
        let mut ports = Vec::from_iter(self.ports.iter().filter(|port| port.database.is_none()));
        if let Some((_, service)) = self.hosts.iter().find(|(host, _)| *host == origin) {
            let is_named = |port: &&Port| {
                port.service == *service || format!("{}:{}", port.service, port.address.port()) == *service
            };
            return ports.into_iter().find(is_named);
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
        } else if self.site == Some(origin) {
            let calls = |caller: &Port, port: &Port| {
                caller.workload != port.workload && graph.named_by(&caller.workload).contains(&port.workload)
            };
            ports.retain(|port| !self.ports.iter().any(|caller| calls(caller, port)));
        } else {
            return None;
        }
        if ports.len() > 1 {
            ports.retain(|port| port.has_number(url.port_u16().unwrap_or(80)));
        }
        ports.pop().filter(|_| ports.is_empty())
    }
}
