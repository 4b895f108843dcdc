#![allow(clippy::unwrap_used)]

use std::path::Path;

use super::*;
use crate::{objects::Workload, scenario::Scenario, topology::Topology};

/// `fields` are separated by semicolons, and start on line 3.
fn parse(kind: &str, fields: &str) -> Result<Fault> {
    let text = format!("[[fault]]\nkind = '{kind}'\n{}", fields.replace("; ", "\n"));
    let topology = Topology::simple("lab", 3, 2).unwrap();
    Scenario::parse(&text, Path::new("s.toml"), &topology).map(|scenario| scenario.faults[0].clone())
}

#[test]
fn an_http_fault_selects_requests_and_callers() {
    let from = "from = ['shop/deployment/web', 'app.kubernetes.io/name=cart', 'shop/db-0']";
    let effect = "grpc_status = 'DEADLINE_EXCEEDED'; delay = '2s'; replies_only = true";
    let parsed =
        parse("http", &format!("service = 'a'; method = 'post'; path = '/b/*'; percent = 12.5; {effect}; {from}"));
    let Ok(Fault { action: Action::Http { fault, .. }, from, .. }) = parsed else { panic!("{parsed:?}") };
    assert_eq!(fault.to_string(), "2s delay and gRPC DeadlineExceeded for 12.5% of replies to POST /b/*");
    let callers = Vec::from_iter(from.iter().map(Caller::to_string));
    assert_eq!(callers, ["Deployment shop/web", "default/app.kubernetes.io/name=cart", "shop/db-0"]);
}

#[test]
fn errors_name_the_line_and_the_cause() {
    let many = format!("pods = {:?}", ["a"; 33]);
    let long = format!("node = {{ command = ['{}'] }}", "x".repeat(20_000));
    let twice = "node = 'n1'; at = '0s'; [[fault]]; kind = 'cpu-pressure'; node = 'n2'; at = '1s'";
    let on_sync = "node = 'any'; on = { event = 'sync' }";
    let two_syncs = &format!("{on_sync}; at = '0s'; [[fault]]; kind = 'pause'; {on_sync}; at = '30s'");
    for (kind, fields, line, cause) in [
        ("kill", "pod = 'a'", 3, "needs exactly one of node"),
        ("kill", "node = 7", 3, "expected a string, or { command"),
        ("kill", "node = { command = [] }", 3, "the command is empty"),
        ("kill", "node = { comand = ['x'] }", 3, "unknown field `comand`"),
        ("kill", "node = { command = ['x'], namespace = 'A' }", 3, "namespace must be"),
        ("kill", &long, 3, "limit of 16 KiB"),
        ("kill", "node = 'n1'; size = '1Mi'", 4, "unknown field `size` of a kill fault"),
        ("kill", "groups = [['n1']]", 3, "only to a partition fault"),
        ("kill", "node = 'n1'; from = 'a'", 4, "unknown field `from` of a kill fault"),
        ("reset", "service = 'a'; replies_only = true", 4, "unknown field `replies_only`"),
        ("recorded", "node = 'n1'", 2, "unknown variant `recorded`"),
        ("wipe", "nodes = ['n1', { command = ['x'] }]", 3, "destroys the cluster"),
        ("kill-pod", "node = 'n1'", 3, "needs exactly one of pod and pods"),
        ("kill-pod", "pod = 'a'; pods = ['b']", 1, "needs exactly one of pod and pods"),
        ("kill-pod", "pods = []", 3, "from 1 to 32 Pods"),
        ("kill-pod", &many, 3, "from 1 to 32 Pods"),
        ("freeze-pod", "pod = 'a=b,c'", 3, "invalid target"),
        ("kill-container", "pod = 'a'; container = '../x'", 4, "container must be"),
        ("cpu-pressure", "pod = 'a'; workers = 65", 4, "from 1 to 64"),
        ("cpu-pressure", twice, 5, "two cpu-pressure faults overlap"),
        ("io-pressure", "pod = 'a'; workers = 0", 4, "from 1 to 16"),
        ("memory-pressure", "pod = 'a'", 1, "missing field `size`"),
        ("memory-pressure", "pod = 'a'; size = '65Gi'", 4, "from 1Mi to 64Gi"),
        ("memory-pressure", "pod = 'a'; size = '99999999999999Gi'", 4, "from 1Mi to 64Gi"),
        ("memory-pressure", "pod = 'a'; size = '100'", 4, "Mi or Gi"),
        ("rolling-restart", "workload = 'job/a'", 3, "workload must be"),
        ("rolling-restart", "workload = 'deployment/a'; node = 'n1'", 4, "takes none of"),
        ("rolling-restart", "at = '1s'", 1, "cannot have `at`"),
        ("rolling-restart", "except = 'leader'", 3, "needs a target"),
        ("restart-pod", "node = 'n1'", 3, "needs exactly one of pod and pods"),
        ("rollout", "workload = 'deployment/a'", 1, "missing field `image`"),
        ("rollout", "workload = 'deployment/a'; image = 'a b'", 4, "image must be"),
        ("rollout", "workload = 'deployment/a'; image = 'b'; rollback = false; count = 2", 1, "cannot be repeated"),
        ("kill", "node = 'n1'; on = { event = 'write' }", 4, "unknown variant `write`"),
        ("kill", "node = 'n1'; on = { event = 'log' }", 4, "needs `pattern`"),
        ("kill", "node = 'n1'; on = { event = 'log', pattern = '' }", 4, "1 to 1024 bytes"),
        ("kill", "node = 'n1'; on = { event = 'log', pattern = '(a' }", 4, "regular expression: unclosed group"),
        ("kill", "node = 'n1'; on = { event = 'log', pattern = '(a{999}){999}' }", 4, "size limit"),
        ("kill", "node = 'n1'; on = { event = 'log', pattern = 'a', file = 'b' }", 4, "only to a sync event"),
        ("kill", "node = 'n1'; on = { event = 'log', pattern = 'a', container = '..' }", 4, "container must be"),
        ("kill", "node = 'n1'; on = { event = 'sync', pattern = 'a' }", 4, "only to a log event"),
        ("kill", "node = 'n1'; on = { event = 'sync', delay = '61s' }", 4, "at most 60s"),
        ("kill", two_syncs, 6, "two faults that wait for a sync overlap"),
        ("http", "status = 503", 1, "needs `service`"),
        ("http", "service = 'a'; abort = false", 1, "needs `status`, `grpc_status`, `delay` or `abort = true`"),
        ("http", "service = 'a'; status = 503; abort = true", 1, "only one of"),
        ("http", "service = 'a'; status = 101", 4, "from 200 to 599"),
        ("http", "service = 'a'; grpc_status = 'ok'", 4, "from 1 to 16"),
        ("http", "service = 'a'; path = '/a?b'", 4, "path must start"),
        ("http", "service = 'a'; method = 'shop.Cart/Add'", 4, "select a gRPC method with path"),
        ("http", "service = 'a'; abort = true; pod = 'b'", 5, "an http fault with these fields takes none of"),
        ("reset", "service = 'a'; from = []", 4, "from 1 to 32 items"),
        ("reset", "service = 'a'; from = 'shop/job/b'", 4, "from must be"),
        ("reset", "service = 'a'; path = '/'", 4, "unknown field `path` of a reset fault"),
        ("delay", "node = 'n1'; delay = '1s'; from = 'a'", 1, "needs `service`"),
        ("dns-failure", "names = ['a..b']", 3, "must be DNS names"),
        ("dns-failure", "names = 'a'; node = 'n1'", 4, "takes none of"),
        ("dns-failure", "required = false", 3, "needs `from`"),
        ("overload", "node = 'n4'", 3, "needs control-plane members"),
        ("overload", "node = 'any'", 3, "needs control-plane members"),
        ("overload", "at = '0s'; [[fault]]; kind = 'overload'; node = 'leader'; at = '1s'", 4, "two overloads overlap"),
        ("command", "command = ['a']; undo = ['b']", 1, "missing field `verify`"),
        ("command", "command = ['a']; undo = []; verify = ['c']", 4, "the command is empty"),
        ("clock-jump", "node = 'n1'; offset = '--5s'", 4, "from 1s to 1h"),
        ("clock-jump", "node = 'n1'; offset = '10ms'", 4, "from 1s to 1h"),
        ("disk-error", "node = 'n1'", 3, "needs exactly one of pod and pods"),
        ("disk-error", "pod = 'a'; operations = 'read'", 4, "unknown variant `read`"),
        ("disk-error", "pod = 'a'; percent = 0", 4, "from 0.01 to 100"),
        ("disk-slow", "pod = 'a'", 1, "missing field `delay`"),
        ("corrupt", "pod = 'a'; file = '../x'", 4, "relative to the volume"),
        ("corrupt", "pod = 'a'; volume = '../x'", 4, "volume must be"),
        ("corrupt", "pod = 'a'; bytes = 0", 4, "from 1 to 1048576"),
        ("partition", "shape = 'ring'; nodes = ['n1', 'n2', 'n3']", 4, "at least 4 nodes"),
        ("partition", "shape = 'bridge'; one_way = true", 3, "cannot have a shape"),
        ("partition", "node = 'n1'; flap = '10s'", 4, "shorter than the fault's duration"),
        ("loss", "node = 'n1'; percent = 5; replies_only = true", 1, "needs `service`"),
    ] {
        let error = parse(kind, fields).unwrap_err().to_string();
        assert!(error.starts_with(&format!("s.toml:{line}: ")) && error.contains(cause), "{fields:.80}\n{error:.200}");
    }
    let error = parse("rolling-restart", "count = 2001; duration = '0s'").unwrap_err().to_string();
    assert!(error.contains("10005 faults; the limit is 10000"), "{error}");
}

#[test]
fn a_shape_keeps_the_order_of_its_nodes_and_fills_the_other_places() {
    let places = |fields: &str| {
        let fault = parse("partition", &format!("shape = 'bridge'; {fields}")).unwrap();
        Vec::from_iter(fault.groups.iter().map(|group| group[0].to_string())).join(" ")
    };
    assert_eq!(places(""), "any any any any any");
    assert_eq!(places("node = 'leader'"), "any any leader any any");
    assert_eq!(places("nodes = ['any', 'n1', 'n4']"), "any n1 n4");
}

#[test]
fn fields_are_read_with_their_units() {
    let action = |kind, fields| parse(kind, fields).unwrap().action;
    assert_eq!(
        action("memory-pressure", "node = 'n1'; size = '2Gi'"),
        Action::Pressure(Load::Memory { bytes: 2 << 30 })
    );
    assert_eq!(action("clock-jump", "node = 'n1'; offset = '-1.5m'"), Action::ClockJump { millis: -90_000 });
    let workload = Workload::new("StatefulSet", "shop", "db");
    assert_eq!(action("rolling-restart", "workload = 'shop/statefulset/db'"), Action::RestartWorkload(workload));
}
