//! The table that resets senders. It exists only while a node is lost, so it costs a healthy cluster nothing.
//!
//! ```text
//! chain prerouting, output {                 after conntrack and before DNAT, which drops what has no route
//!   a TCP segment without SYN or RST: goto check
//! }
//! chain check {
//!   to a server in @pods and not in @awaited, or in @host-ports: reject with tcp reset
//!   to a client in @pods and not in @awaited: reject with tcp reset
//! }
//! ```

use trellis_model::policy::Protocol;

use super::outage::Loss;
use crate::kernel::KernelError;
use crate::kernel::family::{Address, Socket};
use crate::kernel::table::{
    AddressRanges, Chain, Contents, Element, Expr, Family, Field, Hook, Set, Table, Type, Update, Value, Verdict,
    tcp_flag,
};

const TABLE: &str = "trellis-lost";
const PODS: &str = "pods";
const AWAITED: &str = "awaited";
const HOST_PORTS: &str = "host-ports";
const CHECK: &str = "check";
const REJECT: &str = "given-up";

pub(crate) fn open_twin<A: Address>() -> Result<Table<A>, KernelError> {
    Table::open_twin(Family::Ip, TABLE)
}

/// Returns whether the kernel's table had to be changed.
pub(super) fn write<A: Address>(table: &mut Table<A>, losses: &[Loss<A>]) -> Result<bool, KernelError> {
    let wanted = (!losses.is_empty()).then(|| update(losses));
    match (table.read()?, wanted) {
        (None, None) => return Ok(false),
        (Some(found), Some(wanted)) if found.matches(&wanted) => return Ok(false),
        (Some(_), None) => table.delete()?,
        (_, Some(wanted)) => table.commit(&wanted)?,
    }
    Ok(true)
}

fn update<A: Address>(losses: &[Loss<A>]) -> Update<A> {
    let cidrs = losses.iter().flat_map(|loss| loss.cidrs.iter().copied());
    let (pods, mut add) = AddressRanges::of_networks(cidrs).to_set(PODS);
    for loss in losses {
        add.extend(loss.awaited.iter().map(|address| Element::of_address(AWAITED, *address, Value::None)));
        add.extend(loss.host_ports.difference(&loss.awaited_host_ports).map(|end| {
            let key = [&end.ip().bytes()[..], &end.port().to_be_bytes(), &[0, 0]].concat();
            Element { set: HOST_PORTS.into(), key, value: Value::None }
        }));
    }
    let awaited = Set::of_addresses(AWAITED, Contents::Keys);
    let host_ports = Set::new(HOST_PORTS, &[Type::Address, Type::Port], Contents::Keys);
    Update { reset: true, add_sets: vec![pods, awaited, host_ports], write_chains: chains(), add, ..Update::default() }
}

fn chains<A: Address>() -> Vec<Chain<A>> {
    let tcp = Expr::ProtocolIs(Protocol::Tcp.number());
    let given_up = |end| vec![Expr::Member(vec![end], PODS.into()), Expr::NotMember(vec![end], AWAITED.into())];
    let host_port = vec![Expr::Member(vec![Field::ReplySource, Field::ReplyPort], HOST_PORTS.into())];
    let goto = |chain: &str| Expr::Verdict(Verdict::Goto(chain.into()));
    let reset = |direction, matches| [vec![tcp.clone(), direction], matches, vec![goto(REJECT)]].concat();
    // In a rule that rejects, `nft list` omits the protocol match that it needs to parse a port.
    let reject = Chain { name: REJECT.into(), hook: None, rules: vec![vec![tcp.clone(), Expr::RejectTcp]] };
    let rules = vec![
        reset(Expr::OriginalDirection, given_up(Field::ReplySource)),
        reset(Expr::OriginalDirection, host_port),
        reset(Expr::ReplyDirection, given_up(Field::OriginalSource)),
    ];
    let flags = Expr::TcpFlags { mask: tcp_flag::SYN | tcp_flag::RST, value: 0 };
    let dispatch = vec![tcp, flags, goto(CHECK)];
    let base = |name: &str, number| Chain {
        name: name.into(),
        hook: Some(Hook { number, priority: -160, nat: false }),
        rules: vec![dispatch.clone()],
    };
    vec![reject, Chain { name: CHECK.into(), hook: None, rules }, base("prerouting", 0), base("output", 3)]
}
