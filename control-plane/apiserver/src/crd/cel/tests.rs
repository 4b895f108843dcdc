#![allow(clippy::unwrap_used)]

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use super::*;

fn run(source: &str) -> Result<Cel, Error> {
    let this = json!({"n": 3, "s": "héllo", "list": [1, 2, 3], "map": {"a": 1, "b": 2}, "x-y": 1, "namespace": "ns"});
    let mut budget = Budget::default();
    let variables = [convert(&this, None, &mut budget), eval::optional(None)];
    budget.run(&parse::parse(source).map_err(Error::Failed)?, &variables)
}

const TRUE: &[&str] = &[
    "1 + 2 * 3 - 4 / 2 % 3 == 5 && -9223372036854775808 < 0 && 0x10 == 16 && 1u < 2u && .5e1 == 5.0 && -1.5 < 0",
    r#"'a\n\x41\u00e9' == "a\nAé" && r'\d' == '\\d' && '''it's''' == "it's" && size(b'\xff') == 1 // comment"#,
    "self.n > 2 ? self.s.size() == 5 : false",
    "has(self.map.a) && !has(self.map.c) && 'a' in self.map && 2 in self.list && self.map['b'] == self.list[1]",
    "self.x__dash__y == 1 && self.__namespace__ == self.namespace",
    "(self.absent == 1 || true) && !(self.absent == 1 && false)",
    "self.list.all(x, x > 0) && self.list.exists(x, x == 2) && self.list.exists_one(x, x > 2)",
    "self.list.filter(x, x > 1).map(x, x * 2) == [4, 6] && self.list.map(x, x > 2, x + 1) == [4]",
    "self.map.all(k, v, self.map[k] == v) && self.list.transformList(i, v, i + v) == [1, 3, 5]",
    "self.map.transformMap(k, v, v > 1, v * 2) == {'b': 4} && self.map.map(k, k) == ['a', 'b']",
    "self.?absent.deeper.orValue(7) == 7 && self.?n.optMap(n, n + 1).value() == 4 && !oldSelf.hasValue()",
    "[?self.?absent, ?self.list[?0]] == [1] && optional.none().or(optional.of(1)).value() == 1",
    "type(self.n) == int && type(self.s) != int && int('4') == 4 && string(4) == '4' && double(1) == 1.0",
    "self.s.matches('^h.l+o$') && matches('a', 'a|' + 'b') && 'a1b22'.findAll('[0-9]+') == ['1', '22']",
    "self.s.startsWith('h') && self.s.contains('ll') && 'a,b'.split(',').join('-').upperAscii() == 'A-B'",
    "duration('90m') > duration('1h') && timestamp('2026-01-01T00:00:00Z') + duration('24h') == timestamp('2026-01-02T00:00:00Z')",
    "quantity('1Gi').isGreaterThan(quantity('500Mi')) && isIP('10.0.0.1') && cidr('10.0.0.0/8').containsIP('10.1.2.3')",
    "url('https://example.com/a').getHost() == 'example.com' && sets.contains(self.list, [1]) && self.list.sum() == 6",
    "!format.dns1123Label().validate('a-b').hasValue() && format.date().validate('202é-01-1').hasValue()",
    "'%d of %s'.format([1, 'x']) == '1 of x' && self.list.max() == 3 && self.list.isSorted()",
];

#[test]
fn expressions_evaluate() {
    for source in TRUE {
        assert_eq!(run(source), Ok(Cel::Bool(true)), "{source}");
    }
}

#[test]
fn errors_name_their_cause() {
    for (source, why) in [
        ("1 +", "expected an expression at the end"),
        ("self.n 3", "expected an operator at offset 7"),
        ("'abc", "unterminated string at offset 0"),
        ("other > 1", "undeclared reference to 'other'"),
        ("self.s.frobnicate()", "undeclared reference to 'frobnicate'"),
        ("self.s.matches('(')", "valid regular expression"),
        ("self.absent", "no such key: absent"),
        ("self.s + 1", "no such overload"),
        ("1 / 0", "zero"),
        ("9223372036854775807 + 1", "verflow"),
        (&"(".repeat(10_000), "nested deeper"),
        (&"!".repeat(10_000), "nested deeper"),
        (&format!("1{}", "+1".repeat(10_000)), "nested deeper"),
        (&format!("self{}", ".a".repeat(10_000)), "nested deeper"),
    ] {
        assert!(
            matches!(run(source), Err(Error::Failed(text)) if text.contains(why)),
            "{source:.40}: {:?}",
            run(source)
        );
    }
    assert_eq!(run(&vec!["self.map.a + 1 == 2"; 500].join(" && ")), Ok(Cel::Bool(true)));
}

#[test]
fn chained_macros_cannot_nest_values_without_bound() {
    let nested = |macros: usize| format!("[1]{}.size() == 1", ".map(x, [[[[[[[[[[x]]]]]]]]]])".repeat(macros));
    assert_eq!(run(&nested(5)), Ok(Cel::Bool(true)));
    assert!(matches!(run(&nested(30)), Err(Error::Failed(why)) if why.contains("more than 256 lists")));
}

#[test]
fn expensive_expressions_hit_the_cost_limit() {
    for source in [
        "lists.range(1000).all(a, lists.range(1000).all(b, true)) || true".to_owned(),
        "lists.range(9000000000000).size() > 0".to_owned(),
        "lists.range(9000000000000, 1).size() > 0".to_owned(),
        format!("['aaaaaaaaaa']{}.size() > 0", ".map(s, s + s + s + s)".repeat(30)),
        format!("[1]{} == []", ".map(x, [x, x, x, x])".repeat(30)),
        format!("'aaaaaaaaaa'{} == ''", ".replace('a', 'aaaaaaaaaa')".repeat(30)),
    ] {
        assert_eq!(run(&source), Err(Error::Cost), "{source}");
    }
}

/// A panic aborts a release build.
#[test]
fn no_typo_and_no_argument_panics() {
    let mut rng = StdRng::seed_from_u64(1);
    for source in TRUE.iter().cycle().take(2_000) {
        let mut chars: Vec<char> = source.chars().collect();
        let (a, b) = (rng.random_range(0..chars.len()), rng.random_range(0..chars.len()));
        if rng.random() {
            chars.swap(a, b)
        } else {
            chars.truncate(a)
        }
        drop(run(&String::from_iter(chars)));
    }
    let values = [
        "''",
        "'é'",
        "'202é-01-1'",
        "'1e2147483647'",
        "'%.99999f'",
        "b''",
        "-1",
        "0",
        "99",
        "-9223372036854775808",
        "0.0 / 0.0",
        "[]",
        "[1.0]",
        "[1, 'a']",
        "[9223372036854775807, 1]",
        "{}",
        "null",
        "duration('2562047h')",
        "timestamp('0000-01-01T00:00:00+23:00')",
        "quantity('1Ei')",
        "format.datetime()",
        "cidr('::/0')",
    ];
    let mut panics = Vec::new();
    for function in library::all() {
        for target in values {
            let mut pick = || values[rng.random_range(0..values.len())];
            for args in [String::new(), pick().to_owned(), pick().to_owned(), format!("{}, {}", pick(), pick())] {
                let source = match function.contains('.') {
                    true => format!("{function}({target}, {args})"),
                    false => {
                        format!("({target}).{function}({args}) == {function}({target}, {args}) || {function}({target})")
                    }
                };
                if std::panic::catch_unwind(|| drop(run(&source))).is_err() {
                    panics.push(source);
                }
            }
        }
    }
    assert!(panics.is_empty(), "{panics:#?}");
}
