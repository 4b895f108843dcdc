//! Prints any object's fields as an indented outline.

use std::fmt::Write as _;

use serde_json::Value;

use crate::output::table;

/// Every top-level field except the type and the metadata.
pub(crate) fn body(object: &Value) -> String {
    let mut out = String::new();
    let skip = ["apiVersion", "kind", "metadata"];
    for (k, v) in object.as_object().into_iter().flatten().filter(|(k, _)| !skip.contains(&k.as_str())) {
        section(&title(k), v, 0, &mut out);
    }
    out
}

/// `hostIP` → `Host IP`
fn title(key: &str) -> String {
    let mut out = String::new();
    let chars: Vec<char> = key.chars().collect();
    for (i, c) in chars.iter().enumerate() {
        let after_lower = i > 0 && chars[i - 1].is_lowercase();
        if c.is_uppercase() && after_lower {
            out.push(' ');
        }
        if i == 0 { out.extend(c.to_uppercase()) } else { out.push(*c) }
    }
    out
}

/// Fields whose keys people choose.
const MAPS: [&str; 10] = [
    "Labels",
    "Match Labels",
    "Annotations",
    "Node Selector",
    "Data",
    "Limits",
    "Requests",
    "Allocatable",
    "Capacity",
    "Binary Data",
];

/// Appends one field, indented by `depth`.
pub(crate) fn section(name: &str, v: &Value, depth: usize, out: &mut String) {
    let pad = "  ".repeat(depth);
    match v {
        Value::Null => {}
        Value::String(s) if s.is_empty() => {}
        Value::Object(m) if m.is_empty() => {}
        Value::Array(a) if a.is_empty() => {}
        // Keys of these are data, not fields.
        Value::Object(m) if MAPS.contains(&name) => {
            let _ = writeln!(out, "{pad}{name}:");
            for (k, v) in m {
                let _ = writeln!(out, "{pad}  {k}:  {}", plain(v));
            }
        }
        Value::Object(m) => {
            let _ = writeln!(out, "{pad}{name}:");
            for (k, v) in m {
                section(&title(k), v, depth + 1, out);
            }
        }
        Value::Array(a) if a.iter().all(|i| !i.is_object()) => {
            let items: Vec<String> = a.iter().map(plain).collect();
            let _ = writeln!(out, "{pad}{name}:  {}", items.join(" "));
        }
        Value::Array(a) if a.iter().all(|i| i["type"].is_string() && i["status"].is_string()) => {
            let _ = writeln!(out, "{pad}{name}:");
            let rows: Vec<Vec<String>> = a
                .iter()
                .map(|c| {
                    let type_ = format!("{pad}  {}", plain(&c["type"]));
                    vec![type_, plain(&c["status"]), plain(&c["reason"]), plain(&c["message"])]
                })
                .collect();
            let first = format!("{pad}  Type");
            out.push_str(&table::render([first.as_str(), "Status", "Reason", "Message"], &rows));
        }
        // As hostIPs: nothing is to be told apart.
        Value::Array(a) if a.iter().all(|i| only_value(i).is_some()) => {
            let items: Vec<String> = a.iter().filter_map(only_value).map(plain).collect();
            let _ = writeln!(out, "{pad}{name}:  {}", items.join(" "));
        }
        Value::Array(a) => {
            let _ = writeln!(out, "{pad}{name}:");
            for item in a {
                match item["name"].as_str().or(item["key"].as_str()) {
                    Some(label) => section(label, &without_label(item, label), depth + 1, out),
                    None => dashed(item, depth + 1, out),
                }
            }
        }
        v => {
            let text = plain(v).replace('\n', &format!("\n{pad}  "));
            let _ = writeln!(out, "{pad}{name}:  {text}");
        }
    }
}

/// The value of an object that has one, and only one.
fn only_value(item: &Value) -> Option<&Value> {
    let fields = item.as_object().filter(|m| m.len() == 1)?;
    fields.values().next().filter(|v| !v.is_object() && !v.is_array())
}

/// An item without a name: a dash before its first field.
fn dashed(item: &Value, depth: usize, out: &mut String) {
    let mut text = String::new();
    for (k, v) in item.as_object().into_iter().flatten() {
        section(&title(k), v, depth + 1, &mut text);
    }
    let pad = "  ".repeat(depth);
    if let Some(rest) = text.strip_prefix(&format!("{pad}  ")) {
        let _ = write!(out, "{pad}- {rest}");
    }
}

/// The item without the field that it is listed by.
fn without_label(item: &Value, label: &str) -> Value {
    let mut item = item.clone();
    if let Some(m) = item.as_object_mut()
        && m.len() > 1
    {
        let by = if m.get("name").is_some_and(|n| n == label) { "name" } else { "key" };
        m.shift_remove(by);
    }
    item
}

/// A scalar without JSON quotes.
pub(crate) fn plain(v: &Value) -> String {
    match v {
        Value::String(s) => s.clone(),
        Value::Null => String::new(),
        v => v.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn lists_are_told_by_name_by_value_or_with_a_dash() {
        let told = |name: &str, v: Value| {
            let mut out = String::new();
            section(name, &v, 0, &mut out);
            out
        };
        assert_eq!(
            told("Host IPs", json!([{"ip": "172.30.0.11"}, {"ip": "fd00::11"}])),
            "Host IPs:  172.30.0.11 fd00::11\n"
        );
        assert_eq!(title("podIPs"), "Pod IPs");
        assert_eq!(
            told("Ports", json!([{"containerPort": 80, "protocol": "TCP"}, {"name": "m", "containerPort": 9}])),
            "Ports:\n  - Container Port:  80\n    Protocol:  TCP\n  m:\n    Container Port:  9\n"
        );
        assert_eq!(
            told("Tolerations", json!([{"key": "a", "operator": "Exists"}])),
            "Tolerations:\n  a:\n    Operator:  Exists\n"
        );
    }
}
