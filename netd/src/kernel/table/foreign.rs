//! Other programs' chains: what they do with a packet, and netd's commented rules in iptables' `FORWARD`.

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST};

use super::batch::{Batch, Message, POLICY_ACCEPT};
use super::{Expr, Family, Table, Verdict, ct_state, userdata};
use crate::kernel::KernelError;
use crate::kernel::attributes::{Reader, Writer};
use crate::kernel::family::{Address, Socket};
use crate::kernel::socket::frame;

/// The most chains that one packet is followed through.
const MAX_JUMPS: u32 = 256;
const EPHEMERAL_PORT: u16 = 40_000;

/// The offsets of the protocol and of the source address in an IP header. The destination follows the source.
const fn offsets<A: Address>() -> (u32, u32) {
    if A::IS_IPV6 { (6, 8) } else { (9, 12) }
}

#[derive(Clone, Debug)]
pub(crate) struct ForeignChain {
    pub family: Family,
    pub table: String,
    pub name: String,
    /// `enum nf_inet_hooks`, for a base chain.
    pub hook: Option<u32>,
    pub drops_by_default: bool,
}

/// The first packet of a connection.
pub(crate) struct Packet<'a, A: Address> {
    pub source: A,
    pub destination: A::Socket,
    pub protocol: u8,
    pub input: &'a str,
    /// Empty if the packet is for this machine.
    pub output: &'a str,
}

/// `NFTA_RULE_*`: handle 3, expressions 4, user data 7.
pub(crate) struct ForeignRule(Vec<u8>);

impl ForeignRule {
    fn expressions(&self) -> impl Iterator<Item = (&str, Reader<'_>)> {
        let list = Reader(&self.0).nested(4).into_iter().flatten().map(|(_, bytes)| Reader(bytes));
        list.map(|item| (item.string(1).unwrap_or_default(), item.nested(2).unwrap_or(Reader(&[]))))
    }

    /// `iptables-restore` turns a comment into a match.
    pub(crate) fn comment(&self) -> Option<&str> {
        let as_match = self.expressions().find(|(name, data)| *name == "match" && data.string(1) == Some("comment"));
        let bytes = match as_match {
            Some((_, data)) => data.get(3)?,
            None => Reader(&self.0).get(7)?.get(2..)?,
        };
        std::ffi::CStr::from_bytes_until_nul(bytes).ok()?.to_str().ok()
    }

    fn compares_with(&self, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
        let mut comparisons = self.expressions().filter(|(name, _)| *name == "cmp");
        comparisons.any(|(_, data)| data.nested(3).and_then(|value| value.get(1)).is_some_and(&is_wanted))
    }

    pub(crate) fn names_docker_bridge(&self) -> bool {
        self.compares_with(|value| value.starts_with(b"docker") || value.starts_with(b"br-"))
    }

    /// Whether it drops the packets for some ports. A published port is forwarded, and would escape such a rule.
    pub(crate) fn bans_port(&self) -> bool {
        let names_port = self.expressions().any(|(name, data)| match (name, data.number(2), data.number(3)) {
            ("payload", Some(2), Some(0 | 2)) => true,
            ("match", ..) => matches!(data.string(1), Some("tcp" | "udp" | "multiport")),
            _ => false,
        });
        let drops = self.expressions().any(|(name, data)| match name {
            "immediate" => data.nested(2).and_then(Verdict::decode) == Some(Verdict::Drop),
            "target" => data.string(1) == Some("REJECT"),
            _ => name == "reject",
        });
        names_port && drops
    }

    /// Whether it matches by source address, or by an input interface other than loopback, as bans and allow-lists do.
    pub(crate) fn matches_by_origin<A: Address>(&self) -> bool {
        let names_loopback = self.compares_with(|value| value.starts_with(b"lo\0") || value == 1_u32.to_ne_bytes());
        self.expressions().any(|(name, data)| match (name, data.number(2), data.number(3)) {
            // The source address, or any part of the Ethernet header.
            ("payload", Some(1), Some(offset)) => offset == offsets::<A>().1,
            ("payload", Some(0), _) => true,
            // iif or iifname
            ("meta", Some(4 | 6), None) => !names_loopback,
            ("match", ..) => matches!(data.string(1), Some("set" | "iprange" | "mac" | "recent")),
            _ => false,
        })
    }

    /// `None` if the rule does not match, or has an expression that is not known here, such as a set. If such a rule
    /// could let the packet pass, `is_certain` is cleared.
    fn verdict(&self, packet: &Packet<'_, impl Address>, is_certain: &mut bool) -> Option<Verdict> {
        let is_harmless = |(name, data): (&str, Reader<'_>)| match name {
            "immediate" => data.nested(2).and_then(Verdict::decode) == Some(Verdict::Drop),
            _ => matches!(name, "log" | "reject" | "target" | "counter"),
        };
        let mut register = Vec::new();
        for (name, data) in self.expressions() {
            let value = |kind| data.nested(kind)?.get(1);
            match (name, data.string(1)) {
                ("counter" | "log", _) | ("match", Some("comment")) => {}
                ("reject", _) | ("target", Some("REJECT")) => return Some(Verdict::Drop),
                ("immediate", _) => return Verdict::decode(data.nested(2)?),
                ("bitwise", _) => {
                    let operands = register.iter().zip(value(4)?).zip(value(5)?);
                    register = operands.map(|((byte, mask), xor)| (byte & mask) ^ xor).collect::<Vec<u8>>();
                }
                ("cmp", _) => {
                    let order = register.get(..value(3)?.len())?.cmp(value(3)?);
                    let results =
                        [order.is_eq(), order.is_ne(), order.is_lt(), order.is_le(), order.is_gt(), order.is_ge()];
                    results.get(data.number(2)? as usize).filter(|holds| **holds)?;
                }
                ("match", _) if let Some(matches) = packet.matches_extension(data) => matches.then_some(())?,
                _ if let Some(loaded) = packet.load(name, data) => register = loaded,
                _ => {
                    *is_certain &= self.expressions().last().is_some_and(is_harmless);
                    break;
                }
            }
        }
        None
    }
}

impl<A: Address> Packet<'_, A> {
    /// Knows the iptables extensions of ufw and Docker. The offsets are those of the structs in `linux/netfilter/xt_*.h`.
    fn matches_extension(&self, data: Reader<'_>) -> Option<bool> {
        let (info, port) = (data.get(3)?, Some(self.destination.port()));
        let word = |offset: usize| Some(u16::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
        match (data.string(1)?, data.number(2)?) {
            // --ctstate or --state alone
            ("conntrack", 3) if word(146)? & !0x2000 == 1 => Some((word(150)? & 8 != 0) == (word(148)? == 0)),
            // --dst-type, of which 4 is LOCAL
            ("addrtype", 1) if self.output.is_empty() && word(0)? | word(4)? == 0 => Some(word(2)? & 4 != 0),
            // --dports; a flag marks the start of a range
            ("multiport", 1) if info.len() >= 48 && info[0] == 1 => {
                let has = |i: usize| (word(2 + 2 * i)..=word(2 + 2 * (i + usize::from(info[32 + i])))).contains(&port);
                Some((0..usize::from(info[1]).min(15)).any(has) == (info[47] == 0))
            }
            _ => None,
        }
    }

    /// The numbers are named in [`super::expr`].
    fn load(&self, expression: &str, data: Reader<'_>) -> Option<Vec<u8>> {
        let padded = |name: &str| [name.as_bytes(), &[0; 16]].concat();
        let (protocol, source) = offsets::<A>();
        let destination = self.destination.ip().bytes();
        Some(match (expression, data.number(2)?, data.number(3)) {
            ("meta", 16, None) => vec![self.protocol],
            ("payload", 1, Some(offset)) if offset == protocol => vec![self.protocol],
            ("payload", 1, Some(offset)) if offset == source => [self.source.bytes(), destination].concat(),
            ("payload", 1, Some(offset)) if offset == source + A::BYTES as u32 => destination,
            ("payload", 2, Some(0)) => [EPHEMERAL_PORT, self.destination.port()].map(u16::to_be_bytes).concat(),
            ("payload", 2, Some(2)) => self.destination.port().to_be_bytes().into(),
            ("meta", 4, None) => nix::net::if_::if_nametoindex(self.input).ok()?.to_ne_bytes().into(),
            ("meta", 5, None) => nix::net::if_::if_nametoindex(self.output).ok()?.to_ne_bytes().into(),
            ("meta", 6, None) => padded(self.input),
            ("meta", 7, None) => padded(self.output),
            ("meta", 15, None) => vec![A::FAMILY],
            ("ct", 0, None) => ct_state::NEW.to_ne_bytes().into(),
            _ => return None,
        })
    }
}

/// Reads every table, but can change only `ip filter` or `ip6 filter`.
pub(crate) struct Firewall<A: Address>(Table<A>);

impl<A: Address> Firewall<A> {
    pub(crate) fn open() -> Result<Self, KernelError> {
        Table::open_twin(Family::Ip, "filter").map(Self)
    }

    fn dump(&mut self, kind: Message, family: Family, filter: &[&str]) -> Result<Vec<Vec<u8>>, KernelError> {
        let mut request = Writer(vec![family as u8, 0, 0, 0]);
        (1..).zip(filter).for_each(|(attribute, name)| request.string(attribute, name));
        let mut request = frame((10 << 8) | kind as u16, NLM_F_REQUEST | NLM_F_DUMP, &request.0);
        let replies = self.0.socket.request(&mut request, true).map_err(|error| self.0.refused("list", error))?;
        Ok(replies.iter().filter_map(|reply| Some(reply.payload.get(4..)?.to_vec())).collect())
    }

    /// Those that can see this family's packets.
    pub(crate) fn chains(&mut self) -> Result<Vec<ForeignChain>, KernelError> {
        let mut chains = Vec::new();
        for family in [self.0.id.family, Family::Inet] {
            for reply in self.dump(Message::GetChain, family, &[])? {
                let chain = Reader(&reply);
                let [table, name] = [1, 3].map(|kind| chain.string(kind).unwrap_or_default().to_owned());
                let hook = chain.nested(4).and_then(|hook| hook.number(1));
                let drops_by_default = chain.number(5).is_some_and(|policy| policy != POLICY_ACCEPT);
                chains.push(ForeignChain { family, table, name, hook, drops_by_default });
            }
        }
        chains.retain(|chain| !chain.table.starts_with("trellis"));
        Ok(chains)
    }

    pub(crate) fn rules(&mut self, chain: &ForeignChain) -> Result<Vec<ForeignRule>, KernelError> {
        let replies = self.dump(Message::GetRule, chain.family, &[&chain.table, &chain.name])?;
        Ok(replies.into_iter().map(ForeignRule).collect())
    }

    /// Whether a rule accepts the packet, and that rule's chain. `None` leaves it to the policy of `base`.
    pub(crate) fn follow(
        &mut self,
        base: &ForeignChain,
        packet: &Packet<'_, A>,
        is_certain: &mut bool,
    ) -> Result<Option<(bool, String)>, KernelError> {
        let (mut stack, mut jumps) = (vec![(base.name.clone(), self.rules(base)?.into_iter())], 0);
        while let Some((chain, mut rules)) = stack.pop().filter(|_| jumps < MAX_JUMPS) {
            let name = match rules.find_map(|rule| rule.verdict(packet, is_certain)) {
                None | Some(Verdict::Return) => continue,
                Some(Verdict::Goto(name)) => name,
                Some(Verdict::Jump(name)) => {
                    stack.push((chain, rules));
                    name
                }
                Some(verdict) => return Ok(Some((verdict == Verdict::Accept, chain))),
            };
            jumps += 1;
            stack.push((name.clone(), self.rules(&ForeignChain { name, ..base.clone() })?.into_iter()));
        }
        Ok(None)
    }

    /// In one transaction, deletes `old` from a chain and appends `new`, each with its comment.
    pub(crate) fn replace(
        &mut self,
        chain: &str,
        old: &[&ForeignRule],
        new: &[(String, Expr<A>)],
    ) -> Result<(), KernelError> {
        let mut batch = Batch::new(self.0.id);
        for handle in old.iter().filter_map(|rule| Reader(&rule.0).get(3)) {
            batch.push(Message::DeleteRule, 0, |out| {
                out.string(2, chain);
                out.bytes(3, handle);
            });
        }
        for (comment, accepted) in new {
            batch.push(Message::NewRule, NLM_F_CREATE | NLM_F_APPEND, |out| {
                out.string(2, chain);
                out.nested(4, |list| {
                    [accepted, &Expr::Verdict(Verdict::Accept)].iter().for_each(|expr| expr.encode(list))
                });
                out.bytes(7, &userdata::of_comment(comment));
            });
        }
        self.0.transact("update", batch)
    }
}
