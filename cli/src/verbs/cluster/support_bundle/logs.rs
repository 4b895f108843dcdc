//! Reduces a daemon's log to times, Trellis's own phrases, and the fields that hold names and counters.

use std::net::{IpAddr, SocketAddr};

use jiff::Timestamp;
use serde_json::Value;

use super::phrases::{OMITTED, is_known, keep_known};

const LEVELS: [&str; 5] = ["ERROR", "WARN", "INFO", "DEBUG", "TRACE"];
/// The log target of the agent's Events, and that of release 0.9.
const EVENT_TARGETS: [&str; 2] = ["trellis_client::node::events", "trellis_api_client::events"];
const HARMLESS_FIELDS: &str = "bytes cidr controller health id interface kind leader leads level liveness member members \
    name namespace node nodes object objects phase pod pods port revision running step term to took uid verb waiting";

pub(super) fn filter(log: &str) -> String {
    let mut lines: Vec<String> = log.lines().map(|line| journal_line(line).unwrap_or_else(|| entry(line))).collect();
    lines.dedup();
    lines.join("\n") + "\n"
}

/// `TIME HOST PROGRAM[PID]: MESSAGE`
fn journal_line(line: &str) -> Option<String> {
    let [time, _, program, message] = line.splitn(4, ' ').collect::<Vec<_>>()[..] else { return None };
    let time: Timestamp = time.parse().ok().filter(|_| program.ends_with("]:"))?;
    let is_unit = program == "systemd[1]:" && message.strip_prefix("trellis-")?.split('.').take(1).all(is_in_source);
    Some(if is_unit { format!("{time} systemd: {message}") } else { format!("{time} {}", entry(message)) })
}

fn entry(line: &str) -> String {
    text_entry(line).or_else(|| json_entry(line)).or_else(|| panic_location(line)).unwrap_or_else(|| keep_known(line))
}

fn is_identifier(text: &str, punctuation: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// Before 0.7.0, line breaks in quoted output were not escaped, so a log can have lines from a user's program.
fn is_in_source(path: &str) -> bool {
    path.replace('-', "_").replace("::", "/").split('/').all(|name| is_known(&format!("::{name}")))
}

fn header(time: &str, level: &str, target: &str) -> Option<String> {
    let time: Timestamp = time.parse().ok().filter(|_| LEVELS.contains(&level))?;
    let is_own = EVENT_TARGETS.contains(&target) || is_in_source(target.strip_prefix("trellis_")?);
    is_own.then(|| format!("{time:.6} {level} {target}:"))
}

fn is_harmless(field: &str, value: &str) -> bool {
    let value = value.trim_matches('"');
    let is_address = value.parse::<IpAddr>().is_ok() || value.parse::<SocketAddr>().is_ok();
    let is_daemon = field == "caller" && ["agent:", "member:", "netd:"].iter().any(|role| value.starts_with(role));
    let is_listed = HARMLESS_FIELDS.split(' ').any(|listed| listed == field);
    is_address || ((is_daemon || is_listed) && is_identifier(value, "-_./:()µ"))
}

/// `TIME LEVEL TARGET: MESSAGE FIELD=VALUE...`. Values are not delimited, so nothing after free text counts as a field.
fn text_entry(line: &str) -> Option<String> {
    let (time, rest) = line.split_once(' ')?;
    let (level, rest) = rest.trim_start().split_once(' ')?;
    let (target, rest) = rest.split_once(": ")?;
    let mut parts = vec![header(time, level, target)?];
    // The agent ends the entry for an Event with these two fields.
    if EVENT_TARGETS.contains(&target)
        && let Some((message, fields)) = rest.rsplit_once(" object=")
        && let Some((object, reason)) = fields.split_once(" reason=")
        && is_harmless("object", object)
        && is_known(reason.trim_matches('"'))
    {
        return Some(format!("{} {} object={fields}", parts[0], keep_known(message)));
    }
    let mut words = rest.split(' ').peekable();
    let message = Vec::from_iter(std::iter::from_fn(|| words.next_if(|word| !word.contains('=')))).join(" ");
    if message.is_empty() || !is_known(&message) {
        return Some(format!("{} {}", parts[0], keep_known(rest)));
    }
    parts.push(message);
    while let Some(word) = words.next_if(|word| {
        word.split_once('=').is_some_and(|(field, value)| is_identifier(field, "_") && is_harmless(field, value))
    }) {
        parts.push(word.to_owned());
    }
    parts.push(keep_known(&Vec::from_iter(words).join(" ")));
    Some(parts.join(" ").trim_end().to_owned())
}

fn json_entry(line: &str) -> Option<String> {
    let entry: Value = serde_json::from_str(line).ok()?;
    let mut parts = vec![header(entry["timestamp"].as_str()?, entry["level"].as_str()?, entry["target"].as_str()?)?];
    for (field, value) in entry["fields"].as_object()? {
        let value = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let is_kept = is_harmless(field, &value) || (field == "message" && is_known(&value));
        parts.push(format!("{field}={:?}", if is_kept { value } else { keep_known(&value) }));
    }
    Some(parts.join(" "))
}

fn panic_location(line: &str) -> Option<String> {
    let (file, position) = line.strip_prefix("thread '")?.split_once(" panicked at ")?.1.split_once(".rs:")?;
    let line_number: u16 = position.split(':').next()?.parse().ok()?;
    Some(format!("panicked at {}.rs:{line_number}", if is_in_source(file) { file } else { OMITTED }))
}
