//! The databases and brokers that a data check has a client for.

use std::fmt;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PresetKind {
    #[serde(alias = "postgresql")]
    Postgres,
    Redis,
    Etcd,
    #[serde(alias = "mariadb")]
    Mysql,
    Mongodb,
    Nats,
    #[serde(alias = "amqp")]
    Rabbitmq,
}

impl fmt::Display for PresetKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The database that an image's name suggests.
pub fn preset_of_image(image: &str) -> Option<PresetKind> {
    const NAMES: [(PresetKind, &[&str]); 7] = [
        (PresetKind::Postgres, &["postgres", "postgis", "spilo", "patroni", "timescale", "pgvector"]),
        (PresetKind::Redis, &["redis", "valkey", "keydb"]),
        (PresetKind::Mongodb, &["mongo"]),
        (PresetKind::Mysql, &["mysql", "mariadb", "percona"]),
        (PresetKind::Nats, &["nats"]),
        (PresetKind::Rabbitmq, &["rabbitmq"]),
        (PresetKind::Etcd, &["etcd"]),
    ];
    let name = image.rsplit('/').next()?.split([':', '@']).next().filter(|name| !name.contains("exporter"))?;
    NAMES.into_iter().find(|(_, words)| words.iter().any(|word| name.contains(word))).map(|(kind, _)| kind)
}
