//! The one-line form of a `[[data]]` table, for `--data`.

use serde::Deserialize;

use super::{ServiceAddress, preset::PresetKind};
use crate::{Error, Result};

/// The `[[data]]` table for `PRESET://[USER@]SERVICE[.NAMESPACE][:PORT][/DATABASE][?FIELD=VALUE&...]`.
///
/// Errors do not quote the URL, which may contain a password.
pub fn data_table(url: &str) -> Result<toml::Table> {
    const NUMBERS: [&str; 7] = ["rate", "clients", "replicas", "write_concern", "keys", "readers", "value_size"];
    const SWITCHES: [&str; 3] = ["deletes", "compare_and_set", "abandon"];
    const FIELDS: [&str; 27] = [
        "secret",
        "model",
        "image",
        "master",
        "name",
        "interval",
        "timeout",
        "settle",
        "read_interval",
        "max_staleness",
        "rate",
        "clients",
        "isolation",
        "transaction_isolation",
        "delivery",
        "order",
        "write_concern",
        "read_concern",
        "replicas",
        "queue_type",
        "keys",
        "readers",
        "value_size",
        "deletes",
        "compare_and_set",
        "abandon",
        "consistency",
    ];
    let invalid = |why: &str| Error::Format { what: "--data".to_owned(), why: why.to_owned() };
    let form = || {
        invalid(
            "expected postgres, mysql, mongodb, redis, etcd, nats or rabbitmq, then ://SERVICE.NAMESPACE[:PORT][/DATABASE]",
        )
    };
    let (scheme, rest) = url.split_once("://").ok_or_else(form)?;
    PresetKind::deserialize(toml::Value::from(scheme)).map_err(|_| form())?;
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (user, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    if user.contains(':') {
        return Err(invalid("a password in the URL would reach the report; put it in a Secret and add ?secret=NAME"));
    }
    let (service, database) = rest.split_once('/').unwrap_or((rest, ""));
    ServiceAddress::parse(service).ok_or_else(form)?;
    let mut fields = vec![("preset", scheme), ("service", service), ("user", user), ("database", database)];
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        match parameter.split_once('=') {
            Some((name, value)) if FIELDS.contains(&name) && !value.is_empty() => fields.push((name, value)),
            _ => return Err(invalid(&format!("a parameter is FIELD=VALUE, for one of {}", FIELDS.join(", ")))),
        }
    }
    fields.retain(|(_, value)| !value.is_empty());
    let entry = |(name, text): (&str, &str)| match (text.parse(), text.parse()) {
        (Ok(number), _) if NUMBERS.contains(&name) => (name.to_owned(), toml::Value::Integer(number)),
        (_, Ok(is_on)) if SWITCHES.contains(&name) => (name.to_owned(), toml::Value::Boolean(is_on)),
        _ => (name.to_owned(), text.into()),
    };
    Ok(fields.into_iter().map(entry).collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::scenario::data::{DataClient, Model, parse_data_check as parse};

    #[test]
    fn only_numeric_fields_become_numbers() {
        let table = data_table("mongodb://db?write_concern=1&name=1").unwrap();
        assert_eq!((table["write_concern"].as_integer(), table["name"].as_str()), (Some(1), Some("1")));
    }

    fn fields(table: &toml::Table) -> String {
        table.iter().map(|(name, value)| format!("{name} = {:?}\n", value.as_str().unwrap())).collect()
    }

    #[test]
    fn a_url_is_a_preset() {
        let table = data_table("postgresql://app@db.shop.svc:6432/orders?secret=login&model=register").unwrap();
        let check = parse(&fields(&table)).unwrap();
        let DataClient::Preset(preset) = &check.client else { panic!("{check:?}") };
        assert_eq!((preset.kind, preset.service.as_str(), preset.port), (PresetKind::Postgres, "db", Some(6432)));
        assert_eq!((preset.user.as_deref(), preset.database.as_deref()), (Some("app"), Some("orders")));
        assert_eq!((check.namespace.as_str(), check.secret.as_deref()), ("shop", Some("login")));
        assert_eq!((check.name.as_str(), check.model), ("db-register", Model::Register));
        assert_eq!(parse(&fields(&data_table("etcd://etcd/").unwrap())).unwrap().namespace, "default");
    }

    #[test]
    fn a_refused_url_is_not_quoted() {
        for url in [
            "postgres://app:hunter2@db.shop/",
            "postgres://app:a/hunter2@db",
            "postgres://app:hunter2?@db",
            "redis://db?password=hunter2",
            "oracle://hunter2",
            "hunter2",
        ] {
            let error = data_table(url).unwrap_err().to_string();
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}
