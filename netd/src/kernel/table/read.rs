//! Reads a table back from the kernel. The attribute numbers are explained where they are written.

use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use nix::errno::Errno;

use super::batch::{ELEMENT_INTERVAL_END, Message, POLICY_ACCEPT, message};
use super::{Counter, Element, Hook, Name, SetFlags, Snapshot, Table, Value, Verdict, userdata};
use crate::kernel::KernelError;
use crate::kernel::attributes::{Reader, Writer};
use crate::kernel::family::Address;
use crate::kernel::socket::Reply;

/// The size of `nfgenmsg`.
const HEADER_BYTES: usize = 4;

impl<A: Address> Table<A> {
    /// Whether the table is in the kernel.
    pub fn exists(&mut self) -> Result<bool, KernelError> {
        Ok(self.flags()?.is_some())
    }

    /// Whether the table was loaded from the output of `nft list`. Such a copy can be months old, so unlike a table
    /// that an earlier netd left behind, it is no evidence of the cluster's state.
    pub(crate) fn is_restored(&mut self) -> Result<bool, KernelError> {
        let rules = self.dump(Message::GetRule, |_| {})?;
        Ok(self.are_from_nft(&rules))
    }

    fn are_from_nft(&self, rules: &[Reply]) -> bool {
        let mut rules = self.own(rules).peekable();
        rules.peek().is_some() && rules.all(|rule| userdata::is_from_nft(rule.get(7).unwrap_or_default()))
    }

    /// The generation of the namespace's whole ruleset, which every transaction advances.
    pub fn generation(&mut self) -> Result<u32, KernelError> {
        let verb = "get the generation of";
        let mut request = message(self.id, Message::GetGeneration, NLM_F_ACK, |_| {});
        let replies = self.socket.request(&mut request, false).map_err(|error| self.refused(verb, error))?;
        let generation = replies.iter().filter_map(attributes).find_map(|reply| reply.number(1));
        generation.ok_or_else(|| KernelError::Decode { verb, what: "no generation ID".into() })
    }

    /// Reads everything except the elements of dynamic sets; `None` if there is no table.
    pub fn read(&mut self) -> Result<Option<Snapshot>, KernelError> {
        let Some(flags) = self.flags()? else { return Ok(None) };
        let mut snapshot = Snapshot { well_formed: flags == 0, ..Snapshot::default() };
        let chains = self.dump(Message::GetChain, |_| {})?;
        for chain in self.own(&chains) {
            let hook = chain.nested(4).and_then(|hook| {
                Some(Hook { number: hook.number(1)?, priority: hook.number(2)? as i32, nat: chain.string(7)? == "nat" })
            });
            snapshot.well_formed &= chain.number(5).is_none_or(|policy| policy == POLICY_ACCEPT);
            snapshot.chains.insert(chain.string(3).unwrap_or_default().into(), (hook, Vec::new()));
        }
        let rules = self.dump(Message::GetRule, |_| {})?;
        snapshot.restored = self.are_from_nft(&rules);
        for rule in self.own(&rules) {
            let (_, tags) = snapshot.chains.entry(rule.string(2).unwrap_or_default().into()).or_default();
            tags.push(rule.get(7).and_then(userdata::tag).unwrap_or_default().into());
        }
        let sets = self.dump(Message::GetSet, |_| {})?;
        for set in self.own(&sets) {
            let (name, flags) = (set.string(2).unwrap_or_default(), set.number(3).unwrap_or(0));
            if flags & SetFlags::ANONYMOUS != 0 {
                continue;
            }
            snapshot.sets.insert(name.into(), SetFlags(flags));
            if flags & SetFlags::DYNAMIC == 0 {
                snapshot.elements.extend(self.elements(name.to_owned())?);
            }
        }
        Ok(Some(snapshot))
    }

    /// The elements of one set.
    pub fn elements(&mut self, set: impl Into<Name>) -> Result<Vec<Element>, KernelError> {
        let set = set.into();
        let replies = self.dump(Message::GetElements, |out| out.string(2, &set))?;
        let elements = self.own(&replies).filter_map(|reply| reply.nested(3)).flatten();
        let decode = |(_, element): (u16, &[u8])| {
            let element = Reader(element);
            Some(Element { set: set.clone(), key: element.nested(1)?.get(1)?.to_vec(), value: value(element) })
        };
        Ok(elements.filter_map(decode).collect())
    }

    /// `NFTA_SET_ELEM_*`: expiration 5, expression 7. NFTA_COUNTER_PACKETS is 2.
    pub(crate) fn counters(&mut self, set: &str) -> Result<Vec<Counter>, KernelError> {
        let replies = self.dump(Message::GetElements, |out| out.string(2, set))?;
        let elements = self.own(&replies).filter_map(|reply| reply.nested(3)).flatten();
        let decode = |(_, element): (u16, &[u8])| {
            let element = Reader(element);
            Some(Counter {
                key: element.nested(1)?.get(1)?.to_vec(),
                packets: element.nested(7)?.nested(2)?.number64(2)?,
                expires_in: Duration::from_millis(element.number64(5)?),
            })
        };
        Ok(elements.filter_map(decode).collect())
    }

    fn flags(&mut self) -> Result<Option<u32>, KernelError> {
        match self.socket.request(&mut message(self.id, Message::GetTable, NLM_F_ACK, |_| {}), false) {
            Ok(replies) => Ok(self.own(&replies).next().map(|table| table.number(2).unwrap_or(0))),
            Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Ok(None),
            Err(error) => Err(self.refused("get", error)),
        }
    }

    fn dump(&mut self, kind: Message, attributes: impl FnOnce(&mut Writer)) -> Result<Vec<Reply>, KernelError> {
        let mut request = message(self.id, kind, NLM_F_DUMP, attributes);
        self.socket.request(&mut request, true).map_err(|error| self.refused("list", error))
    }

    /// The replies about this table. The kernel does not filter every dump by table.
    fn own<'a>(&self, replies: &'a [Reply]) -> impl Iterator<Item = Reader<'a>> + use<'a, A> {
        let name = self.id.name;
        replies.iter().filter_map(attributes).filter(move |reader| reader.string(1) == Some(name))
    }
}

fn attributes(reply: &Reply) -> Option<Reader<'_>> {
    reply.payload.get(HEADER_BYTES..).map(Reader)
}

fn value(element: Reader<'_>) -> Value {
    if element.number(3).is_some_and(|flags| flags & ELEMENT_INTERVAL_END != 0) {
        return Value::IntervalEnd;
    }
    let Some(data) = element.nested(2) else { return Value::None };
    match data.get(1) {
        Some(bytes) => Value::Data(bytes.to_vec()),
        None => Verdict::decode(data).map_or(Value::None, Value::Verdict),
    }
}
