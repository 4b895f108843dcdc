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
//! In IPv6, what goes on to another node's Pod gets the gateway as its source, unless the two nodes share a [`Subnet`].

use trellis_model::policy::Protocol;

use super::affinity;
use super::frontends::{Action, Frontend, Target};
use super::{DNS_SERVER_PORT, HAIRPIN_MARK, TCP};
use crate::kernel::family::{Address, Mapping, Socket, derive_default};
use crate::kernel::table::{
    Chain, Contents, Element, Expr, Field, Hook, Set, Type, Value, Verdict, ct_state, short_hash,
};

/// The name of the table, in the `ip` and `ip6` families.
pub(crate) const TABLE: &str = "trellis-services";
/// Marks the first packet of a connection that this table translated.
const SERVICE_MARK: u32 = 0x4000;
/// The two bits of the mark with which the rules from `trellis node check` flag a source that firewalld bans.
const BAN_MARK: [u32; 2] = [0x2000_0000, 0x1000];

pub(super) const AFFINITY_TIMEOUTS: &str = "affinity-timeouts";
const SOURCE_RANGES: &str = "source-ranges";
const HAIRPIN: &str = "hairpin";
const NO_ENDPOINTS: &str = "no-endpoints";
const SERVICES: &str = "services";

const FRONTEND: &[Type] = &[Type::Address, Type::Protocol, Type::Port];
const SLOT: &[Type] = &[Type::Address, Type::Protocol, Type::Port, Type::Number];
const ENDPOINT: &[Type] = &[Type::Address, Type::Port];

pub(super) fn sets<A: Address>() -> Vec<Set> {
    vec![
        Set::new(Scope::Any.frontends(), FRONTEND, Contents::Verdicts),
        Set::new(Scope::Any.endpoints(), SLOT, Contents::Data(ENDPOINT)),
        Set::new(Scope::Internal.frontends(), FRONTEND, Contents::Verdicts),
        Set::new(Scope::Internal.endpoints(), SLOT, Contents::Data(ENDPOINT)),
        Set::new(SOURCE_RANGES, FRONTEND, Contents::Verdicts),
        Set::new(AFFINITY_TIMEOUTS, FRONTEND, Contents::Verdicts),
        affinity::map::<A>(),
        Set::new(HAIRPIN, &[Type::Address, Type::Address], Contents::Keys),
    ]
}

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
pub(super) enum SharedChain<A: Address> {
    Pick { scope: Scope, endpoints: u32, sticky: Option<affinity::Ports> },
    Allow(Vec<A::Network>),
    Remember { seconds: u32, ports: affinity::Ports },
}

impl<A: Address> SharedChain<A> {
    pub(super) fn name(&self) -> String {
        match self {
            Self::Pick { scope, endpoints, sticky } => {
                let prefix = if *scope == Scope::Internal { "internal-" } else { "" };
                let suffix = sticky.as_ref().map(|ports| format!("-sticky{}", ports.suffix())).unwrap_or_default();
                format!("{prefix}pick-{endpoints}{suffix}")
            }
            Self::Allow(ranges) => format!("allow-{}", short_hash(&format!("{ranges:?}"))),
            Self::Remember { seconds, ports } => format!("remember-{seconds}{}", ports.suffix()),
        }
    }

    pub(super) fn chain(&self) -> Chain<A> {
        let mut rules = Vec::new();
        match self {
            Self::Pick { scope, endpoints, sticky } => {
                let pick = |among| vec![Expr::Dnat([&KEY[..], &[Field::Random(among)]].concat(), scope.endpoints())];
                rules.push(vec![Expr::SetMark(SERVICE_MARK)]);
                rules.extend(sticky.iter().flat_map(affinity::recall));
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
            Self::Remember { seconds, ports } => {
                rules.extend(affinity::remember(ports, *seconds).iter().flat_map(|rule| for_each_protocol(rule)));
            }
        }
        Chain { name: self.name(), hook: None, rules }
    }
}

/// The rules for expressions that read [`Field::OriginalPort`].
fn for_each_protocol<A: Address>(expressions: &[Expr<A>]) -> [Vec<Expr<A>>; 3] {
    Protocol::ALL.map(|protocol| [&[Expr::ProtocolIs(protocol.number())], expressions].concat())
}

/// The node's IPv6 address on the underlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Subnet<A: Address> {
    pub(super) interface: String,
    pub(super) address: A,
    /// The Pod ranges of the nodes that have no address in it.
    pub(super) outside: Vec<A::Network>,
}

/// The chains that do not depend on individual Services.
pub(super) fn base_chains<A: Address>(
    pods: A::Network,
    gateway: A,
    subnet: Option<&Subnet<A>>,
    closed_ranges: &[A::Network],
) -> Vec<Chain<A>> {
    let goto = |chain: &str| Expr::Verdict(Verdict::Goto(chain.into()));
    let dispatch = |map| Expr::VerdictMap(KEY.into(), map);
    let is_hairpin = Expr::Member(vec![Field::Source, Field::Destination], HAIRPIN.into());
    let [high, low] = BAN_MARK;
    let is_banned = [Expr::MarkSet(high), Expr::MarkSet(low), Expr::MarkUnset(!(high | low))];
    let prerouting = vec![
        // Direct queries would bypass egress policy, or come from outside the cluster.
        vec![Expr::In(Field::Destination, gateway.host()), Expr::PortIs(DNS_SERVER_PORT), goto(NO_ENDPOINTS)],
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
    // The endpoint is the node itself. Other programs' marks can have the same bit, as wg-quick's 0xca6c does, so a packet
    // that was not translated is left alone.
    let mut input = vec![
        vec![Expr::MarkUnset(SERVICE_MARK), Expr::Verdict(Verdict::Accept)],
        vec![Expr::Translated, Expr::ClearMark(SERVICE_MARK)],
    ];
    input.extend(for_each_protocol(&[Expr::VerdictMap(ORIGINAL_KEY.into(), AFFINITY_TIMEOUTS)]));
    let mut postrouting = input.clone();
    postrouting.push(vec![is_hairpin.clone(), Expr::Snat(gateway)]);
    let is_passing = [Expr::Translated, Expr::NotIn(Field::Source, pods), Expr::NotIn(Field::Destination, pods)];
    if let Some(all_pods) = Mapping::of(gateway).all_pods() {
        let to = |range, rest: &[Expr<A>]| [&is_passing[..], &[Expr::In(Field::Destination, range)], rest].concat();
        if let Some(Subnet { interface, address, outside }) = subnet {
            postrouting.extend(outside.iter().map(|range| to(*range, &[Expr::SnatRandom(gateway)])));
            postrouting.push(to(all_pods, &[Expr::OutputIs(interface.clone()), Expr::SnatRandom(*address)]));
        }
        postrouting.push(to(all_pods, &[Expr::SnatRandom(gateway)]));
    }
    postrouting.push([&is_passing[..], &[Expr::MasqueradeRandom]].concat());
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
pub(super) struct Rendered<A: Address> {
    pub(super) elements: Vec<Element>,
    pub(super) chains: Vec<SharedChain<A>>,
}

derive_default!(Rendered { elements, chains });

impl<A: Address> Rendered<A> {
    fn verdict(&mut self, set: &'static str, key: &[u8], verdict: Verdict) {
        self.elements.push(Element { set: set.into(), key: key.to_vec(), value: Value::Verdict(verdict) });
    }

    fn uses(&mut self, chain: SharedChain<A>) -> String {
        let name = chain.name();
        self.chains.push(chain);
        name
    }
}

/// An endpoint's position in [`Action::Forward`] is its slot in the map.
pub(super) fn render<A: Address>(frontend: Frontend<A>, target: &Target<A>) -> Rendered<A> {
    let key = [&frontend.address.bytes()[..], &[frontend.protocol, 0, 0, 0], &padded(frontend.port)].concat();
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
                    value: Value::Data([&endpoint.ip().bytes()[..], &padded(endpoint.port())].concat()),
                }));
                let sticky = target.affinity_seconds.map(|_| affinity::Ports::of(target));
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
        let chain = out.uses(SharedChain::Remember { seconds, ports: affinity::Ports::of(target) });
        out.verdict(AFFINITY_TIMEOUTS, &key, Verdict::Jump(chain));
    }
    out
}

/// nftables cannot compare two fields, so each local Pod has its pair of addresses in a set.
pub(super) fn hairpin(pod: impl Address) -> Element {
    Element { set: HAIRPIN.into(), key: pod.bytes().repeat(2), value: Value::None }
}

/// The frontend that an element of [`render`] belongs to.
pub(super) fn frontend_of<A: Address>(element: &Element) -> Option<Frontend<A>> {
    if element.set == HAIRPIN { None } else { Frontend::decode(&element.key) }
}

fn padded(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}
