//! Parses `~/.aws/credentials` and `~/.aws/config`.

use std::collections::BTreeMap;

/// The properties of a section, by lower-case name. One that is indented under `s3 =` is `s3.NAME`.
pub(crate) type Section = BTreeMap<String, String>;

/// `None` if the file has no section `[name]`.
pub(crate) fn section(file: &str, name: &str) -> Option<Section> {
    let mut found: Option<Section> = None;
    let mut is_inside = false;
    let mut parent = None;
    for line in file.lines() {
        let text = line.trim();
        if let Some((header, _)) = text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = header.split_whitespace().eq(name.split_whitespace());
            parent = None;
        }
        if !is_inside || text.starts_with(['#', ';']) {
            continue;
        }
        let properties = found.get_or_insert_default();
        let Some((key, value)) = text.split_once('=') else { continue };
        let (mut key, value) = (key.trim().to_ascii_lowercase(), value.trim());
        match &parent {
            Some(outer) if line.starts_with([' ', '\t']) => key = format!("{outer}.{key}"),
            _ => parent = value.is_empty().then(|| key.clone()),
        }
        if !value.is_empty() {
            properties.insert(key, value.to_owned());
        }
    }
    found
}
