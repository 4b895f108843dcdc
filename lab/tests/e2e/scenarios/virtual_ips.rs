//! Virtual IPs, as a client outside the cluster sees them. Each scenario has its own lab, because it changes settings.

use std::{fs, net::SocketAddr};

use serde_json::{Value, json};
use trellis_lab_core::{
    backend::{Backend, namespaces::outside::client::OutsideClient},
    cluster::workload::web,
};

use crate::{
    clients,
    cluster::{Cluster, Ran, SILENCE},
    harness::{Outcome, Scenario},
    own_lab::{OwnLab, until},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("virtual_ips_give_two_services_port_443", two_services_on_one_port).long(),
    Scenario::new("virtual_ips_have_one_holder_after_a_partition_and_need_no_quorum", one_holder).long(),
    Scenario::new("virtual_ips_survive_a_restart_of_netd_and_avoid_a_broken_path", restart_and_broken_path).long(),
    Scenario::new("virtual_ips_keep_kubectl_working_while_each_member_is_killed", api_address).long(),
    Scenario::new("virtual_ips_pass_a_chaos_test_from_outside", chaos_from_outside).long().quiet(),
];

const POOL: &str = "load-balancer-pool=172.30.0.200-172.30.0.201";
const FIRST: &str = "172.30.0.200";
const SECOND: &str = "172.30.0.201";

fn set(lab: &Cluster, setting: &str) -> Ran {
    lab.trellis(&["cluster", "settings", "set", setting])
}

fn with_pool(suffix: &str) -> (OwnLab, OutsideClient) {
    let lab = OwnLab::up_with(suffix, &["--control-planes", "1", "--workers", "2"]);
    lab.import_web_image();
    set(&lab, POOL).ok();
    let client = OutsideClient::connect(&lab.lab).unwrap();
    (lab, client)
}

/// A Deployment behind port 443.
fn deploy(lab: &Cluster, name: &str, replicas: u32, mut spec: Value) {
    spec["type"] = "LoadBalancer".into();
    spec["selector"] = json!({"app": name});
    spec["ports"] = json!([{"port": 443, "targetPort": "http"}]);
    lab.api.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})).unwrap();
    lab.api.apply(&web::deployment(name, replicas)).unwrap();
}

fn get(client: &OutsideClient, address: &str, port: u16) -> trellis_lab_core::Result<String> {
    Ok(client.get(SocketAddr::new(address.parse().unwrap(), port), SILENCE)?.body)
}

#[track_caller]
fn wait_served(client: &OutsideClient, address: &str, app: &str) {
    until(&format!("ten answers of {app} at {address}"), || {
        (0..10).try_for_each(|_| match get(client, address, 443) {
            Ok(page) if page.starts_with(&format!("pod {app}-")) => Ok(()),
            other => Err(format!("{other:?}")),
        })
    });
}

#[track_caller]
fn wait_printed(lab: &Cluster, args: &[&str], expected: &str) -> String {
    until(expected, || {
        let printed = lab.trellis(args).stdout;
        if printed.contains(expected) { Ok(printed) } else { Err(printed) }
    })
}

/// According to `describe`.
fn holder(lab: &Cluster, service: &str) -> String {
    let printed = wait_printed(lab, &["describe", "service", service], "(held by ");
    printed.split_once("(held by ").unwrap().1.split_once(')').unwrap().0.to_owned()
}

/// Waits until so many nodes hold the only address, according to their own logs.
#[track_caller]
pub(super) fn wait_holders(lab: &Cluster, count: usize) -> Vec<String> {
    let holds = |node: &String| {
        let log = fs::read_to_string(lab.lab.log(node, "netd")).unwrap();
        log.rfind("holding a virtual IP") > log.rfind("released a virtual IP")
    };
    until(&format!("{count} holders"), || {
        let holders: Vec<String> = lab.alive().into_iter().filter(holds).collect();
        if holders.len() == count { Ok(holders) } else { Err(format!("{holders:?}")) }
    })
}

fn two_services_on_one_port(_: &mut Cluster) -> Outcome {
    let (lab, client) = with_pool("pool");
    deploy(&lab, "shop", 1, json!({"loadBalancerIP": SECOND, "externalTrafficPolicy": "Local"}));
    deploy(&lab, "blog", 1, json!({}));
    wait_served(&client, FIRST, "blog");
    wait_served(&client, SECOND, "shop");
    assert_eq!(holder(&lab, "shop"), lab.wait_ready("default", "app=shop", 1)[0].node);
    let agent_port = get(&client, FIRST, 10250).unwrap_err().to_string();
    assert!(agent_port.contains("refused"), "the holder's own ports must be closed: {agent_port}");

    for (setting, why) in [
        ("load-balancer-pool=172.30.0.0/24", "address of node n1"),
        ("load-balancer-pool=10.244.9.0/28", "Pod range"),
        ("load-balancer-pool=10.96.9.0/28", "Service range"),
        ("load-balancer-pool=172.30.0.200", "in use by Service default/shop"),
        ("api-address=172.30.0.201", "outside load-balancer-pool"),
    ] {
        let ran = set(&lab, setting);
        assert!(ran.code != 0 && ran.stderr.contains(why), "{setting}: {ran:?}");
    }

    deploy(&lab, "wiki", 1, json!({}));
    wait_printed(&lab, &["get", "events"], "AddressPoolExhausted");
    wait_printed(&lab, &["why", "service/wiki"], "is exhausted");
    lab.trellis(&["delete", "service", "blog"]).ok();
    wait_served(&client, FIRST, "wiki");

    let admit = |range: &str| {
        lab.api.patch("Service", "default", "wiki", &json!({"spec": {"loadBalancerSourceRanges": [range]}})).unwrap();
    };
    admit("192.0.2.0/24");
    until("the client is dropped", || get(&client, FIRST, 443).map_or(Ok(()), Err));
    admit(&format!("{}/32", client.address()));
    wait_served(&client, FIRST, "wiki");
    Outcome::Passed
}

fn one_holder(_: &mut Cluster) -> Outcome {
    let (mut lab, client) = with_pool("holder");
    deploy(&lab, "shop", 3, json!({}));
    lab.wait_ready("default", "app=shop", 3);
    wait_served(&client, FIRST, "shop");

    lab.lab.partition(&[wait_holders(&lab, 1)]).unwrap();
    wait_holders(&lab, 2);
    wait_served(&client, FIRST, "shop");
    lab.lab.heal().unwrap();
    lab.wait_all_nodes_ready();
    let first = wait_holders(&lab, 1).remove(0);
    wait_printed(&lab, &["describe", "service", "shop"], &format!("held by {first}"));
    wait_served(&client, FIRST, "shop");

    lab.lab.stop_daemon(&first, "netd").unwrap();
    until("a handover", || if holder(&lab, "shop") == first { Err(first.clone()) } else { Ok(()) });
    lab.run(&format!("daemon start {first} netd")).ok();
    lab.wait_all_nodes_ready();

    // The address goes to the only member, and must then leave it without a control plane.
    lab.trellis(&["drain", "n2", "n3", "--pod-selector", "app=none"]).ok();
    wait_printed(&lab, &["describe", "service", "shop"], "held by n1");
    lab.lab.kill("n1").unwrap();
    wait_served(&client, FIRST, "shop");
    Outcome::Passed
}

fn restart_and_broken_path(_: &mut Cluster) -> Outcome {
    let (mut lab, client) = with_pool("paths");
    deploy(&lab, "shop", 3, json!({}));
    lab.wait_ready("default", "app=shop", 3);
    wait_served(&client, FIRST, "shop");
    let first = holder(&lab, "shop");
    let observe = |lab: &OwnLab| lab.trellis(&["get", "service", "shop", "-o", "jsonpath={.status}"]).ok();
    // The inode of the UDP socket on port 553.
    let dns_socket = |lab: &OwnLab| lab.on_node(&first, "set -- $(grep :0229 /proc/net/udp); echo ${10?}");
    let before = (observe(&lab), dns_socket(&lab));
    lab.run(&format!("daemon restart {first} netd")).ok();
    wait_printed(&lab, &["why", &format!("node/{first}")], "its Pods reach the Pod network");
    assert_eq!(wait_holders(&lab, 1), [first.as_str()]);
    assert_eq!((observe(&lab), dns_socket(&lab)), before);

    lab.on_node(
        &first,
        "nft 'add table ip wall; add chain ip wall c { type filter hook forward priority 0; policy drop; }'",
    );
    wait_printed(&lab, &["why", "service/shop"], "`ip wall c`");
    wait_printed(&lab, &["describe", "node", &first], "PodTrafficDropped");
    // A third of the requests would go to the blocked node's Pod.
    wait_served(&client, FIRST, "shop");
    assert!((0..30).all(|_| get(&client, FIRST, 443).is_ok()));
    lab.on_node(&first, "nft delete table ip wall");
    wait_printed(&lab, &["get", "events"], "PathRestored");
    wait_printed(&lab, &["why", &format!("node/{first}")], "its Pods reach the Pod network");
    Outcome::Passed
}

fn api_address(_: &mut Cluster) -> Outcome {
    let kubectl = match clients::find("kubectl") {
        Ok(path) => path,
        Err(why) => return Outcome::Skipped(why),
    };
    let lab = OwnLab::up_with("apiip", &["--control-planes", "3", "--workers", "0"]);
    let server = format!("{FIRST}:6443");
    set(&lab, &format!("api-address={FIRST}")).ok();
    until("a join command with the address", || {
        let printed = lab.trellis(&["cluster", "token", "create"]).stderr;
        if printed.contains(&server) { Ok(()) } else { Err(printed) }
    });
    holder(&lab, "kubernetes");

    let on_member = |args: &str| lab.on_node("n1", &format!("trellis --config /tmp/admin.json {args}"));
    on_member("cluster context");
    assert!(on_member("config get-contexts").contains(&server));
    let mut kubeconfig: Value = serde_json::from_str(&on_member("config kubeconfig -o json")).unwrap();
    let cluster = kubeconfig["clusters"][0]["cluster"].as_object_mut().unwrap();
    assert_eq!(cluster["server"], format!("https://{server}"));
    // Some clients ignore it, so the certificates must name the address too.
    cluster.remove("tls-server-name");
    let folder = lab.folder().display();
    fs::write(format!("{folder}/kubeconfig"), kubeconfig.to_string()).unwrap();

    let flags = format!("--kubeconfig={folder}/kubeconfig --cache-dir={folder}/cache --request-timeout=5s");
    let mut remaining = lab.alive();
    // The holder first, if it has not had its turn.
    while let Some(member) = remaining.take(&holder(&lab, "kubernetes")).or_else(|| remaining.pop_first()) {
        lab.lab.kill(&member).unwrap();
        let line = format!("{flags} label --overwrite namespace default killed={member}");
        let args: Vec<&str> = ["outside", "--", kubectl.to_str().unwrap()].into_iter().chain(line.split(' ')).collect();
        until(&format!("a write without {member}"), || {
            let ran = lab.lab_command(&args);
            if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
        });
        lab.start(&member);
        lab.wait_all_nodes_ready();
    }
    Outcome::Passed
}

/// The holder's own address must fail the test that its virtual IP passes.
fn chaos_from_outside(_: &mut Cluster) -> Outcome {
    let (mut lab, _) = with_pool("outside");
    deploy(&lab, "shop", 3, json!({}));
    lab.wait_ready("default", "app=shop", 3);
    lab.trellis(&["cordon", "n1", "n2"]).ok();
    wait_printed(&lab, &["describe", "service", "shop"], "held by n3");
    lab.trellis(&["uncordon", "n1", "n2"]).ok();
    let service = lab.api.get("Service", "default", "shop").unwrap().unwrap();
    let check = |url: &str| format!("[[check]]\nhttp = '{url}'\nfrom = 'outside'\nmax_outage = '12s'\n");
    let scenario = [
        check("http://shop.default:443/"),
        check(&format!("http://172.30.0.13:{}/", service["spec"]["ports"][0]["nodePort"])),
        "[[fault]]\nkind = 'kill'\nnode = 'n3'\nat = '1s'\nduration = '15s'\n".to_owned(),
    ];
    let folder = lab.folder().display().to_string();
    fs::write(format!("{folder}/outside.toml"), scenario.concat()).unwrap();
    assert_eq!(lab.run(&format!("chaos run {folder}/outside.toml --report {folder}/report")).code, 1);
    let report: Value = serde_json::from_slice(&fs::read(format!("{folder}/report/report.json")).unwrap()).unwrap();
    assert_eq!([0, 1].map(|check| report["application"][check]["status"].clone()), ["passed", "failed"]);
    Outcome::Passed
}
