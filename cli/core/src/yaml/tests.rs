//! Expected values are kubectl 1.34's, except where a comment says otherwise.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::*;

fn one(text: &str) -> Value {
    let mut all = parse(text).unwrap_or_else(|e| panic!("{text:?}: {e}"));
    assert_eq!(all.len(), 1, "{text:?}");
    all.remove(0)
}

#[test]
fn scalars_have_kubectls_types() {
    let strings =
        ["12e45678", "1:30", "2001-01-01", "yEs", "nUll", "_1", "=", "<<", "1Gi", "3.14.1", "-inf", "0x", "0+1"];
    for text in strings {
        assert_eq!(one(&format!("a: {text}")), json!({"a": text}));
    }
    for (texts, want) in [
        (&["1e3", "1E3", "1.e3", "1_000", "+1000", "1000.0", "!!int '1000'", "!!float 1000"][..], json!(1000)),
        (&["0644", "0o644", "0x1A4", "0X1a4", "0b110100100"], json!(420)),
        (&["08", "0_8"], json!(8)),
        (&["-0b11", "-0x3"], json!(-3)),
        (&[".5", "+.5"], json!(0.5)),
        (&["1.00065e+09"], json!(1_000_650_000)),
        (&["y", "Yes", "on", "!!bool yes"], json!(true)),
        (&["N", "off"], json!(false)),
        (&["~", "Null", "", "!!null ''"], Value::Null),
        (&["'1'", "!!str 1", "!foo 1", "! 1", "!!binary MQ==", "!<tag:yaml.org,2002:str> 1"], json!("1")),
    ] {
        for text in texts {
            assert_eq!(one(&format!("a: {text}")), json!({"a": want}), "{text}");
        }
    }
    assert_eq!(one("{1: a, yes: b, 1.50: c, 0x10: d}"), json!({"1": "a", "true": "b", "1.5": "c", "16": "d"}));
    assert_eq!(one("{\"a\": 3.0, \"b\": 1e19}"), json!({"a": 3, "b": 1e19}));
}

#[test]
fn lenient_syntax_is_accepted() {
    assert_eq!(one(&format!("a:\n{}- b\n", "# comment\n".repeat(5000))), json!({"a": ["b"]}));
    assert_eq!(one("args: [cat, -]"), json!({"args": ["cat", "-"]}));
    assert_eq!(one("d:\n  a: \"x\n  y\n  \"\n  b: 'x\ny'\n"), json!({"d": {"a": "x y ", "b": "x y"}}));
    assert_eq!(one("{a: http://x:80/y, \"e\":\"f\"}"), json!({"a": "http://x:80/y", "e": "f"}));
    assert_eq!(one("a: |\n  x"), json!({"a": "x\n"}));
    assert_eq!(one("a: |\r\n  x\r\n  --- y\r\n"), json!({"a": "x\n--- y\n"}));
    // kubectl reads the bare ! as a tag and loses an argument.
    assert_eq!(one("[test, !, -f, 'hi!, you', a !b, c]"), json!(["test", "!", "-f", "hi!, you", "a !b", "c"]));
}

#[test]
fn no_document_is_lost_at_a_boundary() {
    for text in [
        "a: 1\n---\nb: 2",
        "---\n# nothing\n---\na: 1\n--- # two\nb: 2\n---\n",
        "\u{feff}a: 1\r\n---\r\n\u{feff}b: 2\r\n",
        "a: 1\n\u{feff}---\nb: 2\n",
        "a: 1\n...\nb: 2\n...\n",
        "# first\ra: 1\r---\rb: 2\r",
        "%YAML 1.1\n---\na: 1\n--- {b: 2}\n",
        "\u{feff}{\"a\":1}{\"b\":2}",
        "{\"a\":1}\n---\nb: 2\n",
    ] {
        assert_eq!(parse(text), Ok(vec![json!({"a": 1}), json!({"b": 2})]), "{text:?}");
    }
    assert_eq!(parse(""), Ok(Vec::new()));
    assert!(parse("{a: 1}\n{b: 2}\n").is_err());
    assert!(parse("{\"a\": 1}\n{\"b\": ").is_err());
    assert_eq!(documents(&"---\na: 1\n".repeat(30_000)).len(), 30_000);
}

#[test]
fn a_broken_document_names_its_line_and_leaves_the_others() {
    let read = documents("a: 1\n---\nb: {\n--- # two\nc: 1\n");
    assert_eq!(read.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, false, true]);
    for (text, want) in [
        ("a: 1\n---\n\nb: c: d\n", "line 4, column 5"),
        ("a:\n\tb: 1\n", "indented with spaces"),
        ("a: 1\nb: \x1b\n", "line 2: control character U+001B"),
        ("a: &x 1\n---\nb: *x\n", "line 3, column 4: unknown anchor"),
        ("a: {{ .Values.b }}\n", "template"),
        ("a: .inf\n", "quote it"),
        ("<<: 1\n", "needs one or more mappings"),
    ] {
        let error = parse(text).unwrap_err();
        assert!(error.contains(want), "{text:?}: {error}");
    }
}

#[test]
fn the_last_duplicate_key_wins_with_a_warning() {
    for text in ["a: 1\na: 2\n", "{\"a\": 1, \"a\": 2}", "a: 1\n<<: {a: 2}\n"] {
        let document = documents(text).remove(0).unwrap();
        assert_eq!(document.value, json!({"a": 2}));
        assert!(
            matches!(&document.duplicates[..], [w] if w.to_string().contains("duplicate key \"a\"")),
            "{document:?}"
        );
    }
    let merged = documents("<<: [{a: 1, b: 1}, {b: 2, c: 2}]\nc: 3\n").remove(0).unwrap();
    assert_eq!((merged.value, merged.duplicates), (json!({"a": 1, "b": 1, "c": 3}), Vec::new()));
}

#[test]
fn aliases_and_nesting_are_limited() {
    let reused = one(&format!("- &x {{a: b}}\n{}", "- *x\n".repeat(1500)));
    assert_eq!(reused[1500], json!({"a": "b"}));
    let mut bomb = format!("a0: &a0 {}\n", "x".repeat(100_000));
    for i in 1..30 {
        bomb.push_str(&format!("a{i}: &a{i} [*a{0}, *a{0}, *a{0}]\n", i - 1));
    }
    assert!(parse(&bomb).unwrap_err().contains("aliases expand to more than 128 MiB"));
    assert!(parse(&"[".repeat(100_000)).unwrap_err().contains("more than 100 levels"));
}

#[test]
fn utf16_needs_a_byte_order_mark() {
    let units = || "\u{feff}a: é😀\r\n".encode_utf16();
    for bytes in [units().flat_map(u16::to_le_bytes).collect(), units().flat_map(u16::to_be_bytes).collect()] {
        assert_eq!(one(&decode(bytes).unwrap()), json!({"a": "é😀"}));
    }
    assert!(decode(b"a\0:\0".to_vec()).unwrap_err().contains("without a byte order mark"));
    assert!(decode(b"a: 1\nb: caf\xe9".to_vec()).unwrap_err().starts_with("line 2: invalid UTF-8"));
}

#[test]
fn arbitrary_input_never_panics() {
    let parts = [
        "!", "!!", "!<", ">", ",", "[", "]", "{", "}", ":", ": ", "- ", "? ", "|", "|2", "\"", "'", "\\", "&a", "*a",
        "%", "%41", "%TAG ", "#", "\n", "\r", " ", "\t", "a", "1", "---", "...", "<<", "é", "\u{85}", "\u{feff}",
    ];
    let mut state = 7u64;
    let mut parsed = 0;
    for _ in 0..30_000 {
        let mut next = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize
        };
        let text: String = (0..next() % 10).map(|_| parts[next() % parts.len()]).collect();
        let result = std::panic::catch_unwind(|| documents(&text)).unwrap_or_else(|_| panic!("{text:?}"));
        parsed += result.iter().filter(|d| d.is_ok()).count();
    }
    assert!(parsed > 1000, "only {parsed} inputs were valid");
}
