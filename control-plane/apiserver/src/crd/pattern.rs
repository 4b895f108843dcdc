//! Regular expressions in Go's RE2 syntax, which schemas and CEL rules are written in.

use regex::{Regex, RegexBuilder};

/// The limit for a compiled expression, and for its match cache.
const MAX_COMPILED_BYTES: usize = 1024 * 1024;

/// Compiles a pattern, or says why it is invalid.
pub(super) fn compile(pattern: &str) -> Result<Regex, String> {
    let mut builder = RegexBuilder::new(&translate(pattern));
    builder.octal(true).size_limit(MAX_COMPILED_BYTES).dfa_size_limit(MAX_COMPILED_BYTES).build().map_err(|error| {
        // The lines before the last one repeat the pattern.
        let text = error.to_string();
        let why = text.lines().last().unwrap_or_default().trim_start_matches("error: ");
        format!("must be a valid regular expression, but isn't: {why}")
    })
}

/// Rewrites what the regex crate reads differently. In RE2, `\d`, `\s` and `\w` are ASCII, classes neither nest nor have
/// operators, and a brace that starts no repetition is literal.
fn translate(pattern: &str) -> String {
    let mut out = String::with_capacity(pattern.len());
    let (mut rest, mut in_class, mut after_set) = (pattern, false, false);
    while let Some(c) = rest.chars().next() {
        let (from, follows_set) = (rest, std::mem::take(&mut after_set));
        rest = &rest[c.len_utf8()..];
        // Copies the first `length` bytes of `from`, and returns the remainder.
        let copy = |out: &mut String, length: usize| {
            out.push_str(&from[..length]);
            &from[length..]
        };
        match c {
            '\\' => match rest.chars().next() {
                Some(set @ ('d' | 'D' | 's' | 'S' | 'w' | 'W')) => {
                    let members = match set.to_ascii_lowercase() {
                        'd' => "0-9",
                        's' => r"\t\n\f\r ",
                        _ => "0-9A-Za-z_",
                    };
                    out.extend([if set.is_ascii_uppercase() { "[^" } else { "[" }, members, "]"]);
                    (rest, after_set) = (&rest[1..], true);
                }
                Some(literal @ ('<' | '>')) => {
                    out.push(literal);
                    rest = &rest[1..];
                }
                Some('p' | 'P' | 'x') if rest[1..].starts_with('{') => {
                    rest = copy(&mut out, from.find('}').map_or(from.len(), |end| end + 1));
                }
                next => rest = copy(&mut out, 1 + next.map_or(0, char::len_utf8)),
            },
            '[' if !in_class => {
                in_class = true;
                let opening = ["[^]", "[]", "[^"].into_iter().find(|opening| from.starts_with(opening));
                rest = copy(&mut out, opening.map_or(1, str::len));
            }
            '[' => match named_class(from) {
                Some(length) => rest = copy(&mut out, length),
                None => out.push_str(r"\["),
            },
            ']' if in_class => {
                in_class = false;
                out.push(c);
            }
            '&' | '~' if in_class => out.extend(['\\', c]),
            '-' if in_class && (follows_set || out.ends_with('-')) => out.push_str(r"\-"),
            '{' if !in_class && !starts_repetition(rest) => out.push_str(r"\{"),
            _ => out.push(c),
        }
    }
    out
}

/// The length of a leading `[:alpha:]`.
fn named_class(text: &str) -> Option<usize> {
    let after = text.strip_prefix("[:")?.trim_start_matches(|c: char| c.is_ascii_lowercase() || c == '^');
    Some(text.len() - after.strip_prefix(":]")?.len())
}

fn starts_repetition(after_brace: &str) -> bool {
    after_brace.starts_with(|c: char| c.is_ascii_digit())
        && after_brace.trim_start_matches(|c: char| c.is_ascii_digit() || c == ',').starts_with('}')
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::compile;

    #[test]
    fn patterns_match_as_in_go() {
        for (pattern, yes, no) in [
            (r"^\d+$", "42", "٤٢"),
            (r"^[\w-.]{1,253}$", "a-b.c", "é"),
            (r"^[^\s]+$", "a", "a b"),
            (r"^{{.*}}$", "{{x}}", "{x}"),
            (r"^[[a&&]+$", "[&a", "b"),
            (r"^[[:alpha:]]\p{Greek}$", "aβ", "ab"),
            (r"^\<[]a]\>$", "<]>", "<b>"),
            (r"^[+--]$", ",", "a"),
        ] {
            let regex = compile(pattern).unwrap();
            assert!(regex.is_match(yes) && !regex.is_match(no), "{pattern}");
        }
        assert!(compile("(").unwrap_err().ends_with("unclosed group"));
        assert!(compile("((a{1000}){1000}){1000}").unwrap_err().contains("size limit"));
    }
}
