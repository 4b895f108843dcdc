//! The presets, and the fields that only some of them have.

use std::num::NonZeroU8;

use serde::{Deserialize, Serialize};
pub use trellis_lab_model::preset::{PresetKind, preset_of_image};

use super::{DataTable, Model, span, value};
use crate::{
    Result,
    scenario::{Isolation, source::Source},
};

const MAX_REPLICAS: u32 = 5;

/// The first is the default.
pub(super) fn models(kind: PresetKind) -> &'static [Model] {
    match kind {
        PresetKind::Postgres | PresetKind::Mysql => &[Model::Set, Model::Register, Model::ListAppend],
        PresetKind::Redis => &[Model::Set, Model::Register, Model::Queue],
        PresetKind::Etcd | PresetKind::Mongodb => &[Model::Set, Model::Register],
        PresetKind::Nats | PresetKind::Rabbitmq => &[Model::Queue],
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PresetOptions {
    /// The name under which Sentinel monitors the primary.
    pub master: Option<String>,
    pub transaction_isolation: SqlIsolation,
    pub write_concern: WriteConcern,
    pub read_concern: Option<ReadConcern>,
    pub replicas: Option<u32>,
    pub queue_type: QueueType,
}

/// The level that a client asks for, by the database's name for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SqlIsolation {
    ReadUncommitted,
    ReadCommitted,
    RepeatableRead,
    #[default]
    Serializable,
}

impl SqlIsolation {
    pub fn keywords(self) -> &'static str {
        match self {
            Self::ReadUncommitted => "READ UNCOMMITTED",
            Self::ReadCommitted => "READ COMMITTED",
            Self::RepeatableRead => "REPEATABLE READ",
            Self::Serializable => "SERIALIZABLE",
        }
    }

    fn for_claim(claim: Isolation) -> Self {
        match claim {
            Isolation::ReadUncommitted => Self::ReadUncommitted,
            Isolation::ReadCommitted => Self::ReadCommitted,
            Isolation::SnapshotIsolation | Isolation::StrongSessionSnapshotIsolation | Isolation::RepeatableRead => {
                Self::RepeatableRead
            }
            Isolation::Serializable | Isolation::StrongSessionSerializable | Isolation::StrictSerializable => {
                Self::Serializable
            }
        }
    }
}

/// MongoDB's `w`. With 0, nothing would be acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", expecting = "write_concern must be \"majority\" or a number from 1 to 255")]
pub enum WriteConcern {
    #[default]
    Majority,
    #[serde(untagged)]
    Members(NonZeroU8),
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReadConcern {
    Local,
    Majority,
    Linearizable,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum QueueType {
    #[default]
    Quorum,
    Classic,
}

impl Source<'_> {
    /// Refuses the fields of other presets, and all of them if the table has none.
    pub(super) fn preset_options(&self, table: &DataTable) -> Result<PresetOptions> {
        use PresetKind::{Mongodb, Mysql, Nats, Postgres, Rabbitmq, Redis};
        for (name, at, presets) in [
            ("master", span(&table.master), &[Redis][..]),
            ("transaction_isolation", span(&table.transaction_isolation), &[Postgres, Mysql]),
            ("write_concern", span(&table.write_concern), &[Mongodb]),
            ("read_concern", span(&table.read_concern), &[Mongodb]),
            ("replicas", span(&table.replicas), &[Nats, Rabbitmq]),
            ("queue_type", span(&table.queue_type), &[Rabbitmq]),
        ] {
            let why = format!("`{name}` applies only to the {} preset", alternatives(presets));
            self.forbid(at.filter(|_| table.preset.is_none_or(|kind| !presets.contains(&kind))), why)?;
        }
        let queue_type = value(&table.queue_type).unwrap_or_default();
        let why = "`replicas` does not apply to a classic queue";
        self.forbid(span(&table.replicas).filter(|_| queue_type == QueueType::Classic), why)?;
        let claim = value(&table.isolation).unwrap_or_default();
        Ok(PresetOptions {
            master: value(&table.master),
            transaction_isolation: value(&table.transaction_isolation).unwrap_or(SqlIsolation::for_claim(claim)),
            write_concern: value(&table.write_concern).unwrap_or_default(),
            read_concern: value(&table.read_concern),
            replicas: self.count_up_to("replicas", &table.replicas, MAX_REPLICAS)?,
            queue_type,
        })
    }
}

pub(super) fn alternatives(names: &[impl ToString]) -> String {
    names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ")
}
