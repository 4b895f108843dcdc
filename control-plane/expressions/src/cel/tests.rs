#![allow(clippy::unwrap_used)]

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value as Json, json};
use trellis_model::rbac::Access;

use super::admission::{PolicyInput, environment};
use super::*;
use crate::budget::Budget;

/// Allows `get`, and gives what it was asked as the reason.
struct Echo;

impl Authorizer for Echo {
    fn check(&self, service_account: Option<(&str, &str)>, access: &Access<'_>) -> Decision {
        let (verb, what) = match access {
            Access::Path { verb, path } => (*verb, (*path).to_owned()),
            Access::Resource(r) => (r.verb, [r.group, r.resource, r.subresource, r.namespace, r.name].join("/")),
        };
        Decision {
            allowed: verb == "get",
            reason: format!("{} {what}", service_account.map_or("user", |(_, name)| name)),
        }
    }
}

/// The result as JSON, or the error's text.
fn run_with(mut compiler: Compiler, variables: &[(String, String)], source: &str) -> std::result::Result<Json, String> {
    let object = json!({"n": 3, "s": "héllo", "list": [1, 2, 3], "map": {"a": 1, "b": 2}, "x-y": 1, "namespace": "ns"});
    let request = json!({"resource": {"group": "apps", "resource": "deployments"}, "namespace": "ns", "name": "web"});
    let mut environment = environment(&Type::Dyn, None).with_object_literals();
    let variables: Vec<_> =
        variables.iter().map(|(name, source)| environment.define(name, source, &mut compiler)).collect();
    let program = environment.compile(source, &Type::Dyn, &mut compiler).map_err(|error| error.to_string())?;
    let input = AdmissionInput { object: &object, old_object: &Json::Null, request: &request, authorizer: &Echo };
    let budget = Budget::default();
    let activation =
        input.activation(PolicyInput { namespace: &Json::Null, params: &Json::Null, variables: &variables }, &budget);
    activation.evaluate(&program, &budget).and_then(|value| value.to_json(&budget)).map_err(|error| error.to_string())
}

fn run(source: &str) -> std::result::Result<Json, String> {
    run_with(Compiler::for_request(), &[], source)
}

/// Without the type check.
fn run_stored(source: &str) -> std::result::Result<Json, String> {
    run_with(Compiler::for_stored(), &[], source)
}

const TRUE: &[&str] = &[
    "1 + 2 * 3 - 4 / 2 % 3 == 5 && -9223372036854775808 < 0 && 0x10 == 16 && 1u < 2u && .5e1 == 5.0 && -1.5 < 0",
    r#"'a\n\x41\u00e9' == "a\nAé" && r'\d' == '\\d' && '''it's''' == "it's" && size(b'\xff') == 1 // comment"#,
    "object.n > 3 ? false : object.n > 2 ? object.s.size() == 5 : false",
    "has(object.map.a) && !has(object.map.c) && 'a' in object.map && 2 in object.list && object.map['b'] == object.list[1]",
    "object.x__dash__y == 1 && object.__namespace__ == object.namespace && oldObject == null && object.n == 3.0",
    "(object.absent == 1 || true) && !(object.absent == 1 && false) && {1: 'a'}[dyn(1u)] == 'a'",
    "object.list.all(x, x > 0) && object.list.exists(x, x == 2) && object.list.exists_one(x, x > 2)",
    "object.list.filter(x, x > 1).map(x, x * 2) == [4, 6] && object.list.map(x, x > 2, x + 1) == [4]",
    "object.map.all(k, v, object.map[k] == v) && object.list.transformList(i, v, i + v) == [1, 3, 5]",
    "object.map.transformMap(k, v, v > 1, v * 2) == {'b': 4} && object.map.map(k, k) == ['a', 'b']",
    "object.map.transformMapEntry(k, v, {v: k}) == {1: 'a', 2: 'b'} && ['bb', 'a'].sortBy(s, size(s)) == ['a', 'bb']",
    "object.?absent.deeper.orValue(7) == 7 && object.?n.optMap(n, n + 1).value() == 4 && !oldObject.?a.hasValue()",
    "[?object.?absent, ?object.list[?0]] == [1] && optional.none().or(optional.of(1)).value() == 1",
    "[optional.of(1), optional.ofNonZeroValue(0)].unwrapOpt() == [1] && [1, 2].last().value() == 2",
    "type(object.n) == int && type(object.s) != int && type(duration('1s')) == google.protobuf.Duration",
    "int('-4') == -4 && string(4) == '4' && double(1) == 1.0 && uint(1.9) == 1u && string(1e21) == '1e+21' && bool('t')",
    "object.s.matches('^h.l+o$') && matches('a', 'a|' + 'b') && 'a1b22'.findAll('[0-9]+') == ['1', '22']",
    "'abc'.findAll('b*') == ['', 'b', ''] && 'a1b2'.findAll('[0-9]', 1) == ['1'] && 'ab'.find('x') == ''",
    "object.s.startsWith('h') && object.s.contains('ll') && 'a,b'.split(',').join('-').upperAscii() == 'A-B'",
    "object.s.charAt(1) == 'é' && object.s.substring(1, 3) == 'él' && object.s.indexOf('l', 3) == 3",
    "'héllo'.lastIndexOf('l') == 3 && 'héllo'.lastIndexOf('l', 2) == 2 && 'ab'.indexOf('c') == -1",
    r#"'aaa'.replace('a', 'b', 2) == 'bba' && 'héj'.split('', 2) == ['h', 'éj'] && strings.quote('a"\n') == r'"a\"\n"'"#,
    r#"'%d %s %.1f%% %X %s'.format([1, 'x', 2.25, 255, [1, 'a', {'k': 1.5}]]) == '1 x 2.2% FF [1, "a", {"k":1.500000}]'"#,
    "duration('90m') > duration('1h') && timestamp('2026-01-01T00:00:00Z') + duration('24h') == timestamp('2026-01-02T01:00:00+01:00')",
    "duration('1.5h').getMinutes() == 90 && string(duration('1m0.5s')) == '60.5s' && int(timestamp(60)) == 60",
    "string(timestamp('2026-03-01T00:00:00.5Z')) == '2026-03-01T00:00:00.5Z' && timestamp(0).getHours('-02:30') == 21",
    "timestamp('2026-03-01T00:00:00Z').getDayOfYear() == 59 && timestamp(0).getMonth() == 0 && timestamp(0).getDate('UTC') == 1",
    "quantity('1Gi').isGreaterThan(quantity('500Mi')) && quantity('1k').sub(1).asInteger() == 999 && !isQuantity('1x')",
    "quantity('200M') == quantity('0.2G') && !quantity('1e99').isInteger() && sign(quantity('-1m')) == -1",
    "isIP('10.0.0.1') && !isIP('::ffff:1.2.3.4') && !isIP('010.0.0.1') && ip('fe80::1').isLinkLocalUnicast() && !ip.isCanonical('::A')",
    "cidr('10.0.0.0/8').containsIP('10.1.2.3') && !cidr('10.0.0.0/8').containsCIDR('10.0.0.0/7') && string(cidr('10.1.2.3/8').masked()) == '10.0.0.0/8'",
    "url('https://db.example:443').getPort() == '443' && url('https://[::1]:80/a b').getHostname() == '::1' && !isURL('a/b')",
    "url('/a b?k=1&k=%32#f').getEscapedPath() == '/a%20b' && url('/?k=1&k=%32#f').getQuery() == {'k': ['1', '2']}",
    "semver('1.2.3-rc.1').isLessThan(semver('1.2.3+b')) && semver('v01.2', true).minor() == 2 && !isSemver('v1.0.0')",
    "sets.contains(object.list, [1]) && sets.equivalent([1, 1], [1]) && !sets.intersects([1], [2]) && object.list.sum() == 6",
    "object.list.max() == 3 && object.list.isSorted() && [2, 1, 2].distinct().sort().reverse() == [2, 1] && [1, 1].lastIndexOf(1) == 1",
    "[[1], [2, 3]].flatten().slice(1, 3) == [2, 3] && lists.range(2) == [0, 1] && base64.decode(base64.encode(b'a')) == b'a'",
    "!format.dns1123LabelPrefix().validate('a-').hasValue() && format.named('date').value().validate('202é-01-1').hasValue()",
    "authorizer.path('/healthz').check('get').allowed() && !authorizer.group('').resource('pods').check('list').allowed()",
    "authorizer.requestResource.subresource('scale').check('get').reason() == 'user apps/deployments/scale/ns/web'",
    "authorizer.serviceAccount('ns', 'ci').group('').resource('pods').namespace('a').check('get').reason() == 'ci /pods//a/'",
    "jsonpatch.escapeKey('a/b~') == 'a~1b~0' && JSONPatch{op: 'add'}.op == 'add'",
];

#[test]
fn expressions_evaluate() {
    for source in TRUE {
        assert_eq!(run(source), Ok(json!(true)), "{source}");
    }
    let object = "Object{spec: Object.spec{items: [Object.spec.items{n: object.n, ?m: object.?m}]}}";
    assert_eq!(run(object), Ok(json!({"spec": {"items": [{"n": 3}]}})));
    assert_eq!(run(&vec!["object.map.a + 1 == 2"; 500].join(" && ")), Ok(json!(true)));
}

#[test]
fn errors_name_their_cause() {
    for (source, why) in [
        ("1 +", "<input>:1:4: Syntax error: expected an expression"),
        ("1 ==\n object.n 3", "<input>:2:11: Syntax error: expected an operator"),
        ("'abc", "unterminated string"),
        ("other > 1", "undeclared reference to 'other'"),
        ("params.a", "undeclared reference to 'params'"),
        ("object.s.frobnicate()", "undeclared reference to 'frobnicate'"),
        ("object.s.matches('(')", "valid regular expression"),
        ("request.typo", "undefined field 'typo'"),
        ("size(request.name) > '1'", "found no matching overload for '_>_' applied to '(int, string)'"),
        ("duration('2d')", "invalid duration argument"),
        ("object.absent", "no such key: absent"),
        ("object.s + 1", "no such overload"),
        ("1 / 0", "zero"),
        ("9223372036854775807 + 1", "overflow"),
        ("timestamp('9999-12-31T23:59:59Z') + duration('1s')", "overflow"),
        ("Object{spec: Object.status{}}", "unexpected type name \"Object.status\""),
        (&"(".repeat(10_000), "nested deeper"),
        (&format!("{}true", "!".repeat(10_000)), "nested deeper"),
        (&format!("1{}", "+1".repeat(10_000)), "nested deeper"),
        (&format!("object{}", ".a".repeat(10_000)), "nested deeper"),
        (&format!("[1]{}", ".map(x, [[[[[[[[[[x]]]]]]]]]])".repeat(30)), "a value is nested deeper"),
    ] {
        assert!(run(source).is_err_and(|text| text.contains(why)), "{source:.40}: {:?}", run(source));
    }
}

#[test]
fn variables_are_lazy_and_evaluated_once() {
    let with = |variables: &[(&str, &str)], source| {
        let variables: Vec<_> = variables.iter().map(|(name, source)| (name.to_string(), source.to_string())).collect();
        run_with(Compiler::for_request(), &variables, source)
    };
    // Three checks would exceed the cost limit.
    let variables =
        [("broken", "1 / 0"), ("may", "authorizer.path('/').check('get').allowed()"), ("not", "!variables.may")];
    assert_eq!(with(&variables, "lists.range(50).all(i, variables.may && !variables.not)"), Ok(json!(true)));
    assert_eq!(with(&variables, "variables.broken"), Err("variable \"broken\": division by zero".to_owned()));
    assert!(with(&[("a", "variables.a")], "variables.a").unwrap_err().contains("undefined field 'a'"));
}

#[test]
fn expensive_expressions_hit_a_limit() {
    let long = format!("'{}'", "a".repeat(50_000));
    for (source, limit) in [
        ("lists.range(1000).all(a, lists.range(1000).all(b, true)) || true".to_owned(), "cost"),
        ("lists.range(9000000000000).size() > 0".to_owned(), "cost"),
        ("lists.range(3).all(i, authorizer.path('/').check('get').allowed())".to_owned(), "cost"),
        (format!("['aaaaaaaaaa']{}.size() > 0", ".map(s, s + s + s + s)".repeat(30)), "cost"),
        (format!("[[1]]{}.size() > 0", ".map(x, x + x)".repeat(40)), "MiB"),
        (format!("[1]{}", ".map(x, [x, x, x, x])".repeat(30)), "MiB"),
        (format!("[{long}].map(s, s.replace('', s))"), "MiB"),
        (format!("[{long}].map(s, lists.range(9999).map(i, s).join())"), "MiB"),
        (format!("[[{long}]]{}.all(x, x == x)", ".map(x, [x, x, x, x])".repeat(30)), "steps"),
    ] {
        assert!(run(&source).is_err_and(|text| text.contains(limit)), "{source:.100}: {:.100?}", run(&source));
    }
}

/// The async threads have 2 MiB, of which the request has used a part.
#[test]
fn the_deepest_expressions_fit_a_small_stack() {
    let check = || {
        for (open, close) in
            [("(", ")"), ("[", "]"), ("{1: ", "}"), ("[1].map(x, ", ")"), ("dyn(", ")"), ("Object{a: [", "]}")]
        {
            let nested = |depth: usize| run(&format!("{}1{}", open.repeat(depth), close.repeat(depth)));
            assert!((20..60).map(nested).any(|result| result.is_err_and(|text| text.contains("nested deeper"))));
        }
        assert_eq!(run(&format!("[1]{}[0]", ".map(x, x)".repeat(125))), Ok(json!(1)));
        let link = |i: usize| (format!("v{i}"), format!("[1].map(x, variables.v{})", i.wrapping_sub(1)));
        let chain: Vec<_> = (0..500).map(link).collect();
        assert!(run_with(Compiler::for_request(), &chain, "variables.v499").is_err());
    };
    std::thread::Builder::new().stack_size(1024 * 1024).spawn(check).unwrap().join().unwrap();
}

const EDGE_VALUES: &[&str] = &[
    "''",
    "'é'",
    "'aéb'",
    "'202é-01-1'",
    "'1e2147483647'",
    "'%.99999f%é'",
    "'%s%x%e'",
    "'-99999999999999999999h'",
    "'a*?|'",
    "'http://é:%/%é?%'",
    "'+24:00'",
    "b''",
    "b'\\xff'",
    "true",
    "-1",
    "0",
    "2",
    "9223372036854775807",
    "-9223372036854775808",
    "18446744073709551615u",
    "0.0 / 0.0",
    "1e308",
    "[]",
    "[1.0, 0.0 / 0.0]",
    "[1, 'a']",
    "[9223372036854775807, 1]",
    "['é', '']",
    "[[1], []]",
    "{}",
    "{1: null}",
    "null",
    "optional.none()",
    "duration(-9223372036854775808)",
    "timestamp('0001-01-01T00:00:00Z')",
    "timestamp('9999-12-31T23:59:59Z')",
    "quantity('-99Ei')",
    "format.datetime()",
    "format.uuid()",
    "format.dns1123LabelPrefix()",
    "cidr('::/0')",
    "cidr('1.2.3.4/32')",
    "ip('::')",
    "url('a:b')",
    "semver('18446744073709551615.0.0')",
    "authorizer",
    "authorizer.path('/')",
    "authorizer.group('')",
    "authorizer.requestResource",
    "authorizer.path('/').check('')",
];

/// A panic aborts a release build.
#[test]
fn no_argument_makes_a_function_panic() {
    let (mut rng, budget) = (StdRng::seed_from_u64(1), Budget::default());
    let environment = environment(&Type::Dyn, None);
    let compile = |source: &&str| environment.compile(source, &Type::Dyn, &mut Compiler::for_request()).unwrap();
    let programs: Vec<Program> = EDGE_VALUES.iter().map(compile).collect();
    let input =
        AdmissionInput { object: &Json::Null, old_object: &Json::Null, request: &Json::Null, authorizer: &Echo };
    let activation =
        input.activation(PolicyInput { namespace: &Json::Null, params: &Json::Null, variables: &[] }, &budget);
    let values: Vec<Value<'_>> =
        programs.iter().map(|program| activation.evaluate(program, &budget).unwrap()).collect();
    let mut functions: Vec<_> = library::all().values().collect();
    functions.sort_by_key(|function| function.name);
    for function in functions {
        for overload in function.overloads.iter().cycle().take(100 * function.overloads.len()) {
            let pick = |type_: &Type| {
                let fitting: Vec<_> = values.iter().filter(|value| value.is_a(type_)).collect();
                fitting[rng.random_range(0..fitting.len())].clone()
            };
            let (values, budget): (Vec<_>, _) = (overload.parameters.iter().map(pick).collect(), Budget::default());
            let arguments =
                library::Arguments { values: &values, budget: &budget, pattern: None, authorizer: Some(&Echo) };
            if let Ok(result) = function.call(&arguments) {
                assert!(result.is_a(&overload.result), "{} {values:?} gave {result:?}", function.name);
            }
        }
    }
}

#[test]
fn no_typo_panics_and_checking_changes_no_result() {
    let mut rng = StdRng::seed_from_u64(2);
    for source in TRUE.iter().cycle().take(2_000) {
        let mut chars: Vec<char> = source.chars().collect();
        let (a, b) = (rng.random_range(0..chars.len()), rng.random_range(0..chars.len()));
        match rng.random_range(0..4) {
            0 => chars.swap(a, b),
            1 => chars.truncate(a),
            2 => drop(chars.drain(a.min(b)..a.max(b))),
            _ => drop(chars.splice(a..a, EDGE_VALUES[b % EDGE_VALUES.len()].chars())),
        }
        let source = String::from_iter(chars);
        let (checked, stored) = (run(&source), run_stored(&source));
        assert!(checked == stored || checked.is_err_and(|text| text.starts_with("compilation failed")), "{source}");
    }
}
