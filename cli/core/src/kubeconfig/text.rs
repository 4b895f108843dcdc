//! Changes only the affected lines of a YAML kubeconfig, so that comments and formatting stay.
//!
//! It understands only block style. The result is parsed again, and is used only if it means what was asked for.

use std::ops::Range;

use serde_json::{Value, json};
use trellis_model::yaml::Reader;

use super::entries::{self, CURRENT, LISTS};
use crate::yaml;

/// Turns `text`, which means `old`, into a text that means `new`.
pub(super) fn edit(text: &str, old: &Value, new: &Value) -> Option<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (list, _) in LISTS.into_iter().filter(|(list, _)| old[*list] != new[*list]) {
        edit_list(&mut lines, list, entries::all(old, list), entries::all(new, list))?;
    }
    if old[CURRENT] != new[CURRENT] {
        let at = section(&mut lines, CURRENT).start;
        replace_keeping_comment(&mut lines[at], yaml::write(&json!({CURRENT: new[CURRENT]})).trim_end());
    }
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let edited = lines.join(newline) + newline;
    let parsed = Reader::default().document(&edited).ok()?;
    (parsed.value == *new && parsed.duplicates.is_empty()).then_some(edited)
}

fn edit_list(lines: &mut Vec<String>, key: &str, old: &[Value], new: &[Value]) -> Option<()> {
    let section = section(lines, key);
    let content: Vec<usize> = section.clone().skip(1).filter(|at| has_content(&lines[*at])).collect();
    let indent = content.first().map_or(0, |at| indentation(&lines[*at]));
    let items: Vec<&[usize]> = content.chunk_by(|_, next| indentation(&lines[*next]) > indent).collect();
    if items.len() != old.len() {
        return None;
    }
    let render = |entry: &Value| -> Vec<String> {
        yaml::write(&json!([entry])).lines().map(|line| " ".repeat(indent) + line).collect()
    };
    // From the end, so that the line numbers stay valid.
    let added = new.iter().filter(|entry| old.iter().all(|other| other["name"] != entry["name"]));
    lines.splice(section.end..section.end, added.flat_map(render));
    for (entry, item) in old.iter().zip(items).rev().filter(|(entry, _)| !new.contains(entry)) {
        for at in item.iter().rev() {
            lines.remove(*at);
        }
        let updated = new.iter().find(|other| other["name"] == entry["name"]);
        lines.splice(item[0]..item[0], updated.into_iter().flat_map(render));
    }
    if new.is_empty() {
        replace_keeping_comment(&mut lines[section.start], &format!("{key}: []"));
    } else if old.is_empty() {
        replace_keeping_comment(&mut lines[section.start], &format!("{key}:"));
    }
    Some(())
}

/// The lines of a top-level key, without the comments after it. A missing key is appended.
fn section(lines: &mut Vec<String>, key: &str) -> Range<usize> {
    let heading = format!("{key}:");
    let start = lines.iter().position(|line| line.starts_with(&heading)).unwrap_or(lines.len());
    if start == lines.len() {
        lines.push(heading);
    }
    let following = lines.iter().enumerate().skip(start + 1).filter(|(_, line)| has_content(line));
    let inside = following.take_while(|(_, line)| line.starts_with([' ', '-']) && !line.starts_with("---"));
    start..inside.last().map_or(start, |(at, _)| at) + 1
}

fn replace_keeping_comment(line: &mut String, content: &str) {
    let comment = line.match_indices('#').map(|(at, _)| at).find(|at| line[..*at].ends_with([' ', '\t']));
    let end = line[..comment.unwrap_or(line.len())].trim_end().len();
    line.replace_range(..end, content);
}

fn has_content(line: &str) -> bool {
    line.trim_start().starts_with(|first| first != '#')
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}
