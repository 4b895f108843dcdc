//! Chooses the checks that work on the healthy application.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Candidate, Trial,
    pages::{self, Page},
    ports::Port,
};
use crate::{
    call_graph::Reach,
    client::Fetched,
    dependencies::Graph,
    environment::credentials,
    objects::Workload,
    scenario::{MAX_CHECKS, MAX_DATA_CHECKS},
};

/// Of each kind, on one port.
const MAX_PAGES: usize = 3;
const MAX_REDIRECTS: usize = 5;
const MAX_PORTS: usize = 64;
const DESTRUCTIVE: &str = "its wording says that it deletes or changes something; to send it, use --url or --har";

/// The running application.
pub(super) trait Prober {
    fn get(&self, port: &Port, path: &str) -> Option<Fetched>;
    /// Runs the check several times.
    fn sample(&self, candidate: &Candidate) -> Result<Vec<Trial>, Refusal>;
}

/// Why a check fails without a fault.
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("connection refused")]
    NotListening,
    #[error("{0}")]
    Other(String),
}

/// A port of a workload that may still be starting. The test would leave it out, and pass without it.
/// A NetworkPolicy drops connections instead of refusing them.
pub(super) fn not_started<'a>(ports: &'a [Port], prober: &dyn Prober) -> Option<&'a Port> {
    let refuses = |port: &Port| matches!(prober.sample(&port.tcp()), Err(Refusal::NotListening));
    let mut workloads = ports[..ports.len().min(MAX_PORTS)].chunk_by(|a, b| a.workload == b.workload);
    workloads.find(|own| own.iter().all(|port| port.is_unprobed() && refuses(port)))?.first()
}

pub(super) fn entries(graph: &Graph, candidates: &[Candidate]) -> BTreeMap<Workload, Reach> {
    let mut entries = Vec::new();
    for one in candidates.iter().filter(|one| one.is_used()) {
        entries.extend(graph.of_host(one.authority()).direct.into_iter().map(|workload| (workload, one.reach)));
    }
    // The map keeps the last of each workload.
    entries.sort();
    entries.into_iter().collect()
}

/// The servers that no page leads to. A database beside a site does not count, because a Secret may name it.
pub(super) fn health_only(graph: &Graph, candidates: &[Candidate]) -> BTreeSet<Workload> {
    let used = candidates.iter().filter(|one| one.is_used());
    let (shallow, deep): (Vec<&Candidate>, Vec<&Candidate>) =
        used.partition(|one| one.reach == Reach::Port && one.key == "check");
    let reached = BTreeSet::from_iter(deep.iter().flat_map(|one| graph.of_host(one.authority()).into_all()));
    let has_refused_page = |one: &Candidate| {
        let is_page = |other: &&Candidate| other.table.contains_key("http");
        let server = graph.of_host(one.authority()).direct;
        candidates.iter().filter(is_page).any(|other| graph.of_host(other.authority()).direct == server)
    };
    let servers =
        shallow.into_iter().filter(|one| deep.is_empty() || !one.table.contains_key("tcp") || has_refused_page(one));
    servers.flat_map(|one| graph.of_host(one.authority()).direct).filter(|one| !reached.contains(one)).collect()
}

/// What may be sent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Permission {
    /// GETs of `/` and its redirects, of the paths of probes and Ingresses, and of what the user named.
    Reads,
    /// Also data checks, the writes of a HAR file, and the links and forms of pages.
    Writes,
}

pub(super) struct Chooser<'a> {
    pub graph: &'a Graph,
    pub prober: &'a dyn Prober,
    pub permission: Permission,
}

impl Chooser<'_> {
    /// `given` comes first. Every workload gets a check before one gets its second.
    pub fn choose(&self, given: Vec<Candidate>, ports: &[Port]) -> Vec<Candidate> {
        let mut ranked: Vec<(usize, Candidate)> = given.into_iter().map(|candidate| (0, candidate)).collect();
        for own in ports[..ports.len().min(MAX_PORTS)].chunk_by(|a, b| a.workload == b.workload) {
            // Sentinel's port is above that of Redis, and leads to the primary.
            let candidates = match own.iter().rfind(|port| port.database.is_some()) {
                Some(port) => self.of_database(port),
                None => own.iter().flat_map(|port| self.of_server(port)).collect(),
            };
            let (working, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(Candidate::is_used);
            ranked.extend(working.into_iter().chain(others).enumerate());
        }
        let too_many = format!("the limit is {MAX_PORTS} ports");
        ranked
            .extend(ports.iter().skip(MAX_PORTS).take(MAX_PORTS).map(|port| (usize::MAX, port.tcp().omit(&too_many))));
        ranked.sort_by_key(|(rank, _)| *rank);
        let mut chosen: Vec<Candidate> = Vec::new();
        for (_, mut candidate) in ranked {
            if chosen.iter().any(|other| other.is_used() && other.name() == candidate.name()) {
                continue;
            }
            let limit = if candidate.key == "data" { MAX_DATA_CHECKS } else { MAX_CHECKS };
            if chosen.iter().filter(|other| other.is_used() && other.key == candidate.key).count() >= limit {
                candidate.omitted.get_or_insert(format!("the limit is {limit} checks"));
            }
            chosen.push(candidate);
        }
        chosen
    }

    fn tried(&self, candidate: Candidate) -> Candidate {
        match self.prober.sample(&candidate) {
            Ok(trials) => candidate.expecting(&trials),
            Err(error) => candidate.omit(&format!("it fails without a fault: {error}")),
        }
    }

    pub(crate) fn tried_with(&self, needed: Permission, candidate: Candidate) -> Candidate {
        if self.permission < needed {
            candidate.omit("it may change data, so it needs --allow-writes")
        } else {
            self.tried(candidate)
        }
    }

    fn of_database(&self, port: &Port) -> Vec<Candidate> {
        let connect = self.tried(port.tcp());
        let data = port
            .database
            .filter(|_| port.wants_preset && !port.is_read_only())
            .map(|preset| port.data(preset).shallow());
        let data = data.map(|data| {
            if port.has_claim {
                self.tried_with(Permission::Writes, data)
            } else {
                data.omit("it has no claim, so a restart loses its data")
            }
        });
        [connect].into_iter().chain(data).collect()
    }

    fn of_server(&self, port: &Port) -> Vec<Candidate> {
        let connect = self.tried(port.tcp());
        if !connect.is_used() {
            return vec![connect];
        }
        let routes = port.ingress_routes(self.graph).into_iter().enumerate();
        let too_many = format!("the limit is {MAX_PAGES} Ingress routes of one port");
        let try_route = |(index, route): (usize, Candidate)| {
            if index < MAX_PAGES { self.tried(route) } else { route.omit(&too_many) }
        };
        let mut found: Vec<Candidate> = routes.map(try_route).collect();
        let home = self.find_site(port, "/");
        if let Some((site, answer)) = &home {
            let reach = if port.is_published() { Reach::Route } else { Reach::Page };
            found.extend(self.of_home(site, answer.clone()).into_iter().map(|page| Candidate { reach, ..page }));
        }
        found.extend(port.probe().map(|probe| self.tried(probe.shallow())));
        if !found.iter().any(Candidate::is_used) {
            found.push(match home.filter(|(_, home)| matches!(home.status, 401..=405)) {
                Some((site, home)) => {
                    self.tried(site.http("/", "The only known answer").shallow().with("status", i64::from(home.status)))
                }
                None => connect,
            });
        }
        found
    }

    fn of_home(&self, port: &Port, mut response: Fetched) -> Vec<Candidate> {
        let mut path = "/".to_owned();
        for _ in 0..MAX_REDIRECTS {
            let location = response.location.as_deref().filter(|_| (300..400).contains(&response.status));
            let Some(next) = location.and_then(|location| port.redirection(&path, location)) else { break };
            let Some(answer) = self.prober.get(port, &next).filter(|answer| answer.status < 400) else { break };
            (path, response) = (next, answer);
        }
        let home = port.http(&path, "The home page");
        let mut found = vec![match response.status {
            status @ 400..500 => home.omit(&format!("it answers {status} without a fault; name a page with --url")),
            _ => self.tried(home),
        }];
        // An application that has lost its data may redirect elsewhere, while the old target still works.
        if path != "/" {
            found.push(self.tried(port.http("/", "The redirect to the home page")));
        }
        found.extend(self.crawl(port, &path, &response.body));
        // A page may repeat a credential in a link or a form.
        let secrets = credentials::secrets(&[]);
        let has_secret = |text: &str| secrets.iter().any(|secret| text.contains(secret));
        for one in found.iter_mut().filter(|one| one.table.values().filter_map(toml::Value::as_str).any(has_secret)) {
            let unnamed = Candidate::check(one.reason.clone()).with("name", format!("a page of {}", port.workload));
            *one = unnamed.omit("its address or its form repeats a value of --header");
        }
        found
    }

    /// Probes rarely use an application's dependencies. Its pages and forms do.
    fn crawl(&self, port: &Port, home: &str, body: &str) -> Vec<Candidate> {
        let fetch = |path: &str| {
            if self.permission < Permission::Writes {
                return Some(Page::default());
            }
            match self.prober.get(port, path) {
                Some(page) if page.status == 200 => Some(Page::parse(path, &page.body)),
                Some(page) if page.status < 500 => None,
                // A dependency may still be starting. The check gets more attempts, and is reported if they fail.
                _ => Some(Page::default()),
            }
        };
        let Page { mut links, mut posts, destructive } = Page::parse(home, body);
        let api = fetch("/openapi.json").unwrap_or_default();
        links.extend(api.links);
        posts.extend(api.posts);
        let (mut linked, mut seen) = (Vec::new(), BTreeSet::from(["/".to_owned(), pages::route(home)]));
        let unseen = links.iter().filter(|link| seen.insert(pages::route(link)));
        for (link, page) in unseen.filter_map(|link| Some((link, fetch(link)?))).take(MAX_PAGES) {
            posts.extend(page.posts);
            linked.push(port.http(link, "A linked page"));
        }
        seen.clear();
        let posts = posts.into_iter().filter(|post| seen.insert(pages::route(&post.path))).take(MAX_PAGES);
        let forms = posts.map(|post| port.http(&post.path, "A form").with("body", post.body));
        let skipped =
            destructive.iter().take(MAX_PAGES).map(|path| port.http(path, "A link or form").omit(DESTRUCTIVE));
        forms.chain(linked).map(|candidate| self.tried_with(Permission::Writes, candidate)).chain(skipped).collect()
    }
}
