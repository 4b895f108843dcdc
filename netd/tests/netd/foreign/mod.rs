//! Traffic that neither comes from nor goes to a Pod or a Service passes as it does without Trellis.
//!
//! Each seed builds the same host twice. One copy never runs Trellis, and so decides which flows must pass on the other:
//! with netd running, with IPv6 on, after more software is installed, and after what `node reset` does.
//! `TRELLIS_TEST_SEEDS=0..100` runs more hosts.

mod plan;
mod probe;
mod site;
mod tun;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use serde_json::json;
use trellis_model::dual_stack::Ranges;
use trellis_netd::engine::Event;
use trellis_netd::state::cluster::{Incoming, Kind};
use trellis_netd::state::store::Store;

use self::plan::{Feature, Flow, HOST, Plan, Stage, Topic};
use self::site::Site;
use crate::other_software::kube_system;
use crate::services::fixture::{LIMIT, VIP, edited, nft, service, slice};
use crate::support::{NODES, Netns, TestNode, cannot_masquerade, eventually};
use crate::support::{namespace_object, node_object, pod_object};

/// A flow that takes longer on the host without Trellis is not compared.
const BASELINE_LIMIT: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    Running,
    Ipv6On,
    AllInstalled,
    Reset,
}

/// How often each comparison applied in IPv4 and in IPv6, and those that failed.
#[derive(Default)]
struct Tally {
    applied: BTreeMap<(Topic, Moment), [u32; 2]>,
    failures: Vec<String>,
}

/// One netd, and the Pods that it has attached.
struct Trellis {
    node: TestNode,
    revision: u64,
    pods: Vec<Netns>,
}

impl Trellis {
    fn start(host: &Netns, pod_network: &str) -> Self {
        let (name, address, _) = NODES[0];
        let folder = tempfile::tempdir().unwrap();
        let address = address.parse().unwrap();
        let mut node = TestNode { netns: host.clone(), name, address, folder, short_path: true, running: None };
        node.start();
        let settings = edited(kube_system(true), |json| {
            json["metadata"]["annotations"]["trellis.dev/pod-network"] = pod_network.into();
        });
        node.list(Kind::Node, nodes(None));
        node.list(Kind::Namespace, vec![namespace_object("default"), settings]);
        for kind in [Kind::NetworkPolicy, Kind::Pod].into_iter().chain(Kind::OPTIONAL) {
            node.list(kind, Vec::new());
        }
        let mut trellis = Self { node, revision: 10, pods: Vec::new() };
        trellis.serve("first", false);
        trellis
    }

    fn put(&mut self, kind: Kind, object: Incoming) {
        self.revision += 1;
        self.node.change(kind, self.revision, object);
        self.node.send(Event::Bookmark { revision: self.revision });
        self.node.settled(self.revision);
    }

    /// Starts a Pod behind a node port, so that netd has all its tables.
    fn serve(&mut self, name: &str, is_dual_stack: bool) {
        let pod = Netns::new();
        self.put(Kind::Pod, pod_object(name, "default", json!({}), None));
        self.node.hand_over(name, &pod);
        let attachment = self.node.try_attach(name).unwrap();
        assert_eq!(attachment.ipv6.is_some(), is_dual_stack, "{:?}", self.node.status().ipv6_problem);
        let address = attachment.ipv6.map_or(IpAddr::V4(attachment.address), IpAddr::V6);
        let cluster_ips = if is_dual_stack { json!([VIP, "fd43::307"]) } else { json!([VIP]) };
        self.put(Kind::Service, service("default", "web", VIP, json!({"type": "NodePort", "clusterIPs": cluster_ips})));
        let endpoints = slice("web", vec![json!({"addresses": [address], "nodeName": self.node.name})]);
        let family = if is_dual_stack { "IPv6" } else { "IPv4" };
        self.put(Kind::EndpointSlice, edited(endpoints, |json| json["addressType"] = family.into()));
        self.pods.push(pod);
    }

    fn turn_ipv6_on(&mut self) {
        for node in nodes(Some("fd42::/96,fd43::/112".parse().unwrap())) {
            self.put(Kind::Node, node);
        }
        self.serve("second", true);
    }

    /// Waits until netd has seen what was installed: it has repaired a change that was made afterwards.
    fn catch_up(&self) {
        nft(&self.node, "delete table inet trellis");
        eventually("a resync", LIMIT, || nft(&self.node, "list tables").contains("inet trellis\n"));
        self.node.status();
    }

    fn reset(mut self) {
        self.node.stop();
        let store = Store::open(self.node.folder.path()).unwrap();
        self.node.netns.run(move || trellis_netd::daemon::withdraw::withdraw(&store).unwrap());
    }
}

fn nodes(ipv6: Option<Ranges>) -> Vec<Incoming> {
    let node = |(name, address, cidr): (&str, &str, &str)| {
        edited(node_object(name, address, cidr), |json| {
            json["metadata"]["annotations"] = json!({"trellis.dev/tunnel": r#"{"device":"vxlan"}"#});
            if let Some(ranges) = &ipv6 {
                json["spec"]["podCIDRs"] = json!([cidr, ranges.pod_range(cidr.parse().unwrap())]);
            }
        })
    };
    NODES.map(node).into()
}

struct Twins {
    plan: Plan,
    baseline: Site,
    subject: Site,
}

impl Twins {
    fn install(&mut self, stage: Stage) {
        for site in [&mut self.baseline, &mut self.subject] {
            site.install(&self.plan, stage);
        }
    }

    /// The one allowed difference: as under kube-proxy, another program's translated connection is masqueraded if its
    /// mark has the bit 0x4000. It must still pass.
    fn may_be_masqueraded(&self, flow: &Flow) -> bool {
        let mut features = self.plan.installations.iter().map(|installation| installation.feature);
        flow.topic == Topic::Published
            && features.any(|feature| matches!(feature, Feature::Marks(mark) if mark & 0x4000 != 0))
    }

    fn compare(&self, moment: Moment, installed: Stage, tally: &mut Tally) {
        let flows: Vec<&Flow> = self.plan.flows.iter().filter(|flow| flow.stage <= installed).collect();
        let before = probe::all(&self.baseline, &flows, |_| BASELINE_LIMIT);
        // A flow that did not pass may pass now, unless the owner's rules forbid it.
        let (flows, before): (Vec<&Flow>, Vec<_>) = flows
            .into_iter()
            .zip(before)
            .filter(|(flow, seen)| seen.is_some() || flow.topic == Topic::Forbidden)
            .unzip();
        let limit = |flow: &Flow| if flow.topic == Topic::Forbidden { BASELINE_LIMIT } else { LIMIT };
        let after = probe::all(&self.subject, &flows, limit);
        for ((flow, before), after) in flows.into_iter().zip(before).zip(after) {
            assert!(flow.topic != Topic::Forbidden || before.is_none(), "the owner's rule has no effect: {flow}");
            tally.applied.entry((flow.topic, moment)).or_default()[usize::from(flow.dial.is_ipv6())] += 1;
            let is_same = if self.may_be_masqueraded(flow) { after.is_some() } else { before == after };
            if !is_same {
                let seed = self.plan.seed;
                tally.failures.push(format!("seed {seed}, {moment:?}: {flow}: {before:?} became {after:?}"));
            }
        }
    }
}

fn play(seed: u64, tally: &mut Tally) {
    let plan = Plan::new(seed);
    println!("{plan}");
    let mut twins = Twins { baseline: Site::new(&plan), subject: Site::new(&plan), plan };
    twins.install(Stage::BeforeTrellis);

    let mut trellis = Trellis::start(twins.subject.machine(HOST), twins.plan.pod_network);
    twins.install(Stage::AfterTrellis);
    trellis.catch_up();
    twins.compare(Moment::Running, Stage::AfterTrellis, tally);

    trellis.turn_ipv6_on();
    twins.compare(Moment::Ipv6On, Stage::AfterTrellis, tally);

    twins.install(Stage::AfterIpv6);
    trellis.catch_up();
    twins.compare(Moment::AllInstalled, Stage::AfterIpv6, tally);

    trellis.reset();
    twins.compare(Moment::Reset, Stage::AfterIpv6, tally);
}

fn seeds() -> Range<u64> {
    let Ok(seeds) = std::env::var("TRELLIS_TEST_SEEDS") else {
        return if std::env::var_os("TRELLIS_TEST_FULL").is_some() { 0..30 } else { plan::COMPLETE_SEEDS };
    };
    let (first, end) = seeds.split_once("..").expect("TRELLIS_TEST_SEEDS is FIRST..END");
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn foreign_flows_pass_as_they_do_without_trellis() {
    if cannot_masquerade("foreign_flows_pass_as_they_do_without_trellis") {
        return;
    }
    let mut tally = Tally::default();
    for seed in seeds() {
        play(seed, &mut tally);
    }
    for ((topic, moment), [ipv4, ipv6]) in &tally.applied {
        println!("{topic:?}, {moment:?}: compared {ipv4} flows in IPv4 and {ipv6} in IPv6");
    }
    assert!(tally.failures.is_empty(), "{}", tally.failures.join("\n"));
    assert!(!tally.applied.is_empty());
    if seeds().start == plan::COMPLETE_SEEDS.start && seeds().end >= plan::COMPLETE_SEEDS.end {
        for topic in Feature::available().into_iter().map(Feature::topic).chain([Topic::Lan, Topic::Published]) {
            for moment in [Moment::AllInstalled, Moment::Reset] {
                let counts = tally.applied.get(&(topic, moment)).copied().unwrap_or_default();
                assert!(!counts.contains(&0), "{topic:?} was compared {counts:?} times at {moment:?}");
            }
        }
    }
}
