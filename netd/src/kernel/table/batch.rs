//! Encodes the messages of a transaction from the numbers in `linux/netfilter/nf_tables.h`.

use std::collections::BTreeMap;

use netlink_packet_core::{NLM_F_APPEND, NLM_F_CREATE, NLM_F_REQUEST};

use super::{Chain, Contents, Element, Set, TableId, Type, Update, Value, tag, userdata};
use crate::kernel::attributes::Writer;
use crate::kernel::family::Address;
use crate::kernel::socket::frame;

pub(super) const POLICY_ACCEPT: u32 = 1;
pub(super) const ELEMENT_INTERVAL_END: u32 = 1;
const TABLE_OWNER: u32 = 2;
const DATA_VERDICT: u32 = 0xffff_ff00;
/// An attribute's length has 16 bits, and an element takes up to about 100 bytes. An even number keeps the two
/// bounds of an interval together.
const ELEMENTS_PER_MESSAGE: usize = 400;

/// `enum nf_tables_msg_types`
#[derive(Clone, Copy)]
pub(super) enum Message {
    NewTable = 0,
    GetTable = 1,
    DeleteTable = 2,
    NewChain = 3,
    GetChain = 4,
    DeleteChain = 5,
    NewRule = 6,
    GetRule = 7,
    DeleteRule = 8,
    NewSet = 9,
    GetSet = 10,
    DeleteSet = 11,
    NewElements = 12,
    GetElements = 13,
    DeleteElements = 14,
    GetGeneration = 16,
}

/// Builds a message. Attribute 1 is the table's name in every message type.
pub(super) fn message(table: TableId, kind: Message, flags: u16, attributes: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut writer = Writer(vec![table.family as u8, 0, 0, 0]);
    writer.string(1, table.name);
    attributes(&mut writer);
    frame((10 << 8) | kind as u16, NLM_F_REQUEST | flags, &writer.0)
}

pub(super) struct Batch {
    table: TableId,
    pub(super) messages: Vec<Vec<u8>>,
}

impl Batch {
    pub(super) fn new(table: TableId) -> Self {
        Self { table, messages: Vec::new() }
    }

    pub(super) fn push(&mut self, kind: Message, flags: u16, attributes: impl FnOnce(&mut Writer)) {
        self.messages.push(message(self.table, kind, flags, attributes));
    }

    pub(super) fn update<A: Address>(&mut self, update: &Update<A>) {
        if update.reset {
            self.delete_table();
            self.push(Message::NewTable, NLM_F_CREATE, |_| {});
        }
        update.add_sets.iter().zip(1..).for_each(|(set, id)| self.add_set::<A>(set, id));
        // Rules refer to other chains, so all chains come first.
        update.write_chains.iter().for_each(|chain| self.add_chain(chain));
        update.write_chains.iter().for_each(|chain| self.replace_rules(chain));
        self.elements(&update.remove, false);
        self.elements(&update.add, true);
        update.delete_chains.iter().for_each(|name| self.flush_chain(name));
        for name in &update.delete_chains {
            self.push(Message::DeleteChain, 0, |chain| chain.string(3, name));
        }
        for name in &update.delete_sets {
            self.push(Message::DeleteSet, 0, |set| set.string(2, name));
        }
    }

    /// `NFTA_TABLE_*`: flags 2.
    pub(super) fn add_owned_table(&mut self) {
        self.push(Message::NewTable, NLM_F_CREATE, |table| table.numbers(&[(2, TABLE_OWNER)]));
    }

    pub(super) fn delete_table(&mut self) {
        // Created first, so that the deletion cannot fail.
        self.push(Message::NewTable, NLM_F_CREATE, |_| {});
        self.push(Message::DeleteTable, 0, |_| {});
    }

    /// `NFTA_SET_*`: name 2, flags 3, key type and length 4 and 5, data type and length 6 and 7, description 9, ID 10,
    /// user data 13.
    fn add_set<A: Address>(&mut self, set: &Set, id: u32) {
        let describe = |types: &[Type]| {
            let parts = types.iter().map(|part| part.layout::<A>());
            parts.fold((0, 0), |(all, total), (number, length)| (all << 6 | number, total + length))
        };
        let data = match set.contents {
            Contents::Keys | Contents::Intervals | Contents::Counters(_) => None,
            Contents::Verdicts => Some((DATA_VERDICT, 0)),
            Contents::Data(types) | Contents::Dynamic(types, _) => Some(describe(types)),
        };
        self.push(Message::NewSet, NLM_F_CREATE, |out| {
            let (key_type, key_length) = describe(set.key);
            // Only the parts of a concatenation are padded.
            let key_length = if set.key == [Type::Protocol] { 1 } else { key_length };
            out.string(2, &set.name);
            out.numbers(&[(3, set.contents.flags().0), (4, key_type), (5, key_length), (10, id)]);
            if let Some((data_type, data_length)) = data {
                out.numbers(&[(6, data_type), (7, data_length)]);
            }
            if let Contents::Dynamic(_, size) | Contents::Counters(size) = set.contents {
                out.nested(9, |description| description.numbers(&[(1, size)]));
            }
            if let Contents::Data(data) | Contents::Dynamic(data, _) = set.contents
                && set.key.contains(&Type::Number)
            {
                out.bytes(13, &userdata::of_map::<A>(set.key, data));
            }
        });
    }

    /// `NFTA_CHAIN_*`: name 3, hook 4, policy 5, type 7.
    fn add_chain(&mut self, chain: &Chain<impl Address>) {
        self.push(Message::NewChain, NLM_F_CREATE, |out| {
            out.string(3, &chain.name);
            if let Some(hook) = chain.hook {
                out.nested(4, |out| out.numbers(&[(1, hook.number), (2, hook.priority as u32)]));
                out.numbers(&[(5, POLICY_ACCEPT)]);
                out.string(7, if hook.nat { "nat" } else { "filter" });
            }
        });
    }

    fn flush_chain(&mut self, name: &str) {
        self.push(Message::DeleteRule, 0, |out| out.string(2, name));
    }

    /// `NFTA_RULE_*`: chain 2, expressions 4, user data 7.
    fn replace_rules(&mut self, chain: &Chain<impl Address>) {
        self.flush_chain(&chain.name);
        for rule in &chain.rules {
            self.push(Message::NewRule, NLM_F_CREATE | NLM_F_APPEND, |out| {
                out.string(2, &chain.name);
                out.nested(4, |list| rule.iter().for_each(|expr| expr.encode(list)));
                out.bytes(7, &userdata::of_tag(&tag(rule)));
            });
        }
    }

    /// `NFTA_SET_ELEM_LIST_*`: set 2, elements 3. `NFTA_SET_ELEM_*`: key 1, data 2, flags 3.
    fn elements(&mut self, elements: &[Element], add: bool) {
        let mut by_set: BTreeMap<&str, Vec<&Element>> = BTreeMap::new();
        for element in elements {
            by_set.entry(&element.set).or_default().push(element);
        }
        let (kind, flags) = if add { (Message::NewElements, NLM_F_CREATE) } else { (Message::DeleteElements, 0) };
        let encode = |out: &mut Writer, element: &Element| {
            out.value(1, &element.key);
            match &element.value {
                Value::Verdict(verdict) if add => out.nested(2, |data| verdict.encode(data)),
                Value::Data(data) if add => out.value(2, data),
                Value::IntervalEnd => out.numbers(&[(3, ELEMENT_INTERVAL_END)]),
                _ => {}
            }
        };
        for (set, elements) in by_set {
            for chunk in elements.chunks(ELEMENTS_PER_MESSAGE) {
                self.push(kind, flags, |out| {
                    out.string(2, set);
                    out.nested(3, |list| chunk.iter().for_each(|element| list.nested(1, |out| encode(out, element))));
                });
            }
        }
    }
}
