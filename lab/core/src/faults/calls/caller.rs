//! Sets up the redirections in one caller's network namespace.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use trellis_proto::patience::stretched;

use super::{
    Counts, Origin, Rule, Watch, dns,
    ledger::Ledger,
    meter,
    proxy::{PROXY_MARK, Proxy},
    sockets,
};
use crate::{
    Error, Result,
    base::{concurrency::threaded_runtime, netns, process::Process, wait},
    faults::{
        ip::IpVersion,
        nft::{self, Chain, Compare, Family, Hook, Meta, OwnedTable, Table},
        shaper::{Packets, Port, Protocol, Shaper, unique_name},
    },
};

/// The kernel stops translating open connections when a namespace loses its last NAT chain. This table has no effect
/// of its own. It outlives the process, so that callers see their connections close if the proxy is killed.
const NAT_TABLE: &str = "trellis-chaos-nat";
const ACKNOWLEDGMENT_OFFSET: u32 = 8;
const DRAIN_LIMIT: Duration = Duration::from_secs(3);

pub(super) struct Caller {
    /// Any process in the namespace.
    process: Process,
    is_pod: bool,
    ledger: Ledger,
    proxy: Proxy,
    redirected: BTreeSet<SocketAddr>,
    table: Option<OwnedTable>,
    dns: Option<Shaper>,
    /// Declared last, so that a caller whose connection closes is not redirected again.
    _runtime: Runtime,
}

impl Caller {
    pub fn attach(process: Process, origin: Origin) -> Result<Self> {
        // Each connection takes two descriptors.
        let maximum = getrlimit(Resource::Nofile).maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
        netns::inside(process.pid, move || {
            // Its thread inherits the namespace.
            let runtime = threaded_runtime(1)?;
            let entered = runtime.enter();
            let ledger = match &origin {
                Origin::Node => Ledger::new("default"),
                Origin::Pod { namespace, addresses, .. } => {
                    let ledger = Ledger::new(namespace);
                    meter::start(addresses.clone(), ledger.clone()).map_err(Error::io("count the Pod's requests"))?;
                    ledger
                }
            };
            let proxy = Proxy::start(ledger.clone()).map_err(Error::io("start the proxy"))?;
            drop(entered);
            let (is_pod, redirected) = (origin != Origin::Node, BTreeSet::new());
            Ok(Self { process, is_pod, ledger, proxy, redirected, table: None, dns: None, _runtime: runtime })
        })
    }

    pub fn is_running(&self) -> bool {
        self.process.alive()
    }

    pub(crate) fn take_counts(&self) -> BTreeMap<usize, Counts> {
        self.ledger.take_counts()
    }

    /// Returns how many connections it has reset.
    pub fn set(&mut self, watches: BTreeMap<usize, Watch>) -> Result<usize> {
        let proxied = watches.values().filter(|watch| watch.proxied);
        let destinations = proxied.flat_map(|watch| &watch.destinations).copied().collect();
        let dns_fault = watches.values().find(|watch| watch.seed.is_some() && matches!(watch.rule, Rule::Dns(_)));
        let dns_server = dns_fault.and_then(|watch| watch.destinations.first()).copied();
        let has_port_fault = watches.values().any(|watch| watch.seed.is_some() && watch.rule == Rule::Count);
        self.ledger.set(watches);
        if has_port_fault {
            let list = || sockets::connections().map_err(Error::io("list the open connections"));
            self.ledger.time_waits(&netns::inside(self.process.pid, list)?);
        }
        match dns_server {
            Some(server) if self.dns.is_none() => {
                let ledger = self.ledger.clone();
                self.dns = Some(netns::inside_async(self.process.pid, move || dns::intercept(server, ledger))?);
            }
            Some(_) => {}
            None => self.dns = None,
        }
        let resets = self.redirect(destinations)?;
        wait::until_true("the release of delayed requests", stretched(DRAIN_LIMIT), || self.ledger.is_drained())?;
        Ok(resets)
    }

    fn redirect(&mut self, destinations: BTreeSet<SocketAddr>) -> Result<usize> {
        if destinations == self.redirected {
            return Ok(0);
        }
        let added = &destinations - &self.redirected;
        let (proxy, is_pod) = (self.proxy.clone(), self.is_pod);
        let rules = destinations.iter().map(|destination| redirection(*destination, &proxy)).collect::<Result<_>>()?;
        let (table, resets) = netns::inside(self.process.pid, move || {
            // A node has netd's chains.
            if is_pod && !Table::exists(Family::Inet, NAT_TABLE) {
                let track = vec![nft::Rule::default().new_connection()];
                nat_table(NAT_TABLE, track).create().map_err(Error::io("enable NAT in the Pod"))?;
            }
            let table = nat_table(&unique_name(), rules).create_owned().map_err(Error::io("redirect connections"))?;
            Ok((table, take_over(&proxy, &added)?))
        })?;
        (self.table, self.redirected) = (Some(table), destinations);
        Ok(resets)
    }
}

/// Proves the redirection, and resets the connections that are older than it, so that the caller opens new ones.
fn take_over(proxy: &Proxy, destinations: &BTreeSet<SocketAddr>) -> Result<usize> {
    let Some(first) = destinations.first() else { return Ok(0) };
    let mut open = sockets::connections().map_err(Error::io("list the open connections"))?;
    // Afterwards the proxy has accepted every redirected connection in the list.
    for version in IpVersion::BOTH {
        if let Some(probed) = destinations.iter().find(|destination| IpVersion::of(destination.ip()) == version) {
            proxy.probe(*probed).map_err(Error::io(format!("probe the proxy for {probed}")))?;
        }
    }
    open.retain(|open| destinations.contains(&open.peer) && open.mark != PROXY_MARK && !proxy.serves(open.local));
    let how = "it needs a kernel with CONFIG_INET_DIAG_DESTROY";
    let unsupported = |error| Error::lacking(format!("cannot reset the open connections to {first} ({error})"), how);
    sockets::reset_when_idle(open).map_err(unsupported)
}

fn redirection(destination: SocketAddr, proxy: &Proxy) -> Result<nft::Rule> {
    let version = IpVersion::of(destination.ip());
    let no_listener =
        || Error::format(format!("cannot redirect {destination}"), "the caller has no IPv6 loopback address");
    let listener = proxy.address(version).ok_or_else(no_listener)?;
    let rule = Packets::To(Port { protocol: Protocol::Tcp, number: destination.port() })
        .rule(version)
        .destination(destination.ip())
        // Only a SYN: connection tracking also reports an open connection as new when it first sees it.
        .header(version.header_bytes() + ACKNOWLEDGMENT_OFFSET, &[0; 4])
        .meta(Meta::Mark, Compare::NotEqual, &PROXY_MARK.to_ne_bytes())
        .translate_to(listener);
    Ok(rule)
}

fn nat_table(name: &str, rules: Vec<nft::Rule>) -> Table<'_> {
    Table { family: Family::Inet, name, chains: vec![Chain { name: "output", hook: Hook::OutputNat, rules }] }
}

/// Removes what a proxy has left in the calling thread's network namespace, if anything.
pub fn release_nat() -> Result<()> {
    if !Table::exists(Family::Inet, NAT_TABLE) {
        return Ok(());
    }
    let table = Table { family: Family::Inet, name: NAT_TABLE, chains: Vec::new() };
    table.replace().map_err(Error::io("remove the Pod's NAT table"))
}
