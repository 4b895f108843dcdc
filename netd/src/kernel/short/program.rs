//! The two programs, as [`super`] describes them. Each has a section for IPv4, and one for IPv6 if the node has it.

use std::marker::PhantomData;
use std::net::{Ipv4Addr, Ipv6Addr};

use super::asm::{Code, If, Label, Op, Reg, Size};
use crate::kernel::family::Address;

/// Bytes of what is remembered; see [`value`].
pub(super) const VALUE_BYTES: u32 = 32;

/// How long a flow is short before one of its packets goes the slow way again: conntrack's shortest
/// time-out of a connection that carries data is 30 s (UDP), and a route's change is felt this late.
const VALID_NANOS: i32 = 1_000_000_000;

/// Offsets in the kernel's `struct __sk_buff` (linux/bpf.h).
mod ctx {
    pub(crate) const PKT_TYPE: i16 = 4;
    pub(crate) const VLAN_PRESENT: i16 = 20;
    pub(crate) const INGRESS_IFINDEX: i16 = 36;
    pub(crate) const IFINDEX: i16 = 40;
    pub(crate) const TC_INDEX: i16 = 44;
    pub(crate) const DATA: i16 = 76;
    pub(crate) const DATA_END: i16 = 80;
}

/// Offsets in a packet: Ethernet, IP without options or extension headers, ports, TCP's flags.
struct Packet<A>(PhantomData<A>);

impl<A: Address> Packet<A> {
    const ETHERTYPE: i16 = 12;
    const IP: i16 = 14;
    const PROTOCOL: i16 = Self::IP + if A::IS_IPV6 { 6 } else { 9 };
    const HOP_LIMIT: i16 = Self::IP + if A::IS_IPV6 { 7 } else { 8 };
    /// The destination and the ports follow it, as they do in a [`Key`].
    const SOURCE: i16 = Self::IP + if A::IS_IPV6 { 8 } else { 12 };
    const PORTS: i16 = Self::SOURCE + 2 * A::BYTES as i16;
    const TCP_FLAGS: i16 = Self::PORTS + 13;
    const UDP_END: i32 = Self::PORTS as i32 + 8;
    const TCP_END: i32 = Self::PORTS as i32 + 20;
}

const IPV4_FRAGMENT: i16 = Packet::<Ipv4Addr>::IP + 6;
const IPV4_CHECKSUM: i16 = Packet::<Ipv4Addr>::IP + 10;

/// Offsets in a flow's name.
pub(super) struct Key<A>(PhantomData<A>);

impl<A: Address> Key<A> {
    /// The one that it comes in by.
    const INTERFACE: i16 = 0;
    const SOURCE: i16 = 4;
    const DESTINATION: i16 = Self::SOURCE + A::BYTES as i16;
    const PORTS: i16 = Self::DESTINATION + A::BYTES as i16;
    const PROTOCOL: i16 = Self::PORTS + 4;
    pub(super) const BYTES: u32 = Self::PROTOCOL as u32 + 4;
}

/// Offsets in what is remembered of it.
mod value {
    /// Short until then; 0: seen in this direction only.
    pub(crate) const UNTIL: i16 = 0;
    pub(crate) const INTERFACE: i16 = 8;
    pub(crate) const GENERATION: i16 = 12;
    /// The Ethernet header that it leaves with.
    pub(crate) const HEADER: i16 = 16;
}

/// Where on the stack names and values are built. Of eight bytes the later ones are written first: kernels before 6.8
/// take a number in the earlier ones for a register's that is kept there, and forbid who has no CAP_PERFMON to write beside it.
const NAME: i16 = -48;
const REVERSE: i16 = -96;
const VALUE: i16 = -128;

/// Helpers (linux/bpf.h).
const MAP_LOOKUP: i32 = 1;
const MAP_UPDATE: i32 = 2;
const MAP_DELETE: i32 = 3;
const REDIRECT: i32 = 23;
const CHECKSUM_UPDATE: i32 = 40;
const TIME: i32 = 160;
const CHECK_MTU: i32 = 163;

/// BPF_MTU_CHK_SEGS: of a large packet, what it will be cut into.
const CHECK_SEGMENTS: i32 = 1;

const TCP: i32 = 6;
const UDP: i32 = 17;
const FIN_SYN_RST: i32 = 0x07;
/// TCX_NEXT: whoever else is attached, then the kernel as ever.
const NEXT: i32 = -1;

/// The maps that both programs share.
#[derive(Clone, Copy)]
pub(super) struct Maps {
    pub ipv4_flows: i32,
    pub ipv6_flows: Option<i32>,
    pub generation: i32,
}

/// `number` as it is in a packet, read as the machine reads.
fn wire(number: u16) -> i32 {
    i32::from(number.to_be())
}

/// Copies whole words to the stack, the last one first.
fn copy_to_stack(code: &mut Code, to: i16, (base, from): (Reg, i16), bytes: usize) {
    for at in (0..bytes as i16).step_by(4).rev() {
        code.load(Size::Word, Reg::R0, base, from + at);
        code.store(Size::Word, Reg::Frame, to + at, Reg::R0);
    }
}

/// Jumps away unless the packet in R7 is of this family. IPv4's options and fragments are refused here. IPv6 has both
/// in extension headers, which count as protocols other than TCP and UDP.
fn check_header<A: Address>(code: &mut Code, otherwise: Label) {
    use Reg::{R0, R7};
    let ethertype = if A::IS_IPV6 { 0x86dd } else { 0x0800 };
    code.load(Size::Half, R0, R7, Packet::<A>::ETHERTYPE);
    code.jump(If::NotEqual, R0, wire(ethertype), otherwise);
    code.load(Size::Byte, R0, R7, Packet::<A>::IP);
    if A::IS_IPV6 {
        code.op(Op::And, R0, 0xf0);
        code.jump(If::NotEqual, R0, 0x60, otherwise);
    } else {
        code.jump(If::NotEqual, R0, 0x45, otherwise);
        code.load(Size::Half, R0, R7, IPV4_FRAGMENT);
        code.jump(If::Intersects, R0, wire(0x3fff), otherwise);
    }
}

/// Jumps away unless it is plain TCP or UDP in this family. Leaves the packet in R7, TCP's flags (none of UDP) in R8,
/// and its name at [`NAME`], with the interface from `interface` of the context.
fn name_flow<A: Address>(code: &mut Code, interface: i16, otherwise: Label) {
    use Reg::{Frame, R0, R1, R2, R6, R7, R8};
    let (udp, checked) = (code.label(), code.label());
    code.load(Size::Word, R0, R6, ctx::VLAN_PRESENT);
    code.jump(If::NotEqual, R0, 0, otherwise);
    code.load(Size::Word, R7, R6, ctx::DATA);
    code.load(Size::Word, R8, R6, ctx::DATA_END);
    code.op(Op::Move, R1, R7);
    code.op(Op::Add, R1, Packet::<A>::UDP_END);
    code.jump(If::Greater, R1, R8, otherwise);
    check_header::<A>(code, otherwise);
    code.load(Size::Byte, R2, R7, Packet::<A>::PROTOCOL);
    code.jump(If::Equal, R2, UDP, udp);
    code.jump(If::NotEqual, R2, TCP, otherwise);
    code.op(Op::Move, R1, R7);
    code.op(Op::Add, R1, Packet::<A>::TCP_END);
    code.jump(If::Greater, R1, R8, otherwise);
    // Here, where nothing depends on a guess: who has no CAP_PERFMON may not read what a processor could read too early.
    code.load(Size::Byte, R8, R7, Packet::<A>::TCP_FLAGS);
    code.always(checked);
    code.place(udp);
    code.op(Op::Move, R8, 0);
    code.place(checked);
    code.store(Size::Word, Frame, NAME + Key::<A>::PROTOCOL, R2);
    copy_to_stack(code, NAME + Key::<A>::SOURCE, (R7, Packet::<A>::SOURCE), 2 * A::BYTES + 4);
    code.load(Size::Word, R0, R6, interface);
    code.store(Size::Word, Frame, NAME + Key::<A>::INTERFACE, R0);
}

/// `R0 = flows[name]`, or 0.
fn look_up(code: &mut Code, flows: i32, name: i16) {
    code.map(Reg::R1, flows);
    code.op(Op::Move, Reg::R2, Reg::Frame);
    code.op(Op::Add, Reg::R2, i32::from(name));
    code.call(MAP_LOOKUP);
}

/// Decrements the hop limit of the packet in R7, and corrects the checksum that covers it.
fn decrement_hop_limit<A: Address>(code: &mut Code) {
    use Reg::{R0, R1, R2, R6, R7};
    code.load(Size::Byte, R0, R7, Packet::<A>::HOP_LIMIT);
    code.op(Op::Add, R0, -1);
    code.store(Size::Byte, R7, Packet::<A>::HOP_LIMIT, R0);
    if A::IS_IPV6 {
        // Some network cards pass on the sum of the whole packet, which the Pod's kernel then checks. In IPv4 the
        // header's own checksum keeps that sum unchanged.
        code.op(Op::Move, R1, R6);
        code.op(Op::Move, R2, !wire(0x0001));
        code.call(CHECKSUM_UPDATE);
    } else {
        // What ip_decrease_ttl does (RFC 1624).
        let carried = code.label();
        code.load(Size::Half, R0, R7, IPV4_CHECKSUM);
        code.op(Op::Add, R0, wire(0x0100));
        code.jump(If::AtMost, R0, 0xfffe, carried);
        code.op(Op::Add, R0, 1);
        code.place(carried);
        code.store(Size::Half, R7, IPV4_CHECKSUM, R0);
    }
}

/// For packets that come in.
pub(super) fn ingress(maps: Maps) -> Vec<u8> {
    use Reg::{R0, R1, R6};
    let mut code = Code::default();
    let (slow, learn) = (code.label(), code.label());
    code.op(Op::Move, R6, R1);
    // Not for us by its hardware address: seen, but not to be forwarded.
    code.load(Size::Word, R0, R6, ctx::PKT_TYPE);
    code.jump(If::NotEqual, R0, 0, slow);
    redirect::<Ipv4Addr>(&mut code, maps.ipv4_flows, maps.generation, learn);
    if let Some(flows) = maps.ipv6_flows {
        redirect::<Ipv6Addr>(&mut code, flows, maps.generation, learn);
    }
    code.place(slow);
    code.op(Op::Move, R0, 0);
    code.store(Size::Word, R6, ctx::TC_INDEX, R0);
    code.op(Op::Move, R0, NEXT);
    code.exit();

    code.place(learn);
    code.first_element(R1, maps.generation);
    code.load(Size::Word, R1, R1, 0);
    code.store(Size::Word, R6, ctx::TC_INDEX, R1);
    code.op(Op::Move, R0, NEXT);
    code.exit();
    code.bytes()
}

/// One family's section of [`ingress`]. A packet that it can neither redirect nor `learn` from goes on to the next.
fn redirect<A: Address>(code: &mut Code, flows: i32, generation: i32, learn: Label) {
    use Reg::{Frame, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9};
    let other = code.label();
    name_flow::<A>(code, ctx::IFINDEX, other);
    code.jump(If::Intersects, R8, FIN_SYN_RST, learn);
    code.load(Size::Byte, R0, R7, Packet::<A>::HOP_LIMIT);
    code.jump(If::AtMost, R0, 1, other);
    look_up(code, flows, NAME);
    code.jump(If::Equal, R0, 0, learn);
    code.op(Op::Move, R9, R0);
    code.first_element(R1, generation);
    code.load(Size::Word, R1, R1, 0);
    code.load(Size::Word, R2, R9, value::GENERATION);
    code.jump(If::NotEqual, R1, R2, learn);
    code.call(TIME);
    code.load(Size::Double, R1, R9, value::UNTIL);
    code.jump(If::AtMost, R1, R0, learn);
    // What is too long for the way out is fragmented, or its sender told, on the slow path.
    code.op(Op::Move, R1, 0);
    code.store(Size::Word, Frame, VALUE, R1);
    code.op(Op::Move, R1, R6);
    code.load(Size::Word, R2, R9, value::INTERFACE);
    code.op(Op::Move, R3, Frame);
    code.op(Op::Add, R3, i32::from(VALUE));
    code.op(Op::Move, R4, 0);
    code.op(Op::Move, R5, CHECK_SEGMENTS);
    code.call(CHECK_MTU);
    code.jump(If::NotEqual, R0, 0, learn);

    decrement_hop_limit::<A>(code);
    for (size, at) in [(Size::Double, 0), (Size::Word, 8), (Size::Half, 12)] {
        code.load(size, R0, R9, value::HEADER + at);
        code.store(size, R7, at, R0);
    }
    // Not to be remembered anew on its way out.
    code.op(Op::Move, R0, 0);
    code.store(Size::Word, R6, ctx::TC_INDEX, R0);
    code.load(Size::Word, R1, R9, value::INTERFACE);
    code.op(Op::Move, R2, 0);
    code.call(REDIRECT);
    code.exit();
    code.place(other);
}

/// For packets that leave.
pub(super) fn egress(maps: Maps) -> Vec<u8> {
    use Reg::{R0, R1, R6, R9};
    let mut code = Code::default();
    let next = code.label();
    code.op(Op::Move, R6, R1);
    code.load(Size::Word, R9, R6, ctx::TC_INDEX);
    code.jump(If::Equal, R9, 0, next);
    code.first_element(R1, maps.generation);
    code.load(Size::Word, R1, R1, 0);
    code.jump(If::NotEqual, R1, R9, next);
    remember::<Ipv4Addr>(&mut code, maps.ipv4_flows, next);
    if let Some(flows) = maps.ipv6_flows {
        remember::<Ipv6Addr>(&mut code, flows, next);
    }
    code.place(next);
    code.op(Op::Move, R0, NEXT);
    code.exit();
    code.bytes()
}

/// One family's section of [`egress`], with the generation in R9. It ends at `next`, unless the packet is not for it.
fn remember<A: Address>(code: &mut Code, flows: i32, next: Label) {
    use Reg::{Frame, R0, R1, R2, R3, R4, R6, R7, R8, R9};
    let (other, short, ends) = (code.label(), code.label(), code.label());
    name_flow::<A>(code, ctx::INGRESS_IFINDEX, other);

    // The name that an answer has.
    for (size, from, to) in [
        (Size::Word, Key::<A>::PROTOCOL, Key::<A>::PROTOCOL),
        (Size::Half, Key::<A>::PORTS, Key::<A>::PORTS + 2),
        (Size::Half, Key::<A>::PORTS + 2, Key::<A>::PORTS),
    ] {
        code.load(size, R0, Frame, NAME + from);
        code.store(size, Frame, REVERSE + to, R0);
    }
    copy_to_stack(code, REVERSE + Key::<A>::DESTINATION, (Frame, NAME + Key::<A>::SOURCE), A::BYTES);
    copy_to_stack(code, REVERSE + Key::<A>::SOURCE, (Frame, NAME + Key::<A>::DESTINATION), A::BYTES);
    code.load(Size::Word, R0, R6, ctx::IFINDEX);
    code.store(Size::Word, Frame, REVERSE + Key::<A>::INTERFACE, R0);
    code.jump(If::Intersects, R8, FIN_SYN_RST, ends);
    code.store(Size::Word, Frame, VALUE + value::GENERATION, R9);
    code.store(Size::Word, Frame, VALUE + value::INTERFACE, R0);
    code.op(Op::Move, R0, 0);
    code.store(Size::Half, Frame, VALUE + value::HEADER + 14, R0);
    for (size, at) in [(Size::Half, 12), (Size::Word, 8), (Size::Double, 0)] {
        code.load(size, R0, R7, at);
        code.store(size, Frame, VALUE + value::HEADER + at, R0);
    }

    code.op(Op::Move, R8, 0);
    look_up(code, flows, REVERSE);
    let write = code.label();
    let unanswered = code.label();
    code.jump(If::Equal, R0, 0, unanswered);
    code.load(Size::Word, R1, R0, value::GENERATION);
    code.jump(If::Equal, R1, R9, short);
    code.place(unanswered);
    // Known already: not written again for every packet of a flow without answers.
    look_up(code, flows, NAME);
    code.jump(If::Equal, R0, 0, write);
    code.load(Size::Word, R1, R0, value::GENERATION);
    code.jump(If::Equal, R1, R9, next);
    code.always(write);
    code.place(short);
    code.call(TIME);
    code.op(Op::Move, R8, R0);
    code.op(Op::Add, R8, VALID_NANOS);
    code.place(write);
    code.store(Size::Double, Frame, VALUE + value::UNTIL, R8);
    code.map(R1, flows);
    code.op(Op::Move, R2, Frame);
    code.op(Op::Add, R2, i32::from(NAME));
    code.op(Op::Move, R3, Frame);
    code.op(Op::Add, R3, i32::from(VALUE));
    code.op(Op::Move, R4, 0);
    code.call(MAP_UPDATE);
    code.always(next);

    // conntrack is to see who acknowledges a connection's end, or it forgets one that is half closed too soon.
    code.place(ends);
    for name in [NAME, REVERSE] {
        code.map(R1, flows);
        code.op(Op::Move, R2, Frame);
        code.op(Op::Add, R2, i32::from(name));
        code.call(MAP_DELETE);
    }
    code.always(next);
    code.place(other);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// A packet that is named in one section is named in no other, so each has the stack to itself.
    fn sections<A: Address>() -> [Vec<u8>; 2] {
        let section = |write: fn(&mut Code, Label)| {
            let mut code = Code::default();
            let end = code.label();
            write(&mut code, end);
            code.place(end);
            code.bytes()
        };
        [section(|code, end| redirect::<A>(code, 3, 4, end)), section(|code, end| remember::<A>(code, 3, end))]
    }

    /// What kernels before 6.8 refuse to a netd with CAP_BPF alone, and no other kernel does.
    #[test]
    fn no_number_on_the_stack_is_written_beside_later() {
        for program in [sections::<Ipv4Addr>(), sections::<Ipv6Addr>()].concat() {
            let (mut begun, mut stores) = (BTreeSet::new(), 0);
            for instruction in program.chunks(8) {
                let store_to_frame = instruction[0] & 0xe7 == 0x63 && instruction[1] & 0x0f == Reg::Frame as u8;
                if store_to_frame {
                    let offset = i16::from_ne_bytes([instruction[2], instruction[3]]);
                    if offset % 8 == 0 {
                        begun.insert(offset);
                    } else {
                        assert!(!begun.contains(&(offset.div_euclid(8) * 8)), "{offset} is written too late");
                    }
                    stores += 1;
                }
            }
            assert!(stores >= 6, "this test reads the program");
        }
    }
}
