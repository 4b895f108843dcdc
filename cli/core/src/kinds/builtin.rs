//! The kinds compiled into this program: their schemas for client-side checks, and the list for commands that ask no
//! server.

use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::Value;
use trellis_model::{AnyObject, Resource};

use super::{Column, Info, Kind, Kinds, pointer};
use crate::object::{Row, identity};

/// How unknown fields are treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Validate {
    /// Refuse the object
    #[value(alias = "true")]
    Strict,
    /// Drop the fields with a warning
    Warn,
    /// Drop the fields silently
    #[value(alias = "false")]
    Ignore,
}

impl From<Validate> for trellis_client::FieldValidation {
    fn from(validate: Validate) -> Self {
        match validate {
            Validate::Strict => Self::Strict,
            Validate::Warn => Self::Warn,
            Validate::Ignore => Self::Ignore,
        }
    }
}

/// Every compiled-in kind, for commands that ask no server.
pub fn all() -> &'static Kinds {
    static ALL: LazyLock<Kinds> =
        LazyLock::new(|| Kinds { all: Resource::ALL.into_iter().map(describe).collect(), discovered: false });
    &ALL
}

fn describe(resource: Resource) -> Kind {
    let info = resource.info();
    let owned = |words: &[&str]| &*words.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>().leak();
    let columns = info.columns.iter().map(|c| Column { name: c.name.to_owned(), wide: c.wide });
    Kind(Box::leak(Box::new(Info {
        group: resource.group(),
        version: resource.version(),
        name: resource.name(),
        plural: resource.plural(),
        singular: "",
        replicas_path: &[],
        namespaced: resource.namespaced(),
        served: true,
        short_names: owned(info.short_names),
        categories: owned(info.categories),
        subresources: owned(&info.subresources.iter().map(|s| s.name()).collect::<Vec<_>>()),
        pod_spec: pointer(info.pod_spec_path),
        selector: pointer(info.selector_path),
        columns: columns.collect::<Vec<_>>().leak(),
    })))
}

/// The registry's entry, if this program has the kind's schema.
pub fn resource(kind: Kind) -> Option<Resource> {
    Resource::from_api_version_kind(&kind.api_version(), kind.name()).ok()
}

/// Whether this program has the kind's schema.
pub fn knows(kind: Kind) -> bool {
    resource(kind).is_some()
}

/// Computes the cells that a server without discovery does not send.
pub fn row(kind: Kind, object: Value) -> Row {
    let typed = resource(kind).and_then(|r| AnyObject::decode(r, object.to_string().as_bytes()).ok());
    let cells = typed.map_or_else(|| vec![identity(&object).1.to_owned()], |typed| typed.row(Timestamp::now()));
    Row { object, cells }
}

/// Refuses fields of the wrong type and, in strict mode, unknown fields. The message for an unknown field also lists
/// the object's other problems.
pub fn check(kind: Kind, object: &Value, validate: Validate) -> Result<(), String> {
    let Some(resource) = resource(kind).filter(|_| validate != Validate::Ignore) else { return Ok(()) };
    let (mut typed, unknown) = AnyObject::from_value(resource, object).map_err(|first| {
        let list: String =
            AnyObject::type_errors(resource, object).iter().map(|(f, m)| format!("\n* {f}: {m}")).collect();
        if list.is_empty() { first.to_string() } else { format!("{kind} {:?} is invalid:{list}", identity(object).1) }
    })?;
    if validate != Validate::Strict || unknown.is_empty() {
        return Ok(());
    }
    let unknown: Vec<String> = unknown.iter().map(|f| format!("unknown field {f:?}")).collect();
    typed.set_defaults();
    let others: String = typed.validate_create().iter().map(|problem| format!("\n* {problem}")).collect();
    Err(strict_error(kind, object, &unknown) + &others)
}

/// The error for `unknown field "…"` problems under `--validate=strict`.
pub(crate) fn strict_error(kind: Kind, object: &Value, problems: &[String]) -> String {
    let (name, problems) = (identity(object).1, problems.join(", "));
    format!("{kind} {name:?}: strict decoding error: {problems} (use --validate=warn to send it anyway)")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    #[test]
    fn an_unknown_field_does_not_hide_other_problems() {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "default"},
            "spec": {"frobnicate": 1, "restartPolicy": "Sometimes", "containers": [{"name": "a", "imagee": "x"}]}});
        let error = check(Kind::POD, &pod, Validate::Strict).unwrap_err();
        for want in [
            "unknown field \"spec.frobnicate\"",
            "unknown field \"spec.containers[0].imagee\"",
            "\n* spec.containers[0].image: Required value",
            "\n* spec.restartPolicy: Unsupported value: \"Sometimes\"",
        ] {
            assert!(error.contains(want), "{want} is missing in {error}");
        }
        assert!(check(Kind::POD, &pod, Validate::Warn).is_ok());
        let mistyped =
            json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": {"containers": {}}});
        let error = check(Kind::POD, &mistyped, Validate::Warn).unwrap_err();
        assert!(error.starts_with("Pod \"p\" is invalid:\n* spec.containers: "), "{error}");
        assert!(check(Kind::POD, &mistyped, Validate::Ignore).is_ok(), "it can still be deleted by name");
    }

    #[test]
    fn the_category_all_has_services() {
        assert!(all().expand("all").unwrap().contains(&Kind::SERVICE));
    }
}
