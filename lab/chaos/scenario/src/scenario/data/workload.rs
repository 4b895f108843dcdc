//! The fields of a data check that choose its keys, values and operations.

use std::ops::RangeInclusive;

use super::{DataCheck, DataClient, DataTable, MAX_CLIENTS, Model, preset::PresetKind, span, value};
use crate::{
    Result,
    scenario::{Consistency, Delivery, MessageOrder, source::Source},
};

const MAX_KEYS: u32 = 64;
const DEFAULT_KEYS: u32 = 16;
/// The least has room for the number and its checksum.
const VALUE_SIZES: RangeInclusive<i64> = 32..=1 << 20;
/// A set is read as a whole, and a command gets the value in a variable, which Linux limits to 128 KiB.
const SMALL_VALUE_SIZES: RangeInclusive<i64> = 32..=64 << 10;

#[derive(Clone, Copy, Debug, Default)]
pub struct Workload {
    /// How many registers, lists of a set or queues there are.
    pub keys: u32,
    /// The read-only clients on each node.
    pub readers: u32,
    /// In bytes. Without it, values are plain integers.
    pub value_size: Option<usize>,
    pub deletes: bool,
    pub compare_and_set: bool,
    pub abandon: bool,
    pub consistency: Option<Consistency>,
}

impl Source<'_> {
    /// `check` is complete except for its workload.
    pub(super) fn workload(&self, table: &DataTable, check: &DataCheck) -> Result<Workload> {
        let model = check.model;
        let is_preset = matches!(check.client, DataClient::Preset(_));
        let has_commands = matches!(check.client, DataClient::Commands(_));
        let runs_commands = has_commands || check.uses_etcdctl();
        let may_redeliver = model == Model::Queue && check.delivery != Delivery::AtMostOnce;
        let workload = Workload {
            keys: self.keys(table, check)?,
            readers: self.count_up_to("readers", &table.readers, MAX_CLIENTS)?.unwrap_or(1),
            value_size: self.value_size(table, model == Model::Set || runs_commands)?,
            deletes: value(&table.deletes).unwrap_or(table.delete.is_some()),
            compare_and_set: value(&table.compare_and_set).unwrap_or(false),
            // The queue behind a user's client may have no acknowledgements.
            abandon: value(&table.abandon).unwrap_or(is_preset && may_redeliver),
            consistency: value(&table.consistency),
        };
        for (at, applies, why) in [
            (
                span(&table.readers).or(span(&table.read_interval)),
                model == Model::Queue,
                "a queue has no read-only clients",
            ),
            (span(&table.value_size), model == Model::ListAppend, "`value_size` does not apply to list-append"),
            (
                span(&table.consistency),
                !matches!(model, Model::Set | Model::Register),
                "`consistency` applies only to a set or a register; transactions have `isolation`",
            ),
            (
                span(&table.deletes),
                workload.deletes && has_commands && table.delete.is_none(),
                "`deletes` needs a `delete` command",
            ),
            (
                span(&table.compare_and_set),
                workload.compare_and_set && runs_commands,
                "`compare_and_set` needs a `client`, or a preset that does not run etcdctl",
            ),
            (
                span(&table.compare_and_set),
                workload.compare_and_set && workload.consistency.is_some(),
                "`compare_and_set` tests linearizability; remove it or `consistency`",
            ),
            (
                span(&table.abandon),
                workload.abandon && !may_redeliver,
                "an at-most-once queue does not deliver an abandoned message again",
            ),
        ] {
            self.forbid(at.filter(|_| applies), why)?;
        }
        Ok(workload)
    }

    fn keys(&self, table: &DataTable, check: &DataCheck) -> Result<u32> {
        let chooses_keys = table.preset.is_none_or(|kind| kind == PresetKind::Redis);
        let obstacle = match check.model {
            Model::ListAppend => Some("transactions choose their own keys"),
            Model::Set if !chooses_keys => Some("this preset gives each value of a set a key of its own"),
            Model::Queue if !chooses_keys => Some("this preset uses one queue"),
            Model::Queue if check.order != MessageOrder::None => Some("`order` holds only within one queue"),
            Model::Set | Model::Register | Model::Queue => None,
        };
        let has_many_by_default = obstacle.is_none() && table.preset.is_some() && !check.uses_etcdctl();
        match (self.count_up_to("keys", &table.keys, MAX_KEYS)?, obstacle) {
            (Some(2..), Some(why)) => {
                Err(self.error(span(&table.keys).unwrap_or_default(), format!("`keys` does not apply: {why}")))
            }
            (Some(keys), _) => Ok(keys),
            (None, _) => Ok(if has_many_by_default { DEFAULT_KEYS } else { 1 }),
        }
    }

    fn value_size(&self, table: &DataTable, must_be_small: bool) -> Result<Option<usize>> {
        let (sizes, scope) =
            if must_be_small { (SMALL_VALUE_SIZES, " for a set or commands") } else { (VALUE_SIZES, "") };
        let why = format!("`value_size` must be from {} to {} bytes{scope}", sizes.start(), sizes.end());
        Ok(self.validated(&table.value_size, |size| sizes.contains(size), why)?.map(|size| size as usize))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::scenario::{data_table, parse_data_check};

    const COMMANDS: &str = "image = 'x'\nwrite = ['w']\nread = ['r']";
    const CLIENT: &str = "image = 'x'\nclient = ['c']";

    fn preset(kind: &str) -> String {
        format!("preset = '{kind}'\nservice = 'db'")
    }

    #[test]
    fn a_users_client_gets_no_new_request_unless_the_check_asks_for_it() {
        for (client, more, expected) in [
            (CLIENT.to_owned(), "model = 'register'", (1, false)),
            (CLIENT.to_owned(), "model = 'queue'", (1, false)),
            (CLIENT.to_owned(), "model = 'queue'\nkeys = 3\nabandon = true", (3, true)),
            (preset("redis"), "", (16, false)),
            (preset("redis"), "model = 'queue'", (16, true)),
            (preset("redis"), "model = 'queue'\norder = 'total'", (1, true)),
            (preset("nats"), "delivery = 'at-most-once'", (1, false)),
            (preset("postgres"), "", (1, false)),
            (preset("etcd"), "model = 'register'", (16, false)),
            (preset("etcd"), "model = 'register'\nimage = 'x'", (1, false)),
        ] {
            let workload = parse_data_check(&format!("{client}\n{more}")).unwrap().workload;
            assert_eq!((workload.keys, workload.abandon), expected, "{client} {more}");
            assert!(!workload.deletes && !workload.compare_and_set && workload.value_size.is_none());
        }
        assert!(parse_data_check(&format!("{COMMANDS}\ndelete = ['d']")).unwrap().workload.deletes);
        let table = data_table("redis://db?deletes=true&keys=4").unwrap();
        assert_eq!((table["deletes"].as_bool(), table["keys"].as_integer()), (Some(true), Some(4)));
    }

    #[test]
    fn a_field_without_effect_is_refused() {
        for (client, more, error) in [
            (preset("redis"), "keys = 65", "`keys` must be from 1 to 64"),
            (preset("postgres"), "keys = 2", "a key of its own"),
            (preset("redis"), "model = 'queue'\norder = 'total'\nkeys = 2", "only within one queue"),
            (preset("redis"), "value_size = 65537", "from 32 to 65536 bytes for a set"),
            (preset("nats"), "value_size = -1", "from 32 to 1048576 bytes"),
            (preset("nats"), "readers = 2", "no read-only clients"),
            (preset("nats"), "consistency = 'session'", "only to a set or a register"),
            (preset("nats"), "delivery = 'at-most-once'\nabandon = true", "at-most-once"),
            (preset("redis"), "compare_and_set = true", "only to a register"),
            (CLIENT.to_owned(), "model = 'register'\ncompare_and_set = true\nconsistency = 'session'", "remove it"),
            (CLIENT.to_owned(), "delete = ['d']", "set `deletes = true`"),
            (COMMANDS.to_owned(), "deletes = true", "needs a `delete` command"),
            (COMMANDS.to_owned(), "model = 'register'\ncompare_and_set = true", "needs a `client`"),
            (COMMANDS.to_owned(), "keys = 2\nenv = { KEY = 'a' }", "KEY is set by the test"),
        ] {
            let found = parse_data_check(&format!("{client}\n{more}")).unwrap_err().to_string();
            assert!(found.contains(error), "{error}: {found}");
        }
    }
}
