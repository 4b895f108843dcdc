//! Stores the [cluster settings](trellis_model::settings) in the system keyspace, as text under `settings/NAME`.

use std::collections::BTreeSet;

use bytes::Bytes;
use trellis_model::settings::{self, Settings};
use trellis_store::{Op, Store, SysWhen};

use crate::error::ApiError;

const PREFIX: &str = "settings/";

/// The settings in this member's replica.
pub fn read(store: &Store) -> Settings {
    let entries = store.sys_list(PREFIX).into_iter();
    entries
        .filter_map(|(key, entry)| {
            Some((key.strip_prefix(PREFIX)?.to_owned(), String::from_utf8(entry.value.to_vec()).ok()?))
        })
        .collect()
}

/// The text of one setting, if it has been set.
pub(crate) fn text(store: &Store, name: &str) -> Option<String> {
    String::from_utf8(store.sys_get(&format!("{PREFIX}{name}"))?.value.to_vec()).ok()
}

/// The operation that sets a setting, and fails if it has been set before.
pub(crate) fn set_once(name: &str, text: String) -> Op {
    Op::SysPut { key: format!("{PREFIX}{name}"), when: SysWhen::Absent, value: text.into() }
}

/// The operations that set each named setting, or reset it for `None`.
///
/// # Errors
/// [`ApiError::BadRequest`] for an unknown or repeated name, or an invalid value.
pub fn update<'a>(changes: impl IntoIterator<Item = (&'a str, Option<&'a str>)>) -> Result<Vec<Op>, ApiError> {
    let (mut ops, mut seen) = (Vec::new(), BTreeSet::new());
    for (name, value) in changes {
        let setting = settings::find(name).map_err(ApiError::BadRequest)?;
        if !seen.insert(name) {
            return Err(ApiError::BadRequest(format!("setting {name} is given more than once")));
        }
        let (key, when) = (format!("{PREFIX}{name}"), SysWhen::Always);
        ops.push(match value {
            Some(text) => {
                setting.validate(text).map_err(ApiError::BadRequest)?;
                Op::SysPut { key, when, value: Bytes::copy_from_slice(text.as_bytes()) }
            }
            None => Op::SysDelete { key, when },
        });
    }
    Ok(ops)
}
