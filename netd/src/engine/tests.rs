//! Decisions of the engine that need the kernel's doors, in a network namespace of each test's own.
#![allow(clippy::unwrap_used)]

use nix::sched::{CloneFlags, unshare};
use serde_json::json;

use super::*;
use crate::subsystems::pods::ATTACH_TIMEOUT;
use crate::subsystems::services;

const OLD: &str = "10.244.1.0/24";
const NEW: &str = "10.244.7.0/24";

/// Runs `act` with an engine that has not worked yet; says so when that cannot be done here.
fn with_engine(test: &str, act: impl FnOnce(Engine) + Send + 'static) {
    let run = move || {
        if unshare(CloneFlags::CLONE_NEWNET).is_err() {
            return false;
        }
        let folder = tempfile::tempdir().unwrap();
        let config = Config {
            node_name: "n1".into(),
            advertise: Ipv4Addr::new(172, 30, 0, 11),
            short_path: false,
            record_flows: true,
        };
        let (engine, _outputs) = Engine::start(config, Store::open(folder.path()).unwrap()).unwrap();
        act(engine);
        true
    };
    match std::thread::spawn(run).join() {
        Ok(true) => {}
        Ok(false) => eprintln!("SKIPPED: {test}: needs root to make network namespaces"),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

#[test]
fn connections_are_judged_again_when_somebody_changed_the_table() {
    with_engine("connections_are_judged_again_when_somebody_changed_the_table", |mut engine| {
        let look = |engine: &mut Engine| {
            engine.resync = true;
            engine.kernel_pass().unwrap();
            engine.v4.policy.connections_checked
        };
        engine.pods.ipam = Some(Ipam::new(OLD.parse().unwrap()));
        engine.listed.extend(Kind::ALL);
        assert!(look(&mut engine), "those from before the start");
        // Caution puts off the judgement, so that it is seen to be due.
        engine.listed.clear();
        assert!(look(&mut engine), "nobody changed anything");
        engine.v4.policy.nft.delete().unwrap();
        assert!(!look(&mut engine));
        assert!(engine.v4.policy.nft.read().unwrap().is_some(), "repaired");
        assert!(!look(&mut engine), "still due");
        engine.listed.extend(Kind::ALL);
        assert!(look(&mut engine));
    });
}

/// What is written to the log meanwhile.
fn logged(act: impl FnOnce()) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    let writer = Arc::new(file.reopen().unwrap());
    tracing::subscriber::with_default(tracing_subscriber::fmt().with_writer(writer).finish(), act);
    std::fs::read_to_string(file.path()).unwrap()
}

#[test]
fn tracking_has_its_settings_whoever_made_the_table() {
    with_engine("tracking_has_its_settings_whoever_made_the_table", |mut engine| {
        let file = "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait";
        engine.pods.ipam = Some(Ipam::new(OLD.parse().unwrap()));
        engine.kernel_pass().unwrap();
        for (found, left) in [("60", "3600"), ("7200", "7200")] {
            std::fs::write(file, found).unwrap();
            engine.resync = true;
            engine.kernel_pass().unwrap();
            assert_eq!(std::fs::read_to_string(file).unwrap().trim(), left);
        }
    });
}

#[test]
fn a_kernel_that_refuses_to_masquerade_is_told_of_once_and_hinders_nothing() {
    with_engine("a_kernel_that_refuses_to_masquerade_is_told_of_once_and_hinders_nothing", |mut engine| {
        use std::process::{Command, Stdio};
        // Who owns a table keeps everybody else from changing it.
        let owner = Command::new("nft").arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
        let Ok(mut owner) = owner else {
            return eprintln!("SKIPPED: a part of the engine's tests: nft is not installed");
        };
        let mut commands = owner.stdin.take().unwrap();
        std::io::Write::write_all(&mut commands, b"add table inet trellis-nat { flags owner; }\n").unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while engine.v4.masquerade.nft.read().unwrap().is_none() {
            assert!(Instant::now() < deadline, "nft makes no table that has an owner");
            std::thread::sleep(Duration::from_millis(1));
        }
        engine.pods.ipam = Some(Ipam::new(OLD.parse().unwrap()));
        let look = |engine: &mut Engine| {
            engine.resync = true;
            engine.kernel_pass().unwrap();
            assert!(!engine.needs_pass() && engine.v4.policy.nft.read().unwrap().is_some());
        };
        let log = logged(|| (0..3).for_each(|_| look(&mut engine)));
        assert_eq!(log.matches("cannot set up masquerading").count(), 1, "{log}");
        drop(commands);
        owner.wait().unwrap();
        look(&mut engine);
        assert!(engine.v4.masquerade.nft.read().unwrap().is_none(), "not asked again at once");
        engine.v4.masquerade.retry_at = None;
        look(&mut engine);
        assert!(!engine.v4.masquerade.nft.read().unwrap().unwrap().chains.is_empty(), "the positive control");
        assert_eq!(engine.repairs, 0);
    });
}

#[test]
fn a_pod_cidr_that_has_to_wait_is_told_of_once() {
    with_engine("a_pod_cidr_that_has_to_wait_is_told_of_once", |mut engine| {
        let mut ipam = Ipam::new(OLD.parse().unwrap());
        ipam.allocate("old", Duration::ZERO, 0).unwrap();
        engine.pods.ipam = Some(ipam);
        let log = logged(|| {
            for cidr in [NEW, NEW, NEW, "10.244.8.0/24", OLD, NEW, NEW] {
                let node = json!({"metadata": {"name": "n1"}, "spec": {"podCIDRs": [cidr]}});
                let json = serde_json::to_vec(&node).unwrap();
                let node = Incoming { namespace: String::new(), name: "n1".into(), json };
                engine.cluster.upsert(Kind::Node, &node).unwrap();
                engine.work();
            }
        });
        assert_eq!(log.matches("pod CIDR changed").count(), 3, "{log}");
    });
}

#[test]
fn new_pods_wait_while_the_node_has_another_pod_cidr_than_its_pods() {
    with_engine("new_pods_wait_while_the_node_has_another_pod_cidr_than_its_pods", |mut engine| {
        let object = |namespace: &str, name: &str, rest: serde_json::Value| {
            let mut json = json!({"metadata": {"name": name, "namespace": namespace, "uid": name}});
            json.as_object_mut().unwrap().extend(rest.as_object().unwrap().clone());
            Incoming { namespace: namespace.into(), name: name.into(), json: serde_json::to_vec(&json).unwrap() }
        };
        let pods = ["old", "new", "late"];
        for kind in Kind::ALL {
            let objects = match kind {
                Kind::Node => vec![object("", "n1", json!({"spec": {"podCIDRs": [NEW]}}))],
                Kind::Pod => pods.map(|pod| object("default", pod, json!({}))).into(),
                _ => Vec::new(),
            };
            assert!(engine.cluster.reset(kind, 1, &objects).is_empty());
        }
        for pod in pods {
            let netns = std::fs::File::open("/proc/thread-self/ns/net").unwrap().into();
            engine.pods.hand_over(pod.into(), netns, Rtnl::open().unwrap(), false);
        }
        let mut ipam = Ipam::new(OLD.parse().unwrap());
        ipam.allocate("old", Duration::ZERO, 0).unwrap();
        engine.pods.ipam = Some(ipam);
        let attach = |engine: &mut Engine, uid: &str, since| {
            let (reply, answer) = oneshot::channel();
            engine.pods.attaching.push(PendingAttach { uid: uid.into(), since, reply });
            answer
        };
        let now = Instant::now();
        let _old = attach(&mut engine, "old", now);
        let _new = attach(&mut engine, "new", now);
        let mut late = attach(&mut engine, "late", now.checked_sub(ATTACH_TIMEOUT).unwrap());
        let admitted = |engine: &mut Engine| {
            let ready = engine.pods.admit(&engine.cluster, 0);
            ready.into_iter().map(|attach| attach.uid).collect::<Vec<_>>()
        };
        assert_eq!(admitted(&mut engine), ["old"], "it has its address");
        assert!(matches!(late.try_recv(), Ok(Err(EngineError::PodCidrChanged(_)))));
        engine.pods.ipam = Some(Ipam::new(NEW.parse().unwrap()));
        assert_eq!(admitted(&mut engine), ["new"]);
    });
}

#[test]
fn while_pods_are_attached_only_a_changed_filter_is_looked_at_before_the_tick() {
    with_engine("while_pods_are_attached_only_a_changed_filter_is_looked_at_before_the_tick", |mut engine| {
        let looks_after = |engine: &mut Engine, event| {
            engine.last_resync = Instant::now();
            engine.on_event(event);
            std::mem::take(&mut engine.resync)
        };
        engine.pods.ipam = Some(Ipam::new(OLD.parse().unwrap()));
        engine.kernel_pass().unwrap();
        assert!(looks_after(&mut engine, Event::KernelChanged), "in quiet times");
        engine.resync_at_tick = true;
        assert!(!looks_after(&mut engine, Event::KernelChanged));
        engine.v4.policy.nft.delete().unwrap();
        assert!(looks_after(&mut engine, Event::KernelChanged));
        assert!(looks_after(&mut engine, Event::Tick));
        assert!(!looks_after(&mut engine, Event::Tick), "once");
    });
}

#[test]
fn endpoint_churn_causes_no_kernel_pass() {
    with_engine("endpoint_churn_causes_no_kernel_pass", |mut engine| {
        let change = |engine: &mut Engine, kind, json: serde_json::Value| {
            let object = Incoming { namespace: "default".into(), name: "web".into(), json: json.to_string().into() };
            engine.on_event(Event::Changed { kind, revision: 2, object });
        };
        engine.pods.ipam = Some(Ipam::new(OLD.parse().unwrap()));
        engine.on_event(Event::Listed { revision: 1, objects: Kind::ALL.map(|kind| (kind, Vec::new())).into() });
        let spec = json!({"clusterIP": "10.96.0.9", "ports": [{"port": 80}]});
        change(&mut engine, Kind::Service, json!({"metadata": {}, "spec": spec}));
        engine.check_nftables();
        engine.work();
        for n in 1..5 {
            let commits = engine.v4.services.commits();
            let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4",
                               "ports": [{"port": 80}], "endpoints": [{"addresses": [format!("10.244.2.{n}")]}]});
            change(&mut engine, Kind::EndpointSlice, slice);
            assert!(!engine.resync && !engine.needs_pass());
            engine.work();
            assert_eq!(engine.v4.services.commits(), commits + 1);
            engine.on_event(Event::NftablesChanged);
            assert!(!engine.resync, "netd's own transaction is not drift");
        }
        assert_eq!(*engine.applied.borrow(), 1, "only the required kinds advance the applied revision");
        services::open_table().unwrap().delete().unwrap();
        engine.on_event(Event::NftablesChanged);
        assert!(engine.resync, "another program's is");
        engine.work();
        assert!(services::open_table().unwrap().exists().unwrap(), "repaired");
    });
}
