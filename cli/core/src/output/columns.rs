//! Lays out the table cells that the server sends.

use jiff::Timestamp;
use serde_json::Value;

use crate::kinds::Kind;
use crate::object::Row;

/// The cell for a value that is not set.
pub const NONE: &str = "<none>";

/// The headers of a kind's table.
pub fn headers(kind: Kind, wide: bool) -> Vec<String> {
    kind.columns().iter().filter(|c| wide || !c.wide).map(|c| c.name.to_uppercase()).collect()
}

/// The cells under those headers, each on one line: an Event's message can contain a container's output.
pub fn cells(kind: Kind, row: &Row, wide: bool) -> Vec<String> {
    let shown = kind.columns().iter().enumerate().filter(|(_, c)| wide || !c.wide);
    shown.map(|(i, _)| one_line(row.cells.get(i).cloned().unwrap_or_default())).collect()
}

/// The cell in the column with this header; empty if there is none.
pub fn cell(kind: Kind, row: &Row, header: &str) -> String {
    let at = kind.columns().iter().position(|c| c.name.eq_ignore_ascii_case(header));
    one_line(at.and_then(|i| row.cells.get(i)).cloned().unwrap_or_default())
}

/// Truncates the text at its first line break and escapes control characters.
pub fn one_line(text: String) -> String {
    if !text.contains(char::is_control) {
        return text;
    }
    match text.split_once(['\n', '\r', '\x0c']) {
        Some((first, _)) => format!("{}...", super::escaped(first)),
        None => super::escaped(&text),
    }
}

/// When an Event last occurred, for sorting.
pub fn last_seen(event: &Value) -> Option<Timestamp> {
    let fields = ["/series/lastObservedTime", "/lastTimestamp", "/eventTime", "/metadata/creationTimestamp"];
    fields.iter().find_map(|f| event.pointer(f)?.as_str()?.parse().ok())
}

/// A map of strings as `a=b,c=d`.
pub fn pairs(map: &Value) -> String {
    let pair = |(k, v): (&String, &Value)| format!("{k}={}", v.as_str().unwrap_or_default());
    let mut all: Vec<String> = map.as_object().into_iter().flatten().map(pair).collect();
    all.sort();
    if all.is_empty() { NONE.to_owned() } else { all.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::builtin;
    use serde_json::json;

    #[test]
    fn wide_columns_are_optional_and_cells_are_safe_to_print() {
        let kind = builtin::all().complete(Kind::EVENT);
        let row = builtin::row(kind, json!({"metadata": {}, "involvedObject": {}, "message": "a\x1b[2J\nb"}));
        assert_eq!(headers(kind, false), ["LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"]);
        assert_eq!(cells(kind, &row, false)[4], "a^[[2J...");
        assert_eq!(cells(kind, &row, true).len(), 10);
        assert_eq!(cell(kind, &row, "message"), "a^[[2J...");
    }
}
