//! Translates between the policy's rules and steps, and nftables.

use std::collections::BTreeMap;

use trellis_model::policy::Protocol;

use super::recording::{self, INPUT};
use super::{
    ActualTable, AddressRanges, Direction, FORWARD, LOCAL, PREROUTING, Rule, Ruleset, SetContent, Step, TABLE,
};
use crate::kernel::KernelError;
use crate::kernel::family::Address;
use crate::kernel::table::{
    Chain, Contents, Element, Expr, Family, Field, Hook, Set, Snapshot, Table, Update, Value, Verdict, ct_state,
    tcp_flag,
};
use crate::subsystems::services::HAIRPIN_MARK;

/// Opens a handle for the policy table in the calling thread's network namespace.
pub fn open_table() -> Result<Table, KernelError> {
    open_twin()
}

/// As [`open_table`], for either family.
pub(crate) fn open_twin<A: Address>() -> Result<Table<A>, KernelError> {
    Table::open_twin(Family::Inet, TABLE)
}

/// `None` if there is no table, or only a [restored](Table::is_restored) copy, none of which may be preserved.
pub fn read_table<A: Address>(table: &mut Table<A>) -> Result<Option<ActualTable<A>>, KernelError> {
    Ok(table.read()?.filter(|found| !found.restored).map(actual))
}

fn actual<A: Address>(found: Snapshot) -> ActualTable<A> {
    let mut actual = ActualTable::default();
    // The sets of flows cannot be removed without the rules that fill them, and those are compared.
    for (name, flags) in found.sets.iter().filter(|(name, _)| !recording::is_set(name)) {
        let content = if flags.is_map() {
            SetContent::Verdicts(found.elements_of(name).filter_map(jump).collect())
        } else {
            SetContent::Addresses(AddressRanges::of_set(&found, name))
        };
        actual.sets.insert(name.clone(), content);
    }
    for (name, (hook, mut tags)) in found.chains {
        // A wrong hook, default policy or table flag counts as a foreign rule, which causes a rebuild.
        if hook != hook_of(&name) || (name == FORWARD && !found.well_formed) {
            tags.push(String::new());
        }
        actual.chains.insert(name, tags);
    }
    actual
}

/// The chain's name is empty for any other verdict.
fn jump<A: Address>(element: &Element) -> Option<(A, String)> {
    match &element.value {
        Value::Verdict(Verdict::Jump(chain)) => Some((element.address()?, chain.clone())),
        _ => Some((element.address()?, String::new())),
    }
}

fn hook_of(chain: &str) -> Option<Hook> {
    match chain {
        // Before DNAT.
        PREROUTING => Some(Hook { number: 0, priority: -150, nat: false }),
        INPUT => Some(Hook { number: 1, priority: 0, nat: false }),
        FORWARD => Some(Hook { number: 2, priority: 0, nat: false }),
        _ => None,
    }
}

/// The one transaction that carries out a plan.
pub(super) fn update<A: Address>(steps: &[Step<A>]) -> Update<A> {
    let mut update = Update::default();
    for step in steps {
        match step {
            Step::Rebuild(ruleset) => update = rebuild(ruleset),
            Step::AddSet(name, ranges) => add_set(&mut update, name, ranges),
            Step::AddChain(name, rules) => update.write_chains.push(chain(name, rules)),
            Step::RemoveElements(set, entries) => update.remove.extend(elements(set, entries)),
            Step::AddElements(set, entries) => update.add.extend(elements(set, entries)),
            Step::DeleteChain(name) => update.delete_chains.push(name.clone()),
            Step::DeleteSet(name) => update.delete_sets.push(name.clone()),
        }
    }
    update
}

fn rebuild<A: Address>(ruleset: &Ruleset<A>) -> Update<A> {
    let mut update = Update { reset: true, ..Update::default() };
    update.add_sets.push(Set::of_addresses(LOCAL, Contents::Keys));
    update.add.extend(ruleset.local.iter().map(|address| element(LOCAL, *address, None)));
    if ruleset.is_recording {
        update.add_sets.extend(recording::sets());
    }
    for (name, ranges) in &ruleset.sets {
        add_set(&mut update, name, ranges);
    }
    for (name, entries) in &ruleset.maps {
        update.add_sets.push(Set::of_addresses(name.clone(), Contents::Verdicts));
        update.add.extend(entries.iter().map(|(address, chain)| element(name, *address, Some(chain))));
    }
    update.write_chains.extend(ruleset.chains.iter().map(|(name, rules)| chain(name, rules)));
    update
}

fn add_set<A: Address>(update: &mut Update<A>, name: &str, ranges: &AddressRanges<A>) {
    let (set, elements) = ranges.to_set(name.to_owned());
    update.add_sets.push(set);
    update.add.extend(elements);
}

fn chain<A: Address>(name: &str, rules: &[Rule<A>]) -> Chain<A> {
    Chain { name: name.into(), hook: hook_of(name), rules: rules.iter().map(expressions).collect() }
}

fn elements<A: Address>(set: &str, entries: &BTreeMap<A, Option<String>>) -> impl Iterator<Item = Element> {
    entries.iter().map(move |(address, chain)| element(set, *address, chain.as_ref()))
}

fn element(set: &str, address: impl Address, chain: Option<&String>) -> Element {
    let value = chain.map_or(Value::None, |chain| Value::Verdict(Verdict::Jump(chain.clone())));
    Element::of_address(set.to_owned(), address, value)
}

pub(super) fn expressions<A: Address>(rule: &Rule<A>) -> Vec<Expr<A>> {
    let is_local = |direction| Expr::Member(vec![own(direction)], LOCAL.into());
    let dispatch = |direction: Direction| Expr::VerdictMap(vec![own(direction)], direction.map());
    match rule {
        Rule::Established => {
            vec![Expr::State(ct_state::ESTABLISHED | ct_state::RELATED), Expr::Verdict(Verdict::Accept)]
        }
        Rule::ResetStray(direction) => vec![
            Expr::Ipv4,
            is_local(*direction),
            Expr::ProtocolIs(Protocol::Tcp.number()),
            Expr::TcpFlags { mask: tcp_flag::SYN, value: 0 },
            Expr::State(ct_state::NEW),
            Expr::RejectTcp,
        ],
        Rule::DropInvalid(direction) => {
            vec![Expr::Ipv4, is_local(*direction), Expr::State(ct_state::INVALID), Expr::Verdict(Verdict::Drop)]
        }
        Rule::Hairpin => vec![Expr::MarkSet(HAIRPIN_MARK), Expr::Verdict(Verdict::Accept)],
        Rule::DispatchDns(address) => {
            vec![Expr::Ipv4, Expr::In(Field::Destination, address.host()), dispatch(Direction::Egress)]
        }
        Rule::Dispatch(direction) => vec![Expr::Ipv4, dispatch(*direction)],
        Rule::Allow { direction, peers, ports } => {
            let mut rule = Vec::new();
            if let Some(set) = peers {
                rule.extend([Expr::Ipv4, Expr::Member(vec![peer(*direction)], set.clone().into())]);
            }
            if let Some(range) = ports {
                let is_single = range.first == range.last;
                rule.push(Expr::ProtocolIs(range.protocol.number()));
                rule.push(if is_single {
                    Expr::PortIs(range.first)
                } else {
                    Expr::PortBetween(range.first, range.last)
                });
            }
            rule.push(Expr::Verdict(Verdict::Return));
            rule
        }
        Rule::Record(record) => record.expressions(),
        Rule::Deny => vec![Expr::Verdict(Verdict::Drop)],
    }
}

pub(super) fn own(direction: Direction) -> Field {
    match direction {
        Direction::Ingress => Field::Destination,
        Direction::Egress => Field::Source,
    }
}

fn peer(direction: Direction) -> Field {
    match direction {
        Direction::Ingress => Field::Source,
        Direction::Egress => Field::Destination,
    }
}
