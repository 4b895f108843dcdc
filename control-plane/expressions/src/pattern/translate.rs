//! Rewrites what `regex-syntax` reads differently from Go.
//!
//! In Go, classes neither nest nor have operators, a brace that starts no repetition is literal, and `\Q` quotes.

pub(super) fn translate(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let mut rest = pattern;
    while let Some(c) = rest.chars().next() {
        if let Some(after) = rest.strip_prefix(r"\Q") {
            let (quoted, after) = after.split_once(r"\E").unwrap_or((after, ""));
            regex_syntax::escape_into(quoted, &mut out);
            rest = after;
            continue;
        }
        let after = &rest[c.len_utf8()..];
        rest = match c {
            '\\' => escape(rest, &mut out),
            '[' => class(after, &mut out),
            '{' if !starts_repetition(after) => {
                out.push_str(r"\{");
                after
            }
            _ => {
                out.push(c);
                after
            }
        };
    }
    out
}

/// Copies the escape sequence at the start of the text, and returns the remainder.
fn escape<'t>(text: &'t str, out: &mut String) -> &'t str {
    let mut chars = text[1..].chars();
    let length = match (chars.next(), chars.next()) {
        (Some(literal @ ('<' | '>')), _) => {
            out.push(literal);
            return &text[2..];
        }
        (Some('p' | 'P' | 'x'), Some('{')) => text.find('}').map_or(text.len(), |end| end + 1),
        (Some('p' | 'P'), Some(name)) => 2 + name.len_utf8(),
        (next, _) => 1 + next.map_or(0, char::len_utf8),
    };
    let (sequence, rest) = text.split_at(length);
    match (sequence.strip_prefix(r"\p{^"), sequence.strip_prefix(r"\P{^")) {
        (Some(name), _) => out.extend([r"\P{", name]),
        (_, Some(name)) => out.extend([r"\p{", name]),
        _ => out.push_str(sequence),
    }
    rest
}

/// Copies a class from after its opening bracket, and returns the remainder.
fn class<'t>(text: &'t str, out: &mut String) -> &'t str {
    let members = text.strip_prefix('^').unwrap_or(text);
    out.push_str(if members.len() == text.len() { "[" } else { "[^" });
    let mut rest = members;
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix(']').filter(|_| rest.len() != members.len()) {
            out.push(']');
            return after;
        }
        if let Some(length) = named_class(rest) {
            out.push_str(&rest[..length]);
            rest = &rest[length..];
            continue;
        }
        let starts_range = !is_class_escape(rest);
        rest = member(rest, out);
        let end = rest.strip_prefix('-').filter(|end| !end.starts_with(']') && !is_class_escape(end));
        if let Some(end) = end.filter(|_| starts_range) {
            out.push('-');
            rest = member(end, out);
        }
    }
    rest
}

fn member<'t>(text: &'t str, out: &mut String) -> &'t str {
    match text.chars().next() {
        None => text,
        Some('\\') => escape(text, out),
        Some(c) => {
            let (literal, rest) = text.split_at(c.len_utf8());
            regex_syntax::escape_into(literal, out);
            rest
        }
    }
}

fn is_class_escape(text: &str) -> bool {
    text.strip_prefix('\\').is_some_and(|rest| rest.starts_with(['d', 'D', 's', 'S', 'w', 'W', 'p', 'P']))
}

/// The length of a leading `[:alpha:]`.
fn named_class(text: &str) -> Option<usize> {
    let after = text.strip_prefix("[:")?.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '^');
    Some(text.len() - after.strip_prefix(":]")?.len())
}

fn starts_repetition(after_brace: &str) -> bool {
    let is_digit = |c: char| c.is_ascii_digit();
    let after_minimum = after_brace.trim_start_matches(is_digit);
    let after_maximum = after_minimum.strip_prefix(',').map_or(after_minimum, |rest| rest.trim_start_matches(is_digit));
    after_brace.starts_with(is_digit) && after_maximum.starts_with('}')
}
