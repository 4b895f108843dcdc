//! Reads a table back from the kernel. The attribute numbers are explained where they are written.

use std::collections::BTreeSet;

use nix::errno::Errno;

use super::attributes::{Reader, Writer};
use super::{
    Contents, Element, HEADER, Hook, Message, NLM_F_ACK, POLICY_ACCEPT, Snapshot, Table, Value, Verdict, message,
};
use crate::kernel::KernelError;
use crate::kernel::socket::Reply;

const NLM_F_DUMP: u16 = 0x300;

impl Table {
    /// Whether the table is in the kernel.
    pub fn exists(&mut self) -> Result<bool, KernelError> {
        Ok(self.flags()?.is_some())
    }

    /// Reads everything except dynamic sets; `None` if there is no table.
    pub fn read(&mut self) -> Result<Option<Snapshot>, KernelError> {
        let Some(flags) = self.flags()? else { return Ok(None) };
        let sets = self.dump(Message::GetSet, |_| {})?;
        let names: BTreeSet<&str> = self.own(&sets).filter_map(|set| set.string(2)).collect();
        let expected: BTreeSet<&str> = self.sets.iter().map(|set| set.name).collect();
        let mut snapshot = Snapshot { well_formed: flags == 0 && names == expected, ..Snapshot::default() };
        if !snapshot.well_formed {
            return Ok(Some(snapshot));
        }
        let chains = self.dump(Message::GetChain, |_| {})?;
        for chain in self.own(&chains) {
            let hook = chain.nested(4).and_then(|hook| {
                Some(Hook { number: hook.number(1)?, priority: hook.number(2)? as i32, nat: chain.string(7)? == "nat" })
            });
            snapshot.well_formed &= chain.number(5).is_none_or(|policy| policy == POLICY_ACCEPT);
            snapshot.chains.insert(chain.string(3).unwrap_or_default().into(), (hook, Vec::new()));
        }
        let rules = self.dump(Message::GetRule, |_| {})?;
        for rule in self.own(&rules) {
            let comment = rule.get(7).and_then(|data| data.get(2..)?.strip_suffix(&[0])).unwrap_or_default();
            let (_, tags) = snapshot.chains.entry(rule.string(2).unwrap_or_default().into()).or_default();
            tags.push(String::from_utf8_lossy(comment).into_owned());
        }
        let sets = self.sets;
        for set in sets.iter().filter(|set| !matches!(set.contents, Contents::Dynamic(..))) {
            snapshot.elements.extend(self.elements(set.name)?);
        }
        Ok(Some(snapshot))
    }

    /// The elements of one set.
    pub fn elements(&mut self, set: &'static str) -> Result<Vec<Element>, KernelError> {
        let replies = self.dump(Message::GetElements, |out| out.string(2, set))?;
        let elements = self.own(&replies).filter_map(|reply| reply.nested(3)).flatten();
        let decode = |(_, element): (u16, &[u8])| {
            let element = Reader(element);
            let data = element.nested(2);
            let value = data.and_then(|data| data.get(1)).map(|bytes| Value::Data(bytes.to_vec()));
            let value = value.or_else(|| Verdict::decode(data?).map(Value::Verdict)).unwrap_or(Value::None);
            Some(Element { set, key: element.nested(1)?.get(1)?.to_vec(), value })
        };
        Ok(elements.filter_map(decode).collect())
    }

    fn flags(&mut self) -> Result<Option<u32>, KernelError> {
        match self.socket.request(&mut message(self.name, Message::GetTable, NLM_F_ACK, |_| {}), false) {
            Ok(replies) => Ok(self.own(&replies).next().map(|table| table.number(2).unwrap_or(0))),
            Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => Ok(None),
            Err(error) => Err(self.refused("get", error)),
        }
    }

    fn dump(&mut self, kind: Message, attributes: impl FnOnce(&mut Writer)) -> Result<Vec<Reply>, KernelError> {
        let mut request = message(self.name, kind, NLM_F_DUMP, attributes);
        self.socket.request(&mut request, true).map_err(|error| self.refused("list", error))
    }

    /// The replies about this table. The kernel does not filter every dump by table.
    fn own<'a>(&self, replies: &'a [Reply]) -> impl Iterator<Item = Reader<'a>> + use<'a> {
        let name = self.name;
        let readers = replies.iter().filter_map(|reply| reply.payload.get(HEADER.len()..)).map(Reader);
        readers.filter(move |reader| reader.string(1) == Some(name))
    }
}
