#![allow(clippy::unwrap_used)]

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::budget::{Budget, Exceeded};

#[test]
fn patterns_match_as_in_go() {
    for (pattern, yes, no) in [
        (r"^\d+$", "42", "٤٢"),
        (r"^[\w-.]{1,253}$", "a-b.c", "é"),
        (r"^[^\s]+$", "a", "a b"),
        (r"^{{.*}}$", "{{x}}", "{x}"),
        (r"^a{,2}b{1,2,3}$", "a{,2}b{1,2,3}", "ab"),
        (r"^[[a&&]+$", "[&a", "b"),
        (r"^[[:alpha:]]\p{Greek}$", "aβ", "ab"),
        (r"^[[:^alpha:]]\p{^Greek}\PL$", "1b2", "1β2"),
        (r"^\<[]a]\>$", "<]>", "<b>"),
        (r"^[+--]$", ",", "a"),
        (r"^[\--0]$", "/", "a"),
        (r"^[\pL-_]$", "-", "^"),
        (r"^[\p{L}\p{N}]{1,64}$", "Größe٤", "a b"),
        (r"^\Qa.*\E+$", "a.**", "ab"),
        (r"\bé", "aé", " é"),
        (r"(?i)^k[^é]\W$", "\u{212a}e-", "kÉ-"),
        (r"(?i)\W", "-", "ks"),
        (r"^(?i:a)b$", "Ab", "AB"),
        (r"(?m)^b$", "a\nb", "ab"),
        (r"^a.b$", "a-b", "a\nb"),
        (r"^\101\x42\z", "AB", "AB\n"),
    ] {
        let compiled = Compiler::for_request().compile(pattern).unwrap();
        let matches = |text| compiled.is_match(text, &Budget::default()).unwrap();
        assert!(matches(yes) && !matches(no), "{pattern}");
    }
}

#[test]
fn what_go_refuses_is_refused_unless_it_is_stored() {
    for pattern in ["a{1001}", "(a{100}){11}", "a**", "(?x)a", r"\u00e9", r"(a)\1", r"\p{sc=Greek}"] {
        assert!(matches!(Compiler::for_request().compile(pattern), Err(Error::Syntax(_))), "{pattern}");
        Compiler::for_stored().compile(pattern).unwrap();
    }
    for pattern in ["(", "(?=a)", "[b-a]", r"\p{Nope}", "((a{1000}){1000}){1000}", "a{4000000000}"] {
        assert!(matches!(Compiler::for_stored().compile(pattern), Err(Error::Syntax(_))), "{pattern}");
    }
}

#[test]
fn unicode_classes_are_shared_and_the_total_is_limited() {
    let mut compiler = Compiler::for_request();
    for i in 0..600 {
        compiler.compile(&format!(r"^\p{{L}}{{1,20}}{i}$")).unwrap();
    }
    assert!(compiler.used_bytes() < 600 * 2048, "{}", compiler.used_bytes());
    let refusal = (0..2000).find_map(|i| compiler.compile(&format!("({i}abcdefgh){{1000}}")).err());
    assert_eq!(refusal, Some(Error::TooLarge(MAX_COMPILED_BYTES)));
}

#[test]
fn a_search_stops_at_the_step_limit() {
    let budget = Budget::default();
    budget.step(29_900_000).unwrap();
    let pattern = Compiler::for_request().compile("[ab]{1000}c").unwrap();
    assert_eq!(pattern.is_match(&"a".repeat(100_000), &budget), Err(Exceeded::Steps));
}

#[test]
fn random_patterns_find_what_the_regex_crate_finds() {
    const PARTS: [&str; 22] = [
        "a", "b", "é", "A", ".", "[ab]", "[^a]", "(", "(?i:", ")", ")", "|", "*", "+", "?", "+?", "{2}", "{0,2}",
        "{1,}", "^", "$", r"\pL",
    ];
    let mut rng = StdRng::seed_from_u64(1);
    let mut compared = 0;
    for _ in 0..1500 {
        let source: String = (0..rng.random_range(1..8)).map(|_| PARTS[rng.random_range(0..PARTS.len())]).collect();
        let Ok(pattern) = Compiler::for_request().compile(&source) else { continue };
        let reference = regex::Regex::new(&source.replace(r"\pL", "[abAé]")).unwrap();
        for _ in 0..5 {
            let letters = ['a', 'b', 'A', 'é', '\n'];
            let text: String = (0..rng.random_range(0..6)).map(|_| letters[rng.random_range(0..5)]).collect();
            let found = pattern.find(&text, 0, &Budget::default()).unwrap();
            assert_eq!(found, reference.find(&text).map(|found| found.range()), "{source} in {text:?}");
            compared += 1;
        }
    }
    assert!(compared > 1000, "{compared}");
}
