//! The two programs, as [`super`] describes them.

use super::asm::{Code, If, Label, Op, Reg, Size};

/// Bytes of a flow's name: interface it comes in by, source, destination, two ports, protocol.
pub(super) const KEY_BYTES: u32 = 20;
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

/// Offsets in a packet: Ethernet, IPv4 without options, ports, TCP's flags.
mod packet {
    pub(crate) const ETHERTYPE: i16 = 12;
    pub(crate) const VERSION: i16 = 14;
    pub(crate) const FRAGMENT: i16 = 20;
    pub const TTL: i16 = 22;
    pub(crate) const PROTOCOL: i16 = 23;
    pub(crate) const CHECKSUM: i16 = 24;
    pub(crate) const SOURCE: i16 = 26;
    pub(crate) const DESTINATION: i16 = 30;
    pub(crate) const PORTS: i16 = 34;
    pub(crate) const TCP_FLAGS: i16 = 47;
    pub(crate) const UDP_END: i32 = 42;
    pub(crate) const TCP_END: i32 = 54;
}

/// Offsets in a flow's name.
mod key {
    pub(crate) const INTERFACE: i16 = 0;
    pub(crate) const SOURCE: i16 = 4;
    pub(crate) const DESTINATION: i16 = 8;
    pub(crate) const PORTS: i16 = 12;
    pub(crate) const PROTOCOL: i16 = 16;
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
const NAME: i16 = -24;
const REVERSE: i16 = -48;
const VALUE: i16 = -80;

/// Helpers (linux/bpf.h).
const MAP_LOOKUP: i32 = 1;
const MAP_UPDATE: i32 = 2;
const MAP_DELETE: i32 = 3;
const REDIRECT: i32 = 23;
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
    pub flows: i32,
    pub generation: i32,
}

/// `number` as it is in a packet, read as the machine reads.
fn wire(number: u16) -> i32 {
    i32::from(number.to_be())
}

/// Jumps away unless it is plain IPv4 with TCP or UDP. Leaves the packet in R7, TCP's flags (none of UDP) in R8, and
/// its name at [`NAME`], with the interface from `interface` of the context.
fn name_flow(code: &mut Code, interface: i16, otherwise: Label) {
    use Reg::{Frame, R0, R1, R2, R6, R7, R8};
    let (udp, checked) = (code.label(), code.label());
    code.load(Size::Word, R0, R6, ctx::VLAN_PRESENT);
    code.jump(If::NotEqual, R0, 0, otherwise);
    code.load(Size::Word, R7, R6, ctx::DATA);
    code.load(Size::Word, R8, R6, ctx::DATA_END);
    code.op(Op::Move, R1, R7);
    code.op(Op::Add, R1, packet::UDP_END);
    code.jump(If::Greater, R1, R8, otherwise);
    code.load(Size::Half, R0, R7, packet::ETHERTYPE);
    code.jump(If::NotEqual, R0, wire(0x0800), otherwise);
    code.load(Size::Byte, R0, R7, packet::VERSION);
    code.jump(If::NotEqual, R0, 0x45, otherwise);
    code.load(Size::Half, R0, R7, packet::FRAGMENT);
    code.jump(If::Intersects, R0, wire(0x3fff), otherwise);
    code.load(Size::Byte, R2, R7, packet::PROTOCOL);
    code.jump(If::Equal, R2, UDP, udp);
    code.jump(If::NotEqual, R2, TCP, otherwise);
    code.op(Op::Move, R1, R7);
    code.op(Op::Add, R1, packet::TCP_END);
    code.jump(If::Greater, R1, R8, otherwise);
    // Here, where nothing depends on a guess: who has no CAP_PERFMON may not read what a processor could read too early.
    code.load(Size::Byte, R8, R7, packet::TCP_FLAGS);
    code.always(checked);
    code.place(udp);
    code.op(Op::Move, R8, 0);
    code.place(checked);
    code.store(Size::Word, Frame, NAME + key::PROTOCOL, R2);
    for (from, to) in
        [(packet::PORTS, key::PORTS), (packet::DESTINATION, key::DESTINATION), (packet::SOURCE, key::SOURCE)]
    {
        code.load(Size::Word, R0, R7, from);
        code.store(Size::Word, Frame, NAME + to, R0);
    }
    code.load(Size::Word, R0, R6, interface);
    code.store(Size::Word, Frame, NAME + key::INTERFACE, R0);
}

/// `R0 = flows[name]`, or 0.
fn look_up(code: &mut Code, maps: Maps, name: i16) {
    code.map(Reg::R1, maps.flows);
    code.op(Op::Move, Reg::R2, Reg::Frame);
    code.op(Op::Add, Reg::R2, i32::from(name));
    code.call(MAP_LOOKUP);
}

/// For packets that come in.
pub(super) fn ingress(maps: Maps) -> Vec<u8> {
    use Reg::{Frame, R0, R1, R2, R3, R4, R5, R6, R7, R8, R9};
    let mut code = Code::default();
    let (slow, learn) = (code.label(), code.label());
    code.op(Op::Move, R6, R1);
    // Not for us by its hardware address: seen, but not to be forwarded.
    code.load(Size::Word, R0, R6, ctx::PKT_TYPE);
    code.jump(If::NotEqual, R0, 0, slow);
    name_flow(&mut code, ctx::IFINDEX, slow);
    code.jump(If::Intersects, R8, FIN_SYN_RST, learn);
    code.load(Size::Byte, R0, R7, packet::TTL);
    code.jump(If::AtMost, R0, 1, slow);
    look_up(&mut code, maps, NAME);
    code.jump(If::Equal, R0, 0, learn);
    code.op(Op::Move, R9, R0);
    code.first_element(R1, maps.generation);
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

    // What ip_decrease_ttl does (RFC 1624).
    code.load(Size::Byte, R0, R7, packet::TTL);
    code.op(Op::Add, R0, -1);
    code.store(Size::Byte, R7, packet::TTL, R0);
    let carried = code.label();
    code.load(Size::Half, R0, R7, packet::CHECKSUM);
    code.op(Op::Add, R0, wire(0x0100));
    code.jump(If::AtMost, R0, 0xfffe, carried);
    code.op(Op::Add, R0, 1);
    code.place(carried);
    code.store(Size::Half, R7, packet::CHECKSUM, R0);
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

    code.place(learn);
    code.first_element(R1, maps.generation);
    code.load(Size::Word, R1, R1, 0);
    code.store(Size::Word, R6, ctx::TC_INDEX, R1);
    code.op(Op::Move, R0, NEXT);
    code.exit();
    code.place(slow);
    code.op(Op::Move, R0, 0);
    code.store(Size::Word, R6, ctx::TC_INDEX, R0);
    code.op(Op::Move, R0, NEXT);
    code.exit();
    code.bytes()
}

/// For packets that leave.
pub(super) fn egress(maps: Maps) -> Vec<u8> {
    use Reg::{Frame, R0, R1, R2, R3, R4, R6, R7, R8, R9};
    let mut code = Code::default();
    let (next, short, ends) = (code.label(), code.label(), code.label());
    code.op(Op::Move, R6, R1);
    code.load(Size::Word, R9, R6, ctx::TC_INDEX);
    code.jump(If::Equal, R9, 0, next);
    code.first_element(R1, maps.generation);
    code.load(Size::Word, R1, R1, 0);
    code.jump(If::NotEqual, R1, R9, next);
    name_flow(&mut code, ctx::INGRESS_IFINDEX, next);

    // The name that an answer has.
    for (size, from, to) in [
        (Size::Word, key::PROTOCOL, key::PROTOCOL),
        (Size::Half, key::PORTS, key::PORTS + 2),
        (Size::Half, key::PORTS + 2, key::PORTS),
        (Size::Word, key::SOURCE, key::DESTINATION),
        (Size::Word, key::DESTINATION, key::SOURCE),
    ] {
        code.load(size, R0, Frame, NAME + from);
        code.store(size, Frame, REVERSE + to, R0);
    }
    code.load(Size::Word, R0, R6, ctx::IFINDEX);
    code.store(Size::Word, Frame, REVERSE + key::INTERFACE, R0);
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
    look_up(&mut code, maps, REVERSE);
    let write = code.label();
    let unanswered = code.label();
    code.jump(If::Equal, R0, 0, unanswered);
    code.load(Size::Word, R1, R0, value::GENERATION);
    code.jump(If::Equal, R1, R9, short);
    code.place(unanswered);
    // Known already: not written again for every packet of a flow without answers.
    look_up(&mut code, maps, NAME);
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
    code.map(R1, maps.flows);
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
        code.map(R1, maps.flows);
        code.op(Op::Move, R2, Frame);
        code.op(Op::Add, R2, i32::from(name));
        code.call(MAP_DELETE);
    }
    code.place(next);
    code.op(Op::Move, R0, NEXT);
    code.exit();
    code.bytes()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// What kernels before 6.8 refuse to a netd with CAP_BPF alone, and no other kernel does.
    #[test]
    fn no_number_on_the_stack_is_written_beside_later() {
        let maps = Maps { flows: 3, generation: 4 };
        for program in [ingress(maps), egress(maps)] {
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
