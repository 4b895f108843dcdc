//! What ordinary hosts have and a lab's nodes lack: a firewall, and NSS modules.

use std::{collections::BTreeMap, fs, path::Path, process::Command};

use serde_json::json;
use trellis_lab_core::{backend::Backend, base::wait, cluster::workload::web, node::NODE_BIN};

use crate::{
    cluster::{Cluster, LIMIT, Ran, run},
    harness::{Outcome, Scenario},
    internet::{find_program, repository},
};

pub const SCENARIOS: &[Scenario] = &[
    Scenario::new("hosts_with_the_documented_ufw_rules_work_and_node_check_names_a_missing_one", ufw).long().faults(),
    Scenario::new("hosts_nss_modules_stay_out_of_static_programs", nss),
    Scenario::new("hosts_that_cannot_run_pods_fail_the_check_with_a_remedy", unfit).long().faults(),
];

fn shell(cluster: &Cluster, node: &str, script: &str) -> Ran {
    let script = format!("PATH={NODE_BIN}:/usr/sbin:/sbin:$PATH\n{script}");
    let output = cluster.lab.run(node, &["sh", "-ec", &script], &BTreeMap::new()).unwrap();
    Ran { code: output.code, stdout: output.stdout, stderr: output.stderr }
}

/// Repeats `trellis node check` until a line begins with `wanted`, and returns the output.
#[track_caller]
pub(super) fn node_check(cluster: &Cluster, node: &str, wanted: &str) -> Ran {
    let found = wait::until(wanted, LIMIT, || {
        let ran = shell(cluster, node, "trellis node check");
        if ran.stdout.lines().any(|line| line.starts_with(wanted)) { Ok(ran) } else { Err(format!("{ran:?}")) }
    });
    found.unwrap_or_else(|error| panic!("{error}"))
}

fn ufw(_: &mut Cluster) -> Outcome {
    if find_program("ufw").is_none() {
        return Outcome::Skipped("ufw is not installed (make test installs it where it may)".to_owned());
    }
    let page = fs::read_to_string(repository().join("docs/operate/install.md")).unwrap();
    let lines = page.lines().filter_map(|line| line.strip_prefix("sudo ").filter(|line| line.starts_with("ufw ")));
    let rules: Vec<&str> = lines.map(|line| line.split('#').next().unwrap().trim()).collect();
    let (dns, others): (Vec<&str>, Vec<&str>) = rules.iter().partition(|rule| rule.ends_with("port 553"));
    let provisioners = fs::read_to_string(repository().join("packaging/vagrant/provisioners.rb")).unwrap();
    let provisioners = provisioners.replace("#{pods}", "10.244.0.0/16");
    assert!(dns.len() == 1 && rules.iter().all(|rule| provisioners.contains(rule)), "{rules:?}");

    // Each node has its own /etc and its own tables.
    let cluster = Cluster::up_named("u", &["--control-planes", "1", "--workers", "1"], &[]).unwrap();
    for node in ["n1", "n2"] {
        let mut copy = Command::new("cp");
        copy.args(["-r", "--parents", "/etc/ufw", "/etc/default/ufw"]);
        run(copy.arg(cluster.lab.layout().node(node).path("lab")), LIMIT).ok();
        shell(&cluster, node, "cp -r /run/lab/etc /").ok();
        // Without the rules that the machine itself may have.
        let reset =
            "sed -i s/^ENABLED=.*/ENABLED=no/ /etc/ufw/ufw.conf; cp /usr/share/ufw/iptables/user*.rules /etc/ufw";
        shell(&cluster, node, &format!("{reset}\nufw logging off\n{}\nufw --force enable", others.join("\n"))).ok();
        // Connections that are older than the firewall would prove nothing.
        cluster.lab_command(&["daemon", "restart", node, "node-agent"]).ok();
    }
    cluster.wait_all_nodes_ready();
    let idle = node_check(&cluster, "n2", "warn  cluster DNS was not tested: no Pod");
    assert!(idle.stdout.contains(&format!("ufw has no rule for cluster DNS: run `sudo {}`", dns[0])), "{idle:?}");

    let image = web::write_archive(cluster.folder()).unwrap();
    let imported = wait::until("an import through the firewall", LIMIT, || {
        let ran = cluster.trellis(&["image", "import", image.to_str().unwrap(), "--all-nodes"]);
        if ran.code == 0 { Ok(()) } else { Err(ran.stderr) }
    });
    imported.unwrap();
    for (name, node) in [("server", "n1"), ("client", "n2")] {
        let mut deployment = web::deployment(name, 1);
        deployment["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});
        cluster.api.apply(&deployment).unwrap();
    }
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "server"}, "spec": {
        "type": "NodePort", "selector": {"app": "server"},
        "ports": [{"port": 80, "targetPort": web::PORT, "nodePort": 30080}]}});
    cluster.api.apply(&service).unwrap();
    let client = cluster.wait_ready("default", "app=client", 1).remove(0);
    let broken = node_check(&cluster, "n2", "FAIL  cluster DNS");
    assert!(broken.code == 1 && broken.stdout.contains(&format!("(with ufw: `sudo {}`)", dns[0])), "{broken:?}");

    // A ban that ufw does not list cannot be copied, so only the nodes would be admitted.
    let admits_anyone = |ran: Ran| ran.stdout.contains("ufw route allow to 10.244.0.0/16\n");
    let foreign_ban = "INPUT -s 203.0.113.7 -j DROP";
    shell(&cluster, "n1", "ufw route delete allow to 10.244.0.0/16").ok();
    assert!(!admits_anyone(shell(
        &cluster,
        "n1",
        &format!("iptables -I {foreign_ban}; trellis node check --skip-dns")
    )));
    assert!(admits_anyone(shell(&cluster, "n1", &format!("iptables -D {foreign_ban}; trellis node check --skip-dns"))));

    let deny = "ufw insert 1 deny 51820/udp; ufw deny from 203.0.113.9; trellis node check --open-firewall --skip-dns";
    let opened = shell(&cluster, "n1", &format!("{deny}; ufw status | grep '^51820/udp *DENY'")).ok();
    assert!(opened.contains("host ports, except 203.0.113.9"), "{opened}");
    shell(&cluster, "n2", dns[0]).ok();
    let healthy = node_check(&cluster, "n2", "ok    cluster DNS answers");
    assert!(healthy.stdout.contains("ok    ufw allows"), "{healthy:?}");
    let other_node = cluster.lab.topology().node("n2").unwrap().address.to_string();
    let reaches_the_server = || {
        let answer = wait::until("an answer by name and by node port", LIMIT, || {
            let by_name = cluster.ask_from_pod("default", &client.name, "http://server");
            let by_node_port = cluster.ask("n1", &other_node, 30080)?;
            let both = [&by_name.stdout, &by_node_port.body].iter().all(|body| body.contains("pod server-"));
            if both { Ok(()) } else { Err(format!("{by_name:?}")) }
        });
        answer.unwrap_or_else(|error| panic!("{error}"));
    };
    reaches_the_server();
    let member = cluster.lab.topology().node("n1").unwrap().address;
    let check_with = |rule: &str, expected: &str| {
        let ran = shell(&cluster, "n2", &format!("iptables -I {rule} -j DROP; trellis node check --skip-dns"));
        assert!(ran.code == 1 && ran.stdout.contains(expected), "{rule}: {ran:?}");
        shell(&cluster, "n2", &format!("iptables -D {rule} -j DROP")).ok();
    };
    check_with(&format!("ufw-user-input -s {member} -p tcp -m multiport --dports 1,10000:11000"), "to port 10250");
    check_with("FORWARD -i eth0 -m conntrack --ctstate NEW", &format!("drops packets from {member} to Pods"));
    // What the rules for firewalld's bans do. ufw then sees the untranslated packet.
    let ban = "PREROUTING -t mangle -p tcp --dport 30080 -j MARK --set-mark 0x20001000";
    shell(&cluster, "n2", &format!("ufw reject 30080/tcp; iptables -A {ban}")).ok();
    assert!(cluster.ask("n1", &other_node, 30080).is_err());
    shell(&cluster, "n2", &format!("iptables -D {ban}")).ok();
    cluster.api.set_setting("pod-network", Some("vxlan")).unwrap();
    let is_tunneled = |node| shell(&cluster, node, "cat /proc/net/route").ok().contains("trellis-vxlan");
    wait::until_true("routes through the tunnel", LIMIT, || ["n1", "n2"].into_iter().all(is_tunneled)).unwrap();
    reaches_the_server();
    node_check(&cluster, "n2", "ok    probes reach").ok();
    check_with("INPUT -p udp --dport 4789", "`ip filter INPUT` drops the tunnel's packets (4789/udp)");
    shell(&cluster, "n2", "trellis node reset --yes --grace-period 0; ! grep ':0229 ' /proc/net/udp").ok();
    Outcome::Passed
}

/// Each case is a machine of its own, in new namespaces inside n1.
fn unfit(cluster: &mut Cluster) -> Outcome {
    let drops = |hook| {
        format!("nft 'add table inet t; add chain inet t c {{ type filter hook {hook} priority 0; policy drop; }}'")
    };
    let (forward, input) = (drops("forward"), drops("input"));
    let init =
        "trellis cluster init --advertise-address 10.9.9.9 --pod-cidr 10.7.0.0/16 --context-out /etc/trellis/admin";
    let overlay = "mkdir l u w; mount -t overlay -o lowerdir=l,upperdir=u,workdir=w none $PWD";
    let check = "trellis node check";
    let ban = "nft add rule inet t c ip saddr 10.9.0.1 drop";
    let port_ban = "nft 'table inet u { chain i { type filter hook input priority 0; tcp dport 30080 drop; }; }'";
    let strict = "nft add rule inet t c ip saddr 10.244.0.0/16 accept";
    let cases = [
        (format!("{check}; echo left: $(ls -A; ip -o link show type veth; ip route)."), 0, "left: ."),
        (format!("{forward}; {check}"), 1, "chain \"inet t c\""),
        (format!("{forward}; {check} --open-firewall"), 0, "host ports admit anyone"),
        (format!("{forward}; {strict}; {check} --open-firewall"), 0, "host ports admit only the sources"),
        (format!("{forward}; {port_ban}; {check} --open-firewall"), 0, "host ports admit only the sources"),
        (format!("{forward}; {strict}; {check} --publish-to 10.8.0.0/24"), 0, "saddr 10.8.0.0/24 ip daddr 10.244"),
        (format!("{forward}; TRELLIS_INSTALLING=true {check}"), 0, "warn  forwarding"),
        (format!("{forward}; {init}; {check} --pod-cidr 10.7.0.0/16"), 1, "Warning: forwarding"),
        (format!("{forward}; {init} --open-firewall; {check} --pod-cidr 10.7.0.0/16"), 0, "ok    forwards"),
        (format!("{input}; {check} --open-firewall; nft list ruleset"), 0, "udp dport 7946 accept"),
        (
            format!("{forward}; {ban}; {check} --open-firewall; nft list ruleset | xargs"),
            0,
            "drop; ip saddr 10.9.0.1 drop",
        ),
        (format!("{forward}; nft add rule inet t c drop; {check} --open-firewall"), 1, "sudo nft insert rule inet t c"),
        (init.to_owned(), 0, "no interface of this machine has the advertised address 10.9.9.9"),
        (
            format!(
                "ip link set lo up; ip address add 10.9.9.9 dev lo; echo warnings: $({init} 2>&1 | grep -c advertised)"
            ),
            0,
            "warnings: 0",
        ),
        (format!("{overlay}; {init}"), 1, "cannot mount a container's overlay"),
        (format!("fallocate -l 19M full; {check}"), 1, "evicts Pods below 2048Ki"),
        (format!("fallocate -l 19M full; TRELLIS_EVICTION_HARD='nodefs.available<1%' {check}"), 0, "MiB of disk free"),
    ];
    for (case, code, expected) in cases {
        let empty =
            "for d in /etc /run /var/lib; do mount -t tmpfs -o size=20m none $d/trellis; done; cd /var/lib/trellis";
        let ran = shell(cluster, "n1", &format!("unshare -mn sh -e 2>&1 <<'END'\n{empty}\n{case}\nEND"));
        assert!(ran.code == code && ran.stdout.contains(expected), "{case}: {ran:?}");
    }
    Outcome::Passed
}

fn nss(cluster: &mut Cluster) -> Outcome {
    // n1 sees it as /run/lab.
    let dir = cluster.lab.layout().node("n1").path("lab");
    let compile = |output: &str, flags: &str, sources: &[&Path]| {
        run(Command::new("cc").arg(flags).args(sources).arg("-o").arg(dir.join(output)), LIMIT).ok();
    };
    // Stands for a module that crashes a static program.
    let module = cluster.folder().join("module.c");
    fs::write(&module, "__attribute__((constructor)) static void crash(void) { __builtin_trap(); }\n").unwrap();
    compile("libnss_crash.so.2", "-shared", &[&module]);
    let lookup = repository().join("lab/tests/e2e/scenarios/lookup.c");
    compile("plain", "-static", &[&lookup]);
    compile("release", "-static", &[&lookup, &repository().join("packaging/static/builtin-nss.c")]);
    fs::write(dir.join("nsswitch.conf"), "hosts: crash files\n").unwrap();
    let resolve = |program: &str| {
        let configure = "mount --bind /run/lab/nsswitch.conf /etc/nsswitch.conf";
        shell(
            cluster,
            "n1",
            &format!("unshare -m sh -ec '{configure}; LD_LIBRARY_PATH=/run/lab /run/lab/{program} n2'"),
        )
    };
    let plain = resolve("plain");
    assert!(plain.code > 128, "the test's own module is not loaded: {plain:?}");
    assert_eq!(resolve("release").ok().trim(), cluster.lab.topology().node("n2").unwrap().address.to_string());
    Outcome::Passed
}
