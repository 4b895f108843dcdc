//! The `cluster.local` zone and its reverse records, as the Kubernetes DNS specification defines them. Pure.
//!
//! Records are not stored: each answer is computed from the one Service that the name refers to.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::{Arc, LazyLock};

use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use trellis_model::policy::Protocol;

/// The cluster domain.
pub(crate) const DOMAIN: &str = "cluster.local";
/// The TTL of every record and of negative answers, in seconds.
pub const TTL: u32 = 5;
/// The most records in one answer. More would not fit into a TCP message.
pub(crate) const MAX_RECORDS: usize = 1000;
/// The version of the specification, served as `dns-version.cluster.local`.
const SCHEMA_VERSION: &str = "1.1.0";

static APEX: LazyLock<Name> = LazyLock::new(|| name(&[DOMAIN]).unwrap_or_default());
static NAME_SERVER: LazyLock<Name> = LazyLock::new(|| name(&["ns.dns", DOMAIN]).unwrap_or_default());
static MAILBOX: LazyLock<Name> = LazyLock::new(|| name(&["hostmaster", DOMAIN]).unwrap_or_default());

/// What the zone needs to know about a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// What its name resolves to.
    pub target: Target,
    /// The Service's own ports. A headless Service publishes those of its slices instead.
    pub ports: Vec<Port>,
    /// Its ready endpoints.
    pub slices: Vec<Slice>,
}

/// What a Service's name resolves to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    /// An A record, an AAAA record, or one of each.
    ClusterIp(Box<[IpAddr]>),
    /// An A or AAAA record for each ready endpoint.
    Headless,
    /// A CNAME record.
    ExternalName(Box<str>),
}

/// A port of a Service or of an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// Empty for an unnamed port.
    pub name: Box<str>,
    /// The `_tcp`, `_udp` or `_sctp` label of its SRV record.
    pub protocol: Protocol,
    /// The port number.
    pub number: u16,
}

/// Ready endpoints that have the same ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slice {
    /// The ports of every endpoint.
    pub ports: Vec<Port>,
    /// The endpoints.
    pub endpoints: Vec<Endpoint>,
}

/// A ready endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// Its address.
    pub address: IpAddr,
    /// Without one, the endpoint is named after its address: `10-244-1-7` or `fd00--af4-107`.
    pub hostname: Option<Box<str>>,
}

impl Endpoint {
    fn label(&self) -> String {
        self.hostname.as_deref().map_or_else(|| dashed_label(self.address), str::to_owned)
    }
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// The name exists. Without answers, it has no record of the requested type (NODATA).
    Found {
        /// The records of the requested type.
        answers: Vec<Record>,
        /// The addresses of SRV targets.
        additionals: Vec<Record>,
    },
    /// The name is an alias of this one.
    Alias(Name),
    /// The name is in the zone and does not exist (NXDOMAIN).
    NoSuchName,
    /// The name is not in the zone.
    Outside,
}

impl Lookup {
    fn no_data() -> Self {
        Self::Found { answers: Vec::new(), additionals: Vec::new() }
    }
}

/// The name and type that are looked up.
#[derive(Clone, Copy)]
struct Question<'a> {
    name: &'a Name,
    record_type: RecordType,
}

impl Question<'_> {
    fn wants(self, record_type: RecordType) -> bool {
        self.record_type == record_type || self.record_type == RecordType::ANY
    }

    /// The answer for a name that has `data`.
    fn select(self, data: impl IntoIterator<Item = RData>) -> Lookup {
        let wanted = data.into_iter().filter(|data| self.wants(data.record_type()));
        let answers = wanted.take(MAX_RECORDS).map(|data| record(self.name, data)).collect();
        Lookup::Found { answers, additionals: Vec::new() }
    }

    /// The answer for a name that exists only if it has an address.
    fn addresses(self, addresses: impl Iterator<Item = IpAddr>) -> Lookup {
        // An endpoint that moves between slices is briefly in both.
        let unique: BTreeSet<IpAddr> = addresses.collect();
        if unique.is_empty() { Lookup::NoSuchName } else { self.select(unique.into_iter().map(address_data)) }
    }
}

/// All Services, indexed by name and by address.
#[derive(Debug, Default)]
pub struct Zone {
    /// By `name.namespace`.
    services: HashMap<Arc<str>, Service>,
    /// The number of Services in each namespace that has any.
    namespaces: HashMap<Box<str>, usize>,
    /// The addresses that have a PTR record, each with its key in `services`.
    reverse: BTreeSet<(IpAddr, Arc<str>)>,
    serial: u32,
}

impl Zone {
    /// Adds, replaces or (with `None`) removes a Service. The cost depends only on that Service's size.
    pub fn set(&mut self, namespace: &str, name: &str, service: Option<Service>) {
        let key: Arc<str> = format!("{name}.{namespace}").into();
        if self.services.get(&key) == service.as_ref() {
            return;
        }
        self.serial = self.serial.wrapping_add(1);
        let count = self.namespaces.entry(namespace.into()).or_default();
        if let Some(old) = self.services.remove(&key) {
            *count -= 1;
            for address in old.reverse_addresses() {
                self.reverse.remove(&(address, Arc::clone(&key)));
            }
        }
        if let Some(new) = service {
            *count += 1;
            self.reverse.extend(new.reverse_addresses().into_iter().map(|address| (address, Arc::clone(&key))));
            self.services.insert(key, new);
        }
        if *count == 0 {
            self.namespaces.remove(namespace);
        }
    }

    /// The IPv4 ClusterIP of `kube-system/kube-dns`, to which Pods send their queries.
    pub(crate) fn server_address(&self) -> Option<Ipv4Addr> {
        let service = self.services.get("kube-dns.kube-system")?;
        service.cluster_ips().iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        })
    }

    /// The record that accompanies a negative answer about `owner` and says how long it may be cached.
    pub(crate) fn soa(&self, owner: &Name) -> Record {
        let apex = if APEX.zone_of(owner) { &*APEX } else { owner };
        record(apex, self.soa_data())
    }

    fn soa_data(&self) -> RData {
        RData::SOA(SOA::new(NAME_SERVER.clone(), MAILBOX.clone(), self.serial, 7200, 1800, 86400, TTL))
    }

    /// Looks up one name, without following aliases. Records keep the spelling of `name`.
    pub fn lookup(&self, name: &Name, record_type: RecordType) -> Lookup {
        let question = Question { name, record_type };
        let text = lowercase(name);
        if let Some(relative) = below(&text, DOMAIN) {
            self.forward(relative, question)
        } else if let Some(address) = reversed_address(&text) {
            self.pointers(address, question)
        } else {
            Lookup::Outside
        }
    }

    fn forward(&self, relative: &str, question: Question<'_>) -> Lookup {
        match split_last(relative) {
            ("", "") => question.select([self.soa_data(), RData::NS(NS(NAME_SERVER.clone()))]),
            ("", "svc" | "pod" | "dns") => Lookup::no_data(),
            ("", "dns-version") => question.select(TXT::try_from(SCHEMA_VERSION.to_owned()).map(RData::TXT)),
            ("ns", "dns") => question.select(self.server_address().map(IpAddr::V4).map(address_data)),
            (rest, "svc") => self.service(rest, question),
            (rest, "pod") => match split_last(rest) {
                ("", _namespace) => Lookup::no_data(),
                (label, _namespace) => question.addresses(dashed_address(label).into_iter()),
            },
            _ => Lookup::NoSuchName,
        }
    }

    /// `relative` is the part of the name before `.svc.cluster.local`.
    fn service(&self, relative: &str, question: Question<'_>) -> Lookup {
        let (rest, namespace) = split_last(relative);
        if rest.is_empty() {
            return if self.namespaces.contains_key(namespace) { Lookup::no_data() } else { Lookup::NoSuchName };
        }
        let (prefix, name) = split_last(rest);
        let key = &relative[rest.len() - name.len()..];
        self.services.get(key).map_or(Lookup::NoSuchName, |service| service.lookup(key, prefix, question))
    }

    fn pointers(&self, address: IpAddr, question: Question<'_>) -> Lookup {
        let owners = self.reverse.range((address, Arc::from(""))..).take_while(|(found, _)| *found == address);
        // glibc uses the first name and musl the last, so only those of the best rank are returned.
        let mut ranked = BTreeSet::new();
        let pointer = |name| RData::PTR(PTR(name));
        for (key, service) in owners.filter_map(|(_, key)| self.services.get_key_value(key)) {
            if service.cluster_ips().contains(&address) {
                return question.select(name(&[key, "svc", DOMAIN]).map(pointer));
            }
            for endpoint in service.endpoints().filter(|endpoint| endpoint.address == address) {
                let rank = (service.target != Target::Headless, endpoint.hostname.is_none());
                ranked.extend(name(&[&endpoint.label(), key, "svc", DOMAIN]).map(|name| (rank, name)));
            }
        }
        let Some(&(best, _)) = ranked.first() else { return Lookup::Outside };
        question.select(ranked.into_iter().filter(|(rank, _)| *rank == best).map(|(_, name)| pointer(name)))
    }
}

impl Service {
    fn endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.slices.iter().flat_map(|slice| &slice.endpoints)
    }

    fn cluster_ips(&self) -> &[IpAddr] {
        match &self.target {
            Target::ClusterIp(addresses) => addresses,
            Target::Headless | Target::ExternalName(_) => &[],
        }
    }

    fn reverse_addresses(&self) -> Vec<IpAddr> {
        let endpoints = self.endpoints().map(|endpoint| endpoint.address);
        match &self.target {
            Target::ClusterIp(addresses) => endpoints.chain(addresses.iter().copied()).collect(),
            Target::Headless => endpoints.collect(),
            Target::ExternalName(_) => Vec::new(),
        }
    }

    /// `prefix` is the part of the name before the Service's own.
    fn lookup(&self, key: &str, prefix: &str, question: Question<'_>) -> Lookup {
        match (&self.target, split_last(prefix)) {
            (Target::ExternalName(target), ("", "")) => name(&[target]).map_or(Lookup::NoSuchName, Lookup::Alias),
            (Target::ExternalName(_), _) => Lookup::NoSuchName,
            // Not in the specification, but StatefulSets commonly find their peers this way.
            (_, ("", "")) if question.record_type == RecordType::SRV => self.srv(key, question, |_| true),
            (Target::ClusterIp(addresses), ("", "")) => question.addresses(addresses.iter().copied()),
            (Target::Headless, ("", "")) => question.addresses(self.endpoints().map(|endpoint| endpoint.address)),
            (_, (port, protocol)) if protocol.starts_with('_') => {
                let has_protocol = |found: &Port| !found.name.is_empty() && protocol_label(found.protocol) == protocol;
                if port.is_empty() {
                    // `_tcp.web…` has no records, but names exist below it.
                    return self.srv(key, Question { record_type: RecordType::NULL, ..question }, has_protocol);
                }
                self.srv(key, question, |found| has_protocol(found) && port.strip_prefix('_') == Some(&*found.name))
            }
            (_, ("", label)) => {
                let dashed = dashed_address(label);
                let named = self.endpoints().filter(|endpoint| match &endpoint.hostname {
                    Some(hostname) => **hostname == *label,
                    None => dashed == Some(endpoint.address),
                });
                question.addresses(named.map(|endpoint| endpoint.address))
            }
            _ => Lookup::NoSuchName,
        }
    }

    /// SRV records for the selected ports, with the addresses of their targets.
    fn srv(&self, key: &str, question: Question<'_>, selected: impl Fn(&Port) -> bool) -> Lookup {
        let numbers = |ports: &[Port]| -> Vec<u16> {
            // A headless Service may have no ports; its endpoints are then listed with port 0.
            let none = [Port { name: "".into(), protocol: Protocol::default(), number: 0 }];
            let ports = if ports.is_empty() { &none[..] } else { ports };
            ports.iter().filter(|port| selected(port)).map(|port| port.number).collect()
        };
        // The labels before the Service's name, with a port or an address.
        let (mut targets, mut addresses) = (BTreeSet::new(), BTreeSet::new());
        if let Target::ClusterIp(cluster_ips) = &self.target {
            targets.extend(numbers(&self.ports).into_iter().map(|number| (String::new(), number)));
            addresses.extend(cluster_ips.iter().map(|address| (String::new(), *address)));
        } else {
            let ports = self.slices.iter().map(|slice| (slice, numbers(&slice.ports)));
            for (slice, ports) in ports.filter(|(_, ports)| !ports.is_empty()) {
                for endpoint in slice.endpoints.iter().take(MAX_RECORDS.saturating_sub(addresses.len())) {
                    targets.extend(ports.iter().map(|number| (endpoint.label(), *number)));
                    addresses.insert((endpoint.label(), endpoint.address));
                }
            }
        }
        if targets.is_empty() {
            return Lookup::NoSuchName;
        }
        if !question.wants(RecordType::SRV) {
            return Lookup::no_data();
        }
        let host = |label: &str| name(&[label, key, "svc", DOMAIN]);
        let weight = u16::try_from(100 / targets.len()).unwrap_or(1).max(1);
        let answers = targets.iter().take(MAX_RECORDS).filter_map(|(label, port)| {
            Some(record(question.name, RData::SRV(SRV::new(0, weight, *port, host(label)?))))
        });
        let additionals =
            addresses.iter().filter_map(|(label, address)| Some(record(&host(label)?, address_data(*address))));
        Lookup::Found { answers: answers.collect(), additionals: additionals.collect() }
    }
}

/// The CNAME record for [`Lookup::Alias`].
pub fn alias(owner: &Name, target: &Name) -> Record {
    record(owner, RData::CNAME(CNAME(target.clone())))
}

fn record(owner: &Name, data: RData) -> Record {
    Record::from_rdata(owner.clone(), TTL, data)
}

fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(address) => RData::A(A(address)),
        IpAddr::V6(address) => RData::AAAA(AAAA(address)),
    }
}

fn protocol_label(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "_tcp",
        Protocol::Udp => "_udp",
        Protocol::Sctp => "_sctp",
    }
}

/// Joins dotted parts into a name; `None` if it or one of its labels is too long for DNS.
fn name(parts: &[&str]) -> Option<Name> {
    let mut labels = parts.iter().flat_map(|part| part.split('.')).filter(|label| !label.is_empty());
    labels.try_fold(Name::root(), |name, label| name.append_label(label.as_bytes()).ok())
}

/// The name as text, without the final dot. A dot inside a label must not pass for a separator, so it becomes `?`.
fn lowercase(name: &Name) -> String {
    let mut text = String::with_capacity(name.len());
    for label in name.iter() {
        let plain = |byte: &u8| if byte.is_ascii() && *byte != b'.' { byte.to_ascii_lowercase() } else { b'?' };
        text.extend(label.iter().map(plain).map(char::from));
        text.push('.');
    }
    text.pop();
    text
}

/// The labels of `name` before `domain`; empty for the domain itself.
fn below<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let rest = name.strip_suffix(domain)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_suffix('.') }
}

/// Splits off the last label.
fn split_last(name: &str) -> (&str, &str) {
    name.rsplit_once('.').unwrap_or(("", name))
}

fn dashed_label(address: IpAddr) -> String {
    let mut label = address.to_string().replace(['.', ':'], "-");
    // A host name cannot end with a dash.
    if label.ends_with('-') {
        label.push('0');
    }
    label
}

/// Parses `10-244-1-7` or `fd00--af4-107`.
fn dashed_address(label: &str) -> Option<IpAddr> {
    if label.contains(['.', ':']) {
        return None;
    }
    [".", ":"].into_iter().find_map(|separator| label.replace('-', separator).parse().ok())
}

/// The address that a complete name in `in-addr.arpa` or `ip6.arpa` stands for.
fn reversed_address(name: &str) -> Option<IpAddr> {
    if let Some(octets) = below(name, "in-addr.arpa") {
        let reversed: Ipv4Addr = octets.parse().ok()?;
        return Some(Ipv4Addr::from_bits(reversed.to_bits().swap_bytes()).into());
    }
    let nibbles: Vec<&str> = below(name, "ip6.arpa")?.rsplit('.').collect();
    let is_nibble = |label: &&str| matches!(label.as_bytes(), [digit] if digit.is_ascii_hexdigit());
    if nibbles.len() != 32 || !nibbles.iter().all(is_nibble) {
        return None;
    }
    let bits = u128::from_str_radix(&nibbles.concat(), 16).ok()?;
    Some(Ipv6Addr::from_bits(bits).into())
}
