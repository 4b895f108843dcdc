//! Writes YAML as kubectl does: keys sorted, lists not indented.

use serde_json::{Map, Value};

/// Keys in alphabetical order at every depth, as kubectl prints them.
pub fn sorted(value: &Value) -> Value {
    match value {
        Value::Object(m) => {
            let mut keys: Vec<&String> = m.keys().collect();
            keys.sort();
            let pairs = keys.into_iter().map(|k| (k.clone(), sorted(&m[k])));
            Value::Object(pairs.collect::<Map<String, Value>>())
        }
        Value::Array(a) => Value::Array(a.iter().map(sorted).collect()),
        v => v.clone(),
    }
}

/// The value as YAML, ending in a newline.
pub fn write(value: &Value) -> String {
    let mut out = String::new();
    block(&sorted(value), 0, &mut out);
    out
}

fn block(value: &Value, indent: usize, out: &mut String) {
    match value {
        Value::Object(m) if !m.is_empty() => {
            for (i, (k, v)) in m.iter().enumerate() {
                if i > 0 {
                    out.push_str(&" ".repeat(indent));
                }
                out.push_str(&scalar_text(k));
                out.push(':');
                member(v, indent, out);
            }
        }
        Value::Array(a) if !a.is_empty() => {
            for (i, v) in a.iter().enumerate() {
                if i > 0 {
                    out.push_str(&" ".repeat(indent));
                }
                out.push_str("- ");
                block(v, indent + 2, out);
            }
        }
        v => {
            out.push_str(&leaf(v, indent));
            out.push('\n');
        }
    }
}

fn member(v: &Value, indent: usize, out: &mut String) {
    match v {
        Value::Object(m) if !m.is_empty() => {
            out.push('\n');
            out.push_str(&" ".repeat(indent + 2));
            block(v, indent + 2, out);
        }
        Value::Array(a) if !a.is_empty() => {
            out.push('\n');
            out.push_str(&" ".repeat(indent));
            block(v, indent, out);
        }
        v => {
            out.push(' ');
            out.push_str(&leaf(v, indent + 2));
            out.push('\n');
        }
    }
}

fn leaf(v: &Value, indent: usize) -> String {
    match v {
        Value::Object(_) => "{}".to_owned(),
        Value::Array(_) => "[]".to_owned(),
        Value::String(s) if is_literal(s) => literal(s, indent),
        Value::String(s) => scalar_text(s),
        v => v.to_string(),
    }
}

/// YAML 1.1 treats these as line breaks or does not allow them unescaped.
fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn is_literal(s: &str) -> bool {
    // Not lines(): it takes a CR for a part of the line's end, which a block would lose.
    s.contains('\n')
        && !s.starts_with([' ', '\n'])
        && s.split('\n').all(|l| !l.ends_with(' ') && !l.contains('\t') && !l.chars().any(needs_escape))
}

fn literal(s: &str, indent: usize) -> String {
    let chomp = match s.bytes().rev().take_while(|b| *b == b'\n').count() {
        0 => "-",
        1 => "",
        _ => "+",
    };
    let pad = " ".repeat(indent.max(2));
    let body = s.strip_suffix('\n').unwrap_or(s);
    let lines: Vec<String> =
        body.split('\n').map(|l| if l.is_empty() { String::new() } else { format!("{pad}{l}") }).collect();
    format!("|{chomp}\n{}", lines.join("\n"))
}

/// JSON's quotes are YAML's too, once the controls that JSON lets pass are escaped.
fn quoted(s: &str) -> String {
    let escape = |c: char| match u32::from(c) {
        n @ (0x7f..=0x9f | 0x2028 | 0x2029 | 0xfeff | 0xfffe | 0xffff) => format!("\\u{n:04x}"),
        _ => c.to_string(),
    };
    Value::String(s.to_owned()).to_string().chars().map(escape).collect()
}

/// A string, quoted when it would be read back as something else.
fn scalar_text(s: &str) -> String {
    let first_bad = |c: char| "-?:,[]{}#&*!|>'\"%@` ".contains(c);
    let lower = s.to_ascii_lowercase();
    let words = [
        "", "~", "null", "true", "false", "yes", "no", "on", "off", "y", "n", "<<", "=", ".inf", "-.inf", "+.inf",
        ".nan",
    ];
    let numeric = s.contains(|c: char| c.is_ascii_digit())
        && s.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c))
        && (s.parse::<f64>().is_ok()
            || !trellis_model::yaml::is_plain_string(s)
            || s.replace('_', "").trim_start_matches(['+', '-']).chars().all(|c| {
                c.is_ascii_hexdigit() || matches!(c, 'x' | 'o' | ':' | '.' | '-' | 'T' | 'Z' | 'i' | 'n' | 'f')
            }));
    if s.chars().any(needs_escape) {
        return quoted(s);
    }
    let dash_word = s.starts_with('-') && s.len() > 1 && !s.starts_with("- ") && !s.starts_with("---");
    if words.contains(&lower.as_str())
        || numeric
        || (s.starts_with(first_bad) && !dash_word)
        || s.ends_with([' ', ':'])
        || s.contains(": ")
        || s.contains(" #")
    {
        return if s.contains('\'') || s.contains('\\') {
            quoted(s)
        } else if numeric || words.contains(&lower.as_str()) {
            format!("\"{s}\"")
        } else {
            format!("'{s}'")
        };
    }
    s.to_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::yaml::parse;
    use serde_json::json;

    #[test]
    fn writes_as_kubectl_does() {
        let v = json!({"spec":{"list":[{"b":1,"a":"x"},"s"],"empty":{},"none":[]},"kind":"Pod",
            "data":{"f":"one\ntwo\n","yes":"yes","n":"1","t":"10:30","p":"a: b","neg":"-c"}});
        assert_eq!(
            write(&v),
            "data:\n  f: |\n    one\n    two\n  \"n\": \"1\"\n  neg: -c\n  p: 'a: b'\n  t: \"10:30\"\n  \"yes\": \"yes\"\nkind: Pod\nspec:\n  empty: {}\n  list:\n  - a: x\n    b: 1\n  - s\n  none: []\n"
        );
    }

    #[test]
    fn what_is_written_reads_back() {
        let hard = [
            "",
            " ",
            "a",
            "yes",
            "No",
            "null",
            "~",
            "1",
            "-1",
            "1e3",
            "0x1f",
            "0644",
            "1.5",
            ".5",
            "a: b",
            "a #b",
            "#a",
            "- a",
            "-a",
            "--flag",
            "[x",
            "{x",
            "'q'",
            "\"d\"",
            "it's: x",
            "tab\there",
            "a\nb",
            "a\nb\n",
            "a\nb\n\n",
            "a\r\nb\r\n",
            "a\r\nb",
            "a\nb\r",
            " lead\nb",
            "trail \nb",
            "*x",
            "&x",
            "!x",
            "%x",
            "@x",
            "`x",
            "|",
            ">",
            "?",
            "? x",
            ":",
            "a:",
            "2024-01-01",
            "2024-01-01T00:00:00Z",
            "12:30:45",
            "1_000",
            "+1",
            "=",
            "<<",
            "y",
            "é",
            ".",
            "...",
            "---",
            "---a",
            "1Gi",
            "100m",
            "\\n",
            "'a\\b: c'",
            "\u{7f}",
            "1.2.3",
            ".inf",
            "0b1",
            "0o17",
            "off",
            "0X1F",
            "1_0.5",
            "a\u{2028}b",
            "a\u{2028}b\nc",
            "\u{feff}a",
        ];
        for s in hard {
            let v = json!({"k": s, "l": [s, {"m": s}]});
            let text = write(&v);
            assert_eq!(parse(&text).unwrap(), [v], "{s:?} became\n{text}");
        }
    }
}
