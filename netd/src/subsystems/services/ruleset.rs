//! The layout of the Service table: its maps, its chains, and the elements of one frontend. Pure.
//!
//! With `KEY` for `ip daddr . meta l4proto . th dport`:
//!
//! ```text
//! chain prerouting, output {                            NAT chains see only a connection's first packet
//!   KEY vmap @source-ranges                             jump allow-<hash>
//!   KEY vmap @internal-frontends                        only from this node and its Pods
//!   KEY vmap @frontends                                 goto pick-<N> | goto no-endpoints | drop | accept
//!   ip daddr <ClusterIPs, virtual IPs> goto no-endpoints
//! }
//! chain pick-<N> {                                      shared by all frontends with N endpoints
//!   dnat to ip saddr . KEY map @affinity                only in pick-<N>-sticky
//!   dnat to KEY . numgen random mod N map @endpoints
//! }
//! chain postrouting {
//!   <original KEY> vmap @affinity-timeouts              jump remember-<seconds>, which fills @affinity
//!   ip saddr . ip daddr @hairpin snat to <gateway>
//!   neither end is a local Pod: masquerade              the reply has to come back through this node
//! }
//! ```

use std::net::{Ipv4Addr, SocketAddrV4};

use ipnetwork::Ipv4Network;
use trellis_model::policy::Protocol;

use super::frontends::{Action, Frontend, Target};
use super::{DNS_SERVER_PORT, HAIRPIN_MARK, TCP};
use crate::kernel::table::{
    Chain, Contents, Element, Expr, Field, Hook, Set, Type, Value, Verdict, ct_state, short_hash,
};

/// The name of the table, in the `ip` family.
pub const TABLE: &str = "trellis-services";
/// The most client and frontend pairs that session affinity remembers. Further ones are balanced without it.
const AFFINITY_ENTRIES: u32 = 65_536;
/// Marks the first packet of a connection that this table translated.
const SERVICE_MARK: u32 = 0x4000;
/// The two bits of the mark with which the rules from `trellis node check` flag a source that firewalld bans.
const BAN_MARK: [u32; 2] = [0x2000_0000, 0x1000];

pub(super) const AFFINITY: &str = "affinity";
pub(super) const AFFINITY_TIMEOUTS: &str = "affinity-timeouts";
const SOURCE_RANGES: &str = "source-ranges";
const HAIRPIN: &str = "hairpin";
const NO_ENDPOINTS: &str = "no-endpoints";
const SERVICES: &str = "services";

const FRONTEND: &[Type] = &[Type::Address, Type::Protocol, Type::Port];
const SLOT: &[Type] = &[Type::Address, Type::Protocol, Type::Port, Type::Number];
const CLIENT: &[Type] = &[Type::Address, Type::Address, Type::Protocol, Type::Port];
const ENDPOINT: &[Type] = &[Type::Address, Type::Port];
pub(super) const SETS: &[Set] = &[
    Set::new(Scope::Any.frontends(), FRONTEND, Contents::Verdicts),
    Set::new(Scope::Any.endpoints(), SLOT, Contents::Data(ENDPOINT)),
    Set::new(Scope::Internal.frontends(), FRONTEND, Contents::Verdicts),
    Set::new(Scope::Internal.endpoints(), SLOT, Contents::Data(ENDPOINT)),
    Set::new(SOURCE_RANGES, FRONTEND, Contents::Verdicts),
    Set::new(AFFINITY_TIMEOUTS, FRONTEND, Contents::Verdicts),
    Set::new(AFFINITY, CLIENT, Contents::Dynamic(ENDPOINT, AFFINITY_ENTRIES)),
    Set::new(HAIRPIN, &[Type::Address, Type::Address], Contents::Keys),
];

const KEY: [Field; 3] = [Field::Destination, Field::Protocol, Field::Port];
const ORIGINAL_KEY: [Field; 3] = [Field::OriginalDestination, Field::Protocol, Field::OriginalPort];

/// Which clients a map applies to; see [`Target`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Any,
    Internal,
}

impl Scope {
    const fn frontends(self) -> &'static str {
        match self {
            Self::Any => "frontends",
            Self::Internal => "internal-frontends",
        }
    }

    const fn endpoints(self) -> &'static str {
        match self {
            Self::Any => "endpoints",
            Self::Internal => "internal-endpoints",
        }
    }
}

/// A chain that exists for as long as some frontend uses it. Its name determines its rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SharedChain {
    Pick { scope: Scope, endpoints: u32, sticky: bool },
    Allow(Vec<Ipv4Network>),
    Remember { seconds: u32 },
}

impl SharedChain {
    pub(super) fn name(&self) -> String {
        match self {
            Self::Pick { scope, endpoints, sticky } => {
                let prefix = if *scope == Scope::Internal { "internal-" } else { "" };
                format!("{prefix}pick-{endpoints}{}", if *sticky { "-sticky" } else { "" })
            }
            Self::Allow(ranges) => format!("allow-{}", short_hash(&format!("{ranges:?}"))),
            Self::Remember { seconds } => format!("remember-{seconds}"),
        }
    }

    pub(super) fn chain(&self) -> Chain {
        let mut rules = Vec::new();
        match self {
            Self::Pick { scope, endpoints, sticky } => {
                let pick = |among| vec![Expr::Dnat([&KEY[..], &[Field::Random(among)]].concat(), scope.endpoints())];
                rules.push(vec![Expr::SetMark(SERVICE_MARK)]);
                rules.extend(sticky.then(|| vec![Expr::Dnat([&[Field::Source], &KEY[..]].concat(), AFFINITY)]));
                rules.push(pick(*endpoints));
                // A transaction can remove the last slot between a packet's two lookups. Slot 0 is removed last.
                rules.extend((*endpoints > 1).then(|| pick(1)));
                rules.push(vec![Expr::Verdict(Verdict::Drop)]);
            }
            Self::Allow(ranges) => {
                rules.extend(
                    ranges.iter().map(|range| vec![Expr::In(Field::Source, *range), Expr::Verdict(Verdict::Return)]),
                );
                rules.push(vec![Expr::Verdict(Verdict::Drop)]);
            }
            Self::Remember { seconds } => {
                let key = [&[Field::Source], &ORIGINAL_KEY[..]].concat();
                rules.extend(for_each_protocol(&Expr::RememberDestination(key, AFFINITY, *seconds)));
            }
        }
        Chain { name: self.name(), hook: None, rules }
    }
}

/// The rules for a statement that reads [`Field::OriginalPort`].
fn for_each_protocol(statement: &Expr) -> [Vec<Expr>; 3] {
    Protocol::ALL.map(|protocol| vec![Expr::ProtocolIs(protocol.number()), statement.clone()])
}

/// The chains that do not depend on individual Services.
pub(super) fn base_chains(pods: Ipv4Network, gateway: Ipv4Addr, closed_ranges: &[Ipv4Network]) -> Vec<Chain> {
    let goto = |chain: &str| Expr::Verdict(Verdict::Goto(chain.into()));
    let dispatch = |map| Expr::VerdictMap(KEY.into(), map);
    let is_hairpin = Expr::Member(vec![Field::Source, Field::Destination], HAIRPIN.into());
    let [high, low] = BAN_MARK;
    let is_banned = [Expr::MarkSet(high), Expr::MarkSet(low), Expr::MarkUnset(!(high | low))];
    let prerouting = vec![
        // Direct queries would bypass egress policy, or come from outside the cluster.
        vec![Expr::In(Field::Destination, gateway.into()), Expr::PortIs(DNS_SERVER_PORT), goto(NO_ENDPOINTS)],
        [&is_banned[..], &[Expr::In(Field::Destination, pods), Expr::Verdict(Verdict::Drop)]].concat(),
        // firewalld accepts every translated packet before it consults a zone.
        [&is_banned[..], &[Expr::Verdict(Verdict::Accept)]].concat(),
        vec![dispatch(SOURCE_RANGES)],
        vec![Expr::In(Field::Source, pods), dispatch(Scope::Internal.frontends())],
        vec![goto(SERVICES)],
    ];
    let output = vec![vec![dispatch(SOURCE_RANGES)], vec![dispatch(Scope::Internal.frontends())], vec![goto(SERVICES)]];
    let mut services = vec![vec![dispatch(Scope::Any.frontends())]];
    services.extend(closed_ranges.iter().map(|range| vec![Expr::In(Field::Destination, *range), goto(NO_ENDPOINTS)]));
    // The endpoint is the node itself.
    let mut input =
        vec![vec![Expr::MarkUnset(SERVICE_MARK), Expr::Verdict(Verdict::Accept)], vec![Expr::ClearMark(SERVICE_MARK)]];
    input.extend(for_each_protocol(&Expr::VerdictMap(ORIGINAL_KEY.into(), AFFINITY_TIMEOUTS)));
    let mut postrouting = input.clone();
    postrouting.push(vec![is_hairpin.clone(), Expr::Snat(gateway)]);
    postrouting.push(vec![
        Expr::NotIn(Field::Source, pods),
        Expr::NotIn(Field::Destination, pods),
        Expr::MasqueradeRandom,
    ]);
    // The mark exempts a packet from policy, so another program's must not count.
    let unmark = |end| vec![Expr::MarkSet(HAIRPIN_MARK), Expr::In(end, pods), Expr::ClearMark(HAIRPIN_MARK)];
    let forward = vec![
        unmark(Field::Source),
        unmark(Field::Destination),
        vec![Expr::State(ct_state::NEW), is_hairpin, Expr::SetMark(HAIRPIN_MARK)],
    ];
    let no_endpoints = vec![vec![Expr::ProtocolIs(TCP), Expr::RejectTcp], vec![Expr::RejectIcmp]];
    let chain = |name: &str, hook, rules| Chain { name: name.into(), hook, rules };
    let nat = |number, priority| Some(Hook { number, priority, nat: true });
    vec![
        chain("prerouting", nat(0, -100), prerouting),
        chain("input", nat(1, 100), input),
        // Just before the policy table, which reads the mark.
        chain("forward", Some(Hook { number: 2, priority: -1, nat: false }), forward),
        chain("output", nat(3, -100), output),
        // Just before the masquerade table, which would end NAT processing for the packet.
        chain("postrouting", nat(4, 99), postrouting),
        chain(SERVICES, None, services),
        chain(NO_ENDPOINTS, None, no_endpoints),
    ]
}

/// Everything in the table that belongs to one frontend.
#[derive(Default)]
pub(super) struct Rendered {
    pub(super) elements: Vec<Element>,
    pub(super) chains: Vec<SharedChain>,
}

impl Rendered {
    fn verdict(&mut self, set: &'static str, key: &[u8], verdict: Verdict) {
        self.elements.push(Element { set: set.into(), key: key.to_vec(), value: Value::Verdict(verdict) });
    }

    fn uses(&mut self, chain: SharedChain) -> String {
        let name = chain.name();
        self.chains.push(chain);
        name
    }
}

/// An endpoint's position in [`Action::Forward`] is its slot in the map.
pub(super) fn render(frontend: Frontend, target: &Target) -> Rendered {
    let key = [frontend.address.octets(), [frontend.protocol, 0, 0, 0], padded(frontend.port)].concat();
    let mut out = Rendered::default();
    for (scope, action) in [(Scope::Any, &target.any), (Scope::Internal, &target.internal)] {
        let verdict = match action {
            None => continue,
            Some(Action::Reject) => Verdict::Goto(NO_ENDPOINTS.into()),
            Some(Action::Drop) => Verdict::Drop,
            Some(Action::Pass) => Verdict::Accept,
            Some(Action::Forward(endpoints)) => {
                out.elements.extend(endpoints.iter().zip(0_u32..).map(|(endpoint, slot)| Element {
                    set: scope.endpoints().into(),
                    key: [&key[..], &slot.to_ne_bytes()[..]].concat(),
                    value: Value::Data([endpoint.ip().octets(), padded(endpoint.port())].concat()),
                }));
                let sticky = target.affinity_seconds.is_some();
                Verdict::Goto(out.uses(SharedChain::Pick { scope, endpoints: endpoints.len() as u32, sticky }))
            }
        };
        out.verdict(scope.frontends(), &key, verdict);
    }
    if let Some(ranges) = &target.source_ranges {
        let chain = out.uses(SharedChain::Allow(ranges.clone()));
        out.verdict(SOURCE_RANGES, &key, Verdict::Jump(chain));
    }
    if let Some(seconds) = target.affinity_seconds {
        let chain = out.uses(SharedChain::Remember { seconds });
        out.verdict(AFFINITY_TIMEOUTS, &key, Verdict::Jump(chain));
    }
    out
}

/// nftables cannot compare two fields, so each local Pod has its pair of addresses in a set.
pub(super) fn hairpin(pod: Ipv4Addr) -> Element {
    Element { set: HAIRPIN.into(), key: [pod.octets(); 2].concat(), value: Value::None }
}

/// The frontend that an element of [`render`] belongs to.
pub(super) fn frontend_of(element: &Element) -> Option<Frontend> {
    parse_frontend(&element.key)
}

/// The client, frontend and endpoint of an element of the affinity map.
pub(super) fn parse_affinity(element: &Element) -> Option<(Ipv4Addr, Frontend, SocketAddrV4)> {
    let Value::Data(data) = &element.value else { return None };
    let endpoint = SocketAddrV4::new(address_at(data, 0)?, port_at(data, 4)?);
    Some((address_at(&element.key, 0)?, parse_frontend(element.key.get(4..)?)?, endpoint))
}

fn parse_frontend(key: &[u8]) -> Option<Frontend> {
    Some(Frontend { address: address_at(key, 0)?, protocol: *key.get(4)?, port: port_at(key, 8)? })
}

fn address_at(bytes: &[u8], at: usize) -> Option<Ipv4Addr> {
    bytes.get(at..)?.first_chunk::<4>().map(|octets| Ipv4Addr::from(*octets))
}

fn port_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk::<2>().map(|port| u16::from_be_bytes(*port))
}

fn padded(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}
