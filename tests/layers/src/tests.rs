//! The rules on small crates, with and without planted violations.

use std::{env, fs, process, thread};

use crate::rules::{Rule, check};

const ROOT: &str = r#"pub mod top; #[path = "other_name.rs"] mod left; mod right;
#[cfg(test)]
mod fixtures;
pub use other_crate::{self as other};
pub use top::{Item as Renamed};
pub use top::*;"#;
const LAYERS: Rule = Rule::Layers(&[&["top"], &["left", "right"]]);

/// Checks a workspace with the one crate `a/b`, whose `top` uses `left`, which uses `right`.
fn violations(pattern: &str, rule: Rule, right: &str) -> Vec<String> {
    let workspace = env::temp_dir().join(format!("trellis-layers-{}-{:?}", process::id(), thread::current().id()));
    let files = [
        ("Cargo.toml", r#"members = ["a/b"]"#),
        ("a/b/src/lib.rs", ROOT),
        ("a/b/src/top/mod.rs", "use crate::left::Left;"),
        ("a/b/src/other_name.rs", "use super::right::Right;"),
        ("a/b/src/right.rs", right),
        ("a/b/tests/test.rs", "fn main() {}"),
    ];
    for (name, text) in files {
        let file = workspace.join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }
    let found = check(&workspace, &[(pattern, rule)]);
    fs::remove_dir_all(workspace).unwrap();
    found
}

#[test]
fn an_upward_import_is_found_in_every_form() {
    let cases = [
        ("use crate::top::Item;", "right uses top::Item"),
        ("use crate::{right::{A as B, c}, top::{self},};", "right uses top"),
        ("use crate::Renamed;", "right uses top::Item"),
        ("use crate::FromGlob;", "right uses FromGlob"),
        ("fn f<'a>() { g('\"', \"http://\\\"\", super::top::h()) }", "right uses top::h"),
        ("mod inner { use super::super::top::Item; }", "right::inner uses top::Item"),
        ("#[cfg(test)] mod tests { const C: char = '{'; } use crate::top::Item;", "right uses top::Item"),
        ("#[cfg(test)] use a::b; mod inner { use crate::top::Item; }", "right::inner uses top::Item"),
    ];
    for (code, import) in cases {
        assert_eq!(violations("a/b", LAYERS, code), [format!("a/b: upward import: {import}")], "{code}");
    }
}

#[test]
fn tests_comments_strings_and_other_crates_are_not_imports() {
    let cases = [
        "#[cfg(test)] pub(crate) mod checks { use crate::top::Item; }",
        "/// [`crate::top`]",
        r##"const TEXT: &str = r#"" crate::top"#;"##,
        "use crate::other::Item;",
        "mod inner { use super::top; }",
    ];
    for code in cases {
        assert_eq!(violations("a/b", LAYERS, code), [""; 0], "{code}");
    }
}

#[test]
fn a_cycle_is_reported_with_its_imports() {
    let expected = ["a/b: in a cycle: left uses right::Right", "a/b: in a cycle: right uses left::Left"];
    assert_eq!(violations("a/b", LAYERS, "use crate::left::Left;"), expected);
    assert_eq!(violations("a/**", Rule::NoCycle, "use crate::left::Left;"), expected);
    assert_eq!(violations("a/**", Rule::NoCycle, "use crate::Renamed;").len(), 3);

    let nested = "mod x { use super::y::Y; } mod y { use crate::right::x::X; }";
    assert_eq!(violations("a/b", Rule::NoCycle, nested), [""; 0]);
    assert_eq!(violations("a/b", Rule::NoCycleIn("right"), nested).len(), 2);
}

#[test]
fn a_crate_may_reach_a_limit_but_not_pass_it() {
    assert_eq!(violations("a/**", Rule::MaxModules(3), ""), [""; 0]);
    assert_eq!(violations("a/**", Rule::MaxModules(2), ""), ["a/b: 3 top-level modules, and the limit is 2"]);
    assert_eq!(violations("a/**", Rule::MaxLines(9), ""), [""; 0]);
    assert_eq!(violations("a/**", Rule::MaxLines(8), ""), ["a/b: 9 lines, and the limit is 8"]);
}

#[test]
fn a_stale_table_fails() {
    assert_eq!(violations("a", Rule::NoCycle, ""), ["a: no such crate"]);
    assert_eq!(violations("a/b", Rule::NoCycleIn("gone"), ""), ["a/b: gone is not a module"]);
    let stale = Rule::Layers(&[&["left", "right", "gone"]]);
    assert_eq!(violations("a/b", stale, ""), ["a/b: top is in no layer", "a/b: gone is not a module"]);
}
