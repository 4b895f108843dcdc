//! The latest result of each name that a local Pod has looked up.
//!
//! Most NXDOMAIN answers are no failure: a resolver tries a name with each search domain, in turn or all at once. So
//! successes are recorded too, and [`failures`] groups the names by what the program asked for.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;

use super::respond::Response;
use super::zone::DOMAIN;

/// For each address. When it is reached, the older half is forgotten.
const MAX_NAMES: usize = 112;
/// Reported for each Pod.
const MAX_FAILURES: usize = 16;

#[derive(Clone, Copy, Debug)]
struct Answers {
    code: ResponseCode,
    /// Since the code last changed.
    count: u64,
    last: Instant,
}

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) name: String,
    pub(crate) server_failure: bool,
    pub(crate) count: u64,
    pub(crate) last: Instant,
}

type Clients = BTreeMap<IpAddr, HashMap<Name, Answers>>;

/// Shared between the DNS server and the flow recorder.
#[derive(Clone, Debug, Default)]
pub struct Lookups(Arc<Mutex<Clients>>);

impl Lookups {
    fn lock(&self) -> MutexGuard<'_, Clients> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts recording for a new owner of the address. Other clients are not recorded.
    pub(crate) fn reset(&self, client: Ipv4Addr) {
        self.lock().insert(client.into(), HashMap::new());
    }

    pub(super) fn record(&self, client: IpAddr, response: &Response) {
        if let Some((name, code)) = response.lookup()
            && let Some(names) = self.lock().get_mut(&client)
        {
            record(names, name, code, Instant::now());
        }
    }

    /// Newest first.
    pub(crate) fn failures(&self, client: Ipv4Addr, namespace: &str) -> Vec<Failure> {
        let names = self.lock().get(&IpAddr::V4(client)).cloned().unwrap_or_default();
        failures(&names, namespace)
    }
}

fn record(names: &mut HashMap<Name, Answers>, name: &Name, code: ResponseCode, now: Instant) {
    if let Some(known) = names.get_mut(name) {
        let earlier = if known.code == code { known.count } else { 0 };
        *known = Answers { code, count: earlier + 1, last: now };
        return;
    }
    if names.len() >= MAX_NAMES {
        let mut times: Vec<Instant> = names.values().map(|answers| answers.last).collect();
        let median = *times.select_nth_unstable(MAX_NAMES / 2).1;
        names.retain(|_, answers| answers.last > median);
    }
    names.insert(name.clone(), Answers { code, count: 1, last: now });
}

fn failures(names: &HashMap<Name, Answers>, namespace: &str) -> Vec<Failure> {
    let text = |name: &Name| name.to_lowercase().to_ascii().trim_end_matches('.').to_owned();
    let names: BTreeMap<String, Answers> = names.iter().map(|(name, answers)| (text(name), *answers)).collect();
    let search = [format!(".{namespace}.svc.{DOMAIN}"), format!(".svc.{DOMAIN}"), format!(".{DOMAIN}")];

    // A search begins with the Pod's Namespace. Longer names go first: `db.shop` owns `db.shop.svc.cluster.local`.
    let mut asked: Vec<&str> = names.keys().filter_map(|name| name.strip_suffix(search[0].as_str())).collect();
    asked.sort_by_key(|name| Reverse(name.len()));
    let is_attempt = |name: &str, asked: &str| {
        let Some(domain) = name.strip_prefix(asked) else { return false };
        let is_nodes_domain = domain.starts_with('.') && !name.ends_with(DOMAIN);
        domain.is_empty() || is_nodes_domain || search.iter().any(|known| known == domain)
    };
    let mut groups: BTreeMap<&str, Vec<Answers>> = BTreeMap::new();
    for (name, answers) in &names {
        let owner = asked.iter().copied().find(|asked| is_attempt(name, asked));
        groups.entry(owner.unwrap_or(name)).or_default().push(*answers);
    }

    let is_success = |answers: &Answers| answers.code == ResponseCode::NoError;
    let resolves = |name: &str| names.get(name).is_some_and(is_success);
    let mut failures = Vec::new();
    for (name, attempts) in groups {
        // The success can be in another group, and the first attempts of a search can have been forgotten.
        let resolves_by_search = search.iter().any(|domain| resolves(&format!("{name}{domain}")));
        let is_remainder = !asked.contains(&name) && name.match_indices('.').any(|(dot, _)| resolves(&name[..dot]));
        if attempts.iter().any(is_success) || resolves_by_search || is_remainder {
            continue;
        }
        let Some(latest) = attempts.iter().max_by_key(|answers| answers.last) else { continue };
        // The node's resolvers cannot know a Service, so their state does not matter for one.
        let is_service = !name.contains('.') || name.ends_with(".svc") || name.ends_with(DOMAIN);
        let has_error = |answers: &Answers| answers.code != ResponseCode::NXDomain;
        let server_failure = if is_service { attempts.iter().all(has_error) } else { attempts.iter().any(has_error) };
        let count = attempts.iter().map(|answers| answers.count).min().unwrap_or(1);
        failures.push(Failure { name: name.to_owned(), server_failure, count, last: latest.last });
    }
    failures.sort_by_key(|failure| Reverse(failure.last));
    failures.truncate(MAX_FAILURES);
    failures
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::time::Duration;

    use ResponseCode::{NXDomain, NoError, ServFail};

    use super::*;

    const SEARCH: [&str; 5] = [".shop.svc.cluster.local.", ".svc.cluster.local.", ".cluster.local.", ".lan.", "."];

    /// Each lookup has the answers to its attempts.
    fn failed(lookups: &[(&str, &[ResponseCode])]) -> Vec<(String, bool)> {
        let (mut names, mut now) = (HashMap::new(), Instant::now());
        for (name, codes) in lookups {
            for (domain, code) in SEARCH.iter().zip(*codes) {
                now += Duration::from_millis(1);
                record(&mut names, &Name::from_ascii(format!("{name}{domain}")).unwrap(), *code, now);
                assert!(names.len() <= MAX_NAMES);
            }
        }
        failures(&names, "shop").into_iter().map(|failure| (failure.name, failure.server_failure)).collect()
    }

    #[test]
    fn a_name_fails_only_if_every_search_domain_does() {
        let last = |code| [NXDomain, NXDomain, NXDomain, NXDomain, code];
        let found = failed(&[
            ("db", &[NoError, NXDomain, NXDomain]),
            ("db.shop", &[NXDomain, NoError]),
            ("cache.data", &[NXDomain, NoError]),
            ("nas", &[NXDomain, NXDomain, NXDomain, NoError]),
            ("api.example.com", &last(NoError)),
            ("late", &last(NXDomain)),
            ("late", &[NoError]),
            ("Cache", &last(ServFail)),
            ("api", &last(NXDomain)),
            ("x.shop.svc.cluster.local", &last(NXDomain)),
            ("example.org", &last(ServFail)),
        ]);
        let expected = [("example.org", true), ("x.shop.svc.cluster.local", false), ("api", false), ("cache", false)];
        assert_eq!(found, expected.map(|(name, server)| (name.to_owned(), server)));
    }

    #[test]
    fn many_names_are_bounded_and_forgetting_some_invents_no_failure() {
        let names: Vec<String> = (0..60).map(|n| format!("host{n}.example.com")).collect();
        for (code, expected) in [(NoError, 0), (NXDomain, MAX_FAILURES)] {
            let codes = [NXDomain, NXDomain, NXDomain, NXDomain, code];
            let lookups: Vec<_> = names.iter().map(|name| (name.as_str(), &codes[..])).collect();
            for length in (20..names.len()).step_by(11) {
                assert!(failed(&lookups[..length]).len() <= expected, "{length}");
            }
            assert_eq!(failed(&lookups).is_empty(), code == NoError);
        }
    }
}
