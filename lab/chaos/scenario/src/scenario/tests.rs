#![allow(clippy::unwrap_used)]

use std::path::Path;

use super::*;
use crate::{Result, topology::Topology};

fn topology() -> Topology {
    Topology::simple("lab", 3, 2).unwrap()
}

fn parse(text: &str) -> Result<Scenario> {
    Scenario::parse(text, Path::new("s.toml"), &topology())
}

#[test]
fn the_shipped_scenarios_are_valid_and_use_every_fault() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../examples/chaos");
    let mut kinds = std::collections::BTreeSet::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|extension| extension == "toml") {
            let scenario = Scenario::load(&path, &topology()).unwrap();
            assert!(!scenario.description.is_empty() && scenario.checks.len() + scenario.data.len() > 0, "{path:?}");
            kinds.extend(scenario.faults.iter().map(|fault| fault.action.kind().to_string()));
        }
    }
    let expected = "kill pause wipe crash partition loss delay disk-full clock-jump kill-pod kill-container freeze-pod \
                    partition-pod cpu-pressure memory-pressure io-pressure drain rolling-restart command overload \
                    disk-error disk-slow corrupt http";
    for kind in expected.split(' ') {
        assert!(kinds.contains(kind), "no example has a {kind} fault");
    }
}

#[test]
fn errors_name_the_line_and_the_cause() {
    let kill = "[[fault]]\nkind = 'kill'\nnode = 'n1'\n";
    for (text, line, cause) in [
        ("\n[[fault]]\nkind = 'kil'\n".to_owned(), 3, "unknown variant `kil`"),
        ("\n\nname = \n".to_owned(), 3, ""),
        (format!("{kill}durration = '1s'"), 4, "unknown field `durration`"),
        (format!("{kill}duration = '10'"), 4, "invalid duration"),
        (format!("{kill}duration = '5s..1s'"), 4, "ends before it starts"),
        (format!("{kill}duration = '2h'"), 4, "limit of 1h"),
        (format!("{kill}count = 0"), 4, "count must be"),
        (format!("{kill}at = '1s'\ncount = 2"), 5, "cannot have a count"),
        (format!("{kill}percent = 5"), 4, "unknown field `percent` of a kill fault"),
        (format!("{kill}except = 'n0'"), 4, "no node \"n0\""),
        (format!("{kill}at = '1s'\n{kill}at = '5s'"), 5, "n1 is still under a kill fault (see s.toml:1)"),
        (format!("{kill}[[fault]]\nkind = 'pause'\nnode = 'n9'"), 6, "no node \"n9\""),
        (format!("{kill}[[fault]]\nkind = 'pause'"), 4, "exactly one of node"),
        (format!("{kill}[[fault]]\nkind = 'loss'\nnode = 'any'"), 4, "missing field `percent`"),
        (format!("{kill}[[fault]]\nkind = 'loss'\nnode = 'any'\npercent = 101"), 7, "percent must be"),
        (format!("{kill}[[fault]]\nkind = 'kill'\nnode = 'pod:a=b,c'"), 6, "invalid target"),
        (format!("{kill}[[fault]]\nkind = 'wipe'\nnodes = ['n1', 'any']"), 6, "destroys the cluster"),
        (format!("{kill}[[fault]]\nkind = 'partition'\ngroups = [['n1'], ['n1']]"), 6, "listed twice"),
        (format!("{kill}[[fault]]\nkind = 'crash'\ndaemon = 'control-plane'\nnode = 'n5'"), 7, "runs no control-plane"),
        (format!("{kill}[[check]]\nhttp = 'https://web/'"), 5, "TLS needs a [[check]] with ca"),
        (format!("{kill}[[check]]\ngrpc = 'web:1'\ninsecure = true"), 5, "apply only to grpcs://"),
        (format!("{kill}[[check]]\nhttp = 'https://web/'\nca = 'a'\ninsecure = true"), 6, "both `ca` and `insecure`"),
        (format!("{kill}[[check]]\nwebsocket = 'http://web/'"), 5, "expected ws://"),
        (format!("{kill}[[check]]\nwebsocket = 'ws://web/'\ncontains = 'a'"), 6, "needs a `body`"),
        (format!("{kill}[[check]]\nhttp = 'http://web:99999/'"), 5, "port"),
        (format!("{kill}[[check]]\ntcp = 'db'"), 5, "expected a port"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\nstatus = 200"), 6, "only to an http check"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\ninterval = '1ms'"), 4, "at least 10ms"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\nmin_success = nan"), 6, "percentage"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\n[[check]]\ntcp = 'db:1'"), 6, "duplicate check name"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\nkeep_alive = true"), 6, "only to an http, grpc or websocket check"),
        (format!("{kill}[[check]]\nhttp = 'http://a/'\nkeep_alive = true\nwhen = 'after'"), 6, "only to a check with"),
        (
            format!("{kill}[[check]]\nhttp = 'http://a/'\nkeep_alive = true\nheaders = {{ Connection = 'close' }}"),
            7,
            "cannot be set with keep_alive",
        ),
        (format!("{kill}[[check]]\nhttp = 'http://a/'\nsame_body = true"), 4, "`same_body` needs [survival]"),
        (format!("{kill}[[check]]\ncommand = []"), 5, "empty"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\nwhen = 'later'"), 6, "expected one of `before`, `during`, `after`"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\nbody = 'a'"), 6, "`body` applies only to an http or websocket"),
        (format!("{kill}[[check]]\nhttp = 'http://a/'\nmethod = 'GET /'"), 6, "method must be"),
        (
            format!("{kill}[[check]]\nhttp = 'http://a/'\nheaders = {{ a = \"b\\r\\nc: d\" }}"),
            6,
            "invalid name or value",
        ),
        (format!("{kill}[[check]]\nhttp = 'http://a/'\nbody = '{}'", "a".repeat(65_537)), 6, "limit of 64 KiB"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\ninvariant = true\nmax_outage = '1s'"), 7, "may never fail"),
        (format!("{kill}[[check]]\ntcp = 'db:1'\nwhen = 'after'\nlatency_p99 = '1s'"), 7, "apply only to a check with"),
        (format!("\ndirectory = 'missing'\n{kill}"), 2, "is not a directory"),
        (format!("\nmanifests = ['missing.yaml']\n{kill}"), 2, "is not a file"),
    ] {
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.starts_with(&format!("s.toml:{line}: ")) && error.contains(cause), "{text}\n{error}");
    }
    assert!(parse("").unwrap_err().to_string().contains("no [[fault]]"));
    let long = parse(&format!("{kill}count = 10000")).unwrap_err().to_string();
    assert!(long.contains("hours; the limit is 6"), "{long}");
}

#[test]
fn long_and_deep_values_get_short_errors() {
    let (long, key) = ("a".repeat(20_000), ["a"; 70].join("."));
    for (field, cause) in [
        (format!("{long} = 1"), "expected one of `kind`"),
        (format!("node = '{long}'"), "target"),
        (format!("node = {{ {key} = {{ {key} = 1 }} }}"), "more than 100 levels"),
    ] {
        let error = parse(&format!("[[fault]]\nkind = 'kill'\n{field}")).unwrap_err().to_string();
        assert!(error.len() < 2100 && error.starts_with("s.toml:3: ") && error.contains(cause), "{error}");
    }
}

#[test]
fn one_overlap_is_found_among_the_most_faults_in_any_order() {
    let kill = |at: u32| format!("[[fault]]\nkind = 'kill'\nnode = 'n1'\nat = '{at}ms'\nduration = '100ms'\n");
    let adjacent: String = (1..MAX_FAULTS).rev().map(|index| kill(index * 100)).collect();
    let error = parse(&format!("settle = '1s'\n{adjacent}{}", kill(MAX_FAULTS * 100 - 1))).unwrap_err().to_string();
    assert_eq!(error, "s.toml:49997: n1 is still under a kill fault (see s.toml:2)");
}

#[test]
fn the_faults_that_overlap_are_limited() {
    let fault = |n| format!("[[fault]]\nkind = 'kill'\nnode = 'pod:p{n}'\nat = '0s'\nduration = '1s'\n");
    parse(&(0..256).map(fault).collect::<String>()).unwrap();
    let error = parse(&(0..257).map(fault).collect::<String>()).unwrap_err().to_string();
    assert_eq!(error, "s.toml:1281: at most 256 faults can overlap");
}

#[test]
fn a_check_overrides_the_scenarios_expectations() {
    let text = "[expect]\nmax_outage = '2s'\n[[check]]\ntcp = 'a:1'\n[[check]]\ntcp = 'b:1'\nmax_outage = '1.5m'\n\
                [[fault]]\nkind = 'kill'\nnode = 'leader'";
    let limits: Vec<u64> = parse(text).unwrap().checks.iter().map(|check| check.max_outage.as_secs()).collect();
    assert_eq!(limits, [2, 90]);
}

#[test]
fn the_survival_table_of_an_older_report_is_read() {
    for strict in [true, false] {
        let text =
            format!("[survival]\nstrict = {strict}\n[[check]]\ntcp = 'a:1'\n[[fault]]\nkind = 'kill'\nnode = 'any'");
        assert!(parse(&text).unwrap().survival.is_some());
    }
}

#[test]
fn pod_targets_tell_a_namespace_from_a_label_prefix() {
    for (text, want) in [
        ("pod:db-0", "pod:default/db-0"),
        ("pod:shop/app=web,tier=a", "pod:shop/app=web,tier=a"),
        ("pod:app.kubernetes.io/name=web", "pod:default/app.kubernetes.io/name=web"),
    ] {
        assert_eq!(Target::try_from(text.to_owned()).unwrap().to_string(), want);
    }
}

#[test]
fn only_names_in_the_clusters_domain_are_looked_up() {
    let request = Request::http("http://Web.shop:8080?a=b").unwrap();
    assert_eq!(request.to_string(), "http://web.shop:8080/?a=b");
    assert_eq!(request.dns_names("k8s.example")[1], "web.shop.svc.k8s.example");
    assert!(request.dns_names("cluster.local").iter().all(|name| name.ends_with(".cluster.local")));
}
