use super::*;

fn forbidden<T: std::fmt::Debug>(result: Result<T, ApiError>) {
    let error = refused(result);
    assert!(matches!(error, ApiError::Forbidden { .. }), "{error}");
}

fn node(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name},
        "status": {"addresses": [{"type": "InternalIP", "address": "172.30.0.11"}]}})
}

async fn listed(bed: &Bed, caller: &Caller, kind: Resource, network: bool) -> Result<Vec<String>, ApiError> {
    let args = ListArgs { network, ..ListArgs::default() };
    let all = bed.ops.list(caller, &Target::new(kind, "", ""), &args).await?;
    Ok(all.items.into_iter().map(|i| i.key.name).collect())
}

#[tokio::test]
async fn an_agent_sees_and_ends_its_own_pods_alone() {
    let bed = Bed::new().await;
    for (name, on) in [("mine", "n1"), ("theirs", "n2")] {
        bed.create(Resource::Pod, &pod(name)).await.unwrap();
        bed.bind(name, on).await;
    }
    let me = agent("n1");
    assert_eq!(listed(&bed, &me, Resource::Pod, false).await.unwrap(), ["mine"]);
    bed.get(&me, &target(Resource::Pod, "mine")).await.unwrap();
    forbidden(bed.get(&me, &target(Resource::Pod, "theirs")).await);
    let running = json!({"status": {"phase": "Running"}});
    let (mine, theirs) = (target(Resource::Pod, "mine"), target(Resource::Pod, "theirs"));
    bed.patch(&me, &mine, Part::Status, running.clone()).await.unwrap();
    forbidden(bed.patch(&me, &theirs, Part::Status, running.clone()).await);
    forbidden(bed.patch(&me, &mine, Part::Main, running).await);
    forbidden(bed.create_as(&me, Resource::Pod, &pod("new")).await);
    // Only what terminates, only with grace 0.
    forbidden(bed.delete(&me, &mine, Some(0)).await);
    bed.delete(&admin(), &mine, None).await.unwrap();
    bed.delete(&admin(), &theirs, None).await.unwrap();
    forbidden(bed.delete(&me, &mine, None).await);
    forbidden(bed.delete(&me, &theirs, Some(0)).await);
    assert!(bed.delete(&me, &mine, Some(0)).await.unwrap().removed);
}

#[tokio::test]
async fn a_request_id_that_was_used_before_opens_nothing() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("theirs")).await.unwrap();
    bed.bind("theirs", "n2").await;
    let (me, theirs) = (agent("n1"), target(Resource::Pod, "theirs"));
    let once = WriteOptions { request_id: "x".into(), ..WriteOptions::default() };
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e", "namespace": "default"},
        "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"}, "reason": "R", "type": "Normal"});
    bed.ops
        .write(Call::new(&me, &target(Resource::Event, "e"), &once), WriteRequest::create(event.to_string().as_bytes()))
        .await
        .unwrap();
    forbidden(bed.ops.write(Call::new(&me, &theirs, &once), WriteRequest::merge_patch(Part::Status, b"{}")).await);
    let now = DeleteArgs { grace_seconds: Some(0), ..DeleteArgs::default() };
    forbidden(bed.ops.delete(&me, &theirs, &now, &once).await);
    // Nor does a create answer what another request made.
    bed.create(Resource::Node, &node("n1")).await.unwrap();
    let again = bed
        .ops
        .write(
            Call::new(&me, &Target::new(Resource::Node, "", ""), &once),
            WriteRequest::create(node("n1").to_string().as_bytes()),
        )
        .await;
    assert!(matches!(refused(again), ApiError::AlreadyExists { .. }));
}

#[tokio::test]
async fn an_agents_watch_is_of_its_own_pods() {
    let bed = Bed::new().await;
    for (name, on) in [("mine", "n1"), ("theirs", "n2")] {
        bed.create(Resource::Pod, &pod(name)).await.unwrap();
        bed.bind(name, on).await;
    }
    let all = Target::new(Resource::Pod, "", "");
    // Asking for another node's does not help.
    for field_selector in ["", "spec.nodeName=n2"] {
        let args = WatchArgs { field_selector: field_selector.into(), ..WatchArgs::default() };
        let mut watch = bed.ops.watch(&agent("n1"), &all, &args).await.unwrap();
        let mut seen = Vec::new();
        while let WatchItem::Change(_, answer) = watch.next().await.unwrap() {
            seen.push(answer.key.name);
        }
        let expected: &[&str] = if field_selector.is_empty() { &["mine"] } else { &[] };
        assert_eq!(seen, expected);
    }
}

#[tokio::test]
async fn apply_does_not_tell_an_agent_what_there_is() {
    let bed = Bed::new().await;
    let secret =
        |name: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": {"k": "dg=="}});
    bed.create(Resource::Secret, &secret("s-1")).await.unwrap();
    let told = async |name: &str| {
        let (place, manifest) = (target(Resource::Secret, name), secret(name).to_string());
        let done = bed
            .ops
            .write(
                Call::new(&agent("n1"), &place, &WriteOptions::default()),
                WriteRequest::new(Action::ClientSideApply, manifest.as_bytes()),
            )
            .await;
        refused(done).to_string().replace(name, "")
    };
    assert_eq!(told("s-1").await, told("s-2").await);
}

#[tokio::test]
async fn an_agent_reads_what_its_pods_refer_to() {
    let bed = Bed::new().await;
    for name in ["used", "unused"] {
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
            "data": {"k": "dg=="}});
        bed.create(Resource::Secret, &secret).await.unwrap();
        bed.create(Resource::ConfigMap, &config_map(name, "x")).await.unwrap();
    }
    let mut p = pod("p");
    p["spec"]["containers"][0]["envFrom"] =
        json!([{"secretRef": {"name": "used"}}, {"configMapRef": {"name": "used"}}]);
    bed.create(Resource::Pod, &p).await.unwrap();
    forbidden(bed.get(&agent("n1"), &target(Resource::Secret, "used")).await);
    bed.bind("p", "n1").await;
    for kind in [Resource::Secret, Resource::ConfigMap] {
        bed.get(&agent("n1"), &target(kind, "used")).await.unwrap();
        forbidden(bed.get(&agent("n1"), &target(kind, "unused")).await);
        forbidden(bed.get(&agent("n2"), &target(kind, "used")).await);
        forbidden(listed(&bed, &agent("n1"), kind, false).await);
        let all = Target::new(kind, "default", "");
        let watch = bed.ops.watch(&agent("n1"), &all, &WatchArgs::default()).await;
        forbidden(watch.map(|_| "a watch"));
    }
    // A watch of one ends with the Pod that refers to it.
    let one = target(Resource::ConfigMap, "used");
    let mut watch = bed.ops.watch(&agent("n1"), &one, &WatchArgs::default()).await.unwrap();
    assert!(matches!(watch.next().await.unwrap(), WatchItem::Change(WatchKind::Added, _)));
    assert!(matches!(watch.next().await.unwrap(), WatchItem::Bookmark(_)));
    bed.delete(&admin(), &target(Resource::Pod, "p"), Some(0)).await.unwrap();
    let patch = json!({"data": {"k": "after"}});
    bed.patch(&admin(), &one, Part::Main, patch).await.unwrap();
    forbidden(watch.next().await);
}

#[tokio::test]
async fn an_agent_registers_its_own_node_and_decides_little_about_it() {
    let bed = Bed::new().await;
    let me = agent("n1");
    forbidden(bed.create_as(&me, Resource::Node, &node("n2")).await);
    // Nor one whose name the server is to make up.
    let mut nameless = node("");
    nameless["metadata"] = json!({"generateName": "n"});
    forbidden(bed.create_as(&me, Resource::Node, &nameless).await);
    forbidden(bed.create_as(&netd("n1"), Resource::Node, &nameless).await);
    bed.create(Resource::Node, &nameless).await.unwrap();
    let mut greedy = node("n1");
    greedy["spec"] = json!({"podCIDR": "10.244.0.0/16"});
    forbidden(bed.create_as(&me, Resource::Node, &greedy).await);
    for held in [
        json!({"finalizers": ["example.com/stay"]}),
        json!({"ownerReferences": [{"apiVersion": "v1", "kind": "Node", "name": "n2", "uid": "u"}]}),
        json!({"labels": {"node-restriction.kubernetes.io/a": "b"}}),
        json!({"labels": {"x.node-restriction.kubernetes.io/a": "b"}}),
    ] {
        let mut greedy = node("n1");
        greedy["metadata"].as_object_mut().unwrap().extend(held.as_object().unwrap().clone());
        forbidden(bed.create_as(&me, Resource::Node, &greedy).await);
    }
    let mut tainted = node("n1");
    tainted["spec"] = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]});
    let made = bed.create_as(&me, Resource::Node, &tainted).await.unwrap();
    assert_eq!(made["status"]["addresses"][0]["address"], "172.30.0.11");
    bed.create(Resource::Node, &node("n2")).await.unwrap();
    assert_eq!(listed(&bed, &me, Resource::Node, false).await.unwrap(), ["n1"]);
    let own = Target::new(Resource::Node, "", "n1");
    let ready = json!({"status": {"nodeInfo": {"architecture": "amd64", "bootID": "", "containerRuntimeVersion": "", "kernelVersion": "", "kubeProxyVersion": "", "kubeletVersion": "", "machineID": "", "operatingSystem": "linux", "osImage": "", "systemUUID": ""}}});
    bed.patch(&me, &own, Part::Status, ready.clone()).await.unwrap();
    let label = json!({"metadata": {"labels": {"disk": "ssd"}}});
    bed.patch(&me, &own, Part::Main, label.clone()).await.unwrap();
    for bad in [
        json!({"spec": {"taints": null}}),
        json!({"spec": {"unschedulable": true}}),
        json!({"metadata": {"labels": {"node-restriction.kubernetes.io/a": "b"}}}),
        json!({"metadata": {"labels": {"x.node-restriction.kubernetes.io/a": "b"}}}),
        json!({"metadata": {"finalizers": ["example.com/stay"]}}),
    ] {
        forbidden(bed.patch(&me, &own, Part::Main, bad).await);
    }
    let elsewhere = json!({"metadata": {"labels": {"node.kubernetes.io/a": "b"}}});
    bed.patch(&me, &own, Part::Main, elsewhere).await.unwrap();
    let other = Target::new(Resource::Node, "", "n2");
    forbidden(bed.get(&me, &other).await);
    forbidden(bed.patch(&me, &other, Part::Status, ready).await);
    forbidden(bed.patch(&me, &other, Part::Main, label).await);
    forbidden(bed.delete(&me, &own, None).await);
    // Nor does it go by losing what holds it.
    let stay = json!({"metadata": {"finalizers": ["example.com/stay"]}});
    bed.patch(&admin(), &own, Part::Main, stay).await.unwrap();
    assert!(!bed.delete(&admin(), &own, None).await.unwrap().removed);
    let free = json!({"metadata": {"finalizers": null}});
    forbidden(bed.patch(&me, &own, Part::Main, free.clone()).await);
    bed.get(&me, &own).await.unwrap();
    bed.patch(&admin(), &own, Part::Main, free).await.unwrap();
    assert!(matches!(refused(bed.get(&admin(), &own).await), ApiError::NotFound { .. }));
}

#[tokio::test]
async fn only_the_agent_of_a_member_labels_its_node_and_only_with_that_role() {
    const ROLE: &str = trellis_model::node_labels::CONTROL_PLANE;
    let bed = Bed::new().await;
    let record =
        Op::SysPut { key: crate::names::member("m"), when: trellis_store::SysWhen::Always, value: "{}".into() };
    bed.ops.backend().propose(Command::new(1, vec![record])).await.unwrap();
    let labelled = |name: &str, label: &str| {
        let mut node = node(name);
        node["metadata"]["labels"] = json!({label: ""});
        node
    };
    let change = |label: &str, value: Value| json!({"metadata": {"labels": {label: value}}});
    let (worker, own) = (agent("w"), Target::new(Resource::Node, "", "w"));
    let restricted = [ROLE, "node-role.kubernetes.io/worker", "kubernetes.io/role", "a.k8s.io/b"];
    for label in restricted {
        forbidden(bed.create_as(&worker, Resource::Node, &labelled("w", label)).await);
    }
    bed.create_as(&worker, Resource::Node, &labelled("w", "topology.kubernetes.io/zone")).await.unwrap();
    for label in restricted {
        let (json, options) = (labelled("w", label).to_string(), WriteOptions::default());
        forbidden(
            bed.ops
                .write(
                    Call::new(&worker, &own, &options),
                    WriteRequest::new(Action::Replace(Part::Main), json.as_bytes()),
                )
                .await,
        );
        forbidden(
            bed.ops
                .write(Call::new(&worker, &own, &options), WriteRequest::new(Action::ClientSideApply, json.as_bytes()))
                .await,
        );
        forbidden(bed.patch(&worker, &own, Part::Main, change(label, "".into())).await);
        let reported = bed.patch(&worker, &own, Part::Status, change(label, "".into())).await.unwrap();
        assert!(reported["metadata"]["labels"].get(label).is_none(), "{reported}");

        // What an administrator has set does not stand in the agent's way, and stays.
        bed.patch(&admin(), &own, Part::Main, change(label, "a".into())).await.unwrap();
        bed.patch(&worker, &own, Part::Main, change("disk", label.len().to_string().into())).await.unwrap();
        forbidden(bed.patch(&worker, &own, Part::Main, change(label, "b".into())).await);
        forbidden(bed.patch(&worker, &own, Part::Main, change(label, Value::Null)).await);
        bed.patch(&admin(), &own, Part::Main, change(label, Value::Null)).await.unwrap();
    }

    let (member, own) = (agent("m"), Target::new(Resource::Node, "", "m"));
    bed.create_as(&member, Resource::Node, &labelled("m", ROLE)).await.unwrap();
    forbidden(bed.patch(&member, &own, Part::Main, change(ROLE, Value::Null)).await);
    bed.patch(&admin(), &own, Part::Main, change(ROLE, Value::Null)).await.unwrap();
    bed.patch(&member, &own, Part::Main, change(ROLE, "".into())).await.unwrap();
    forbidden(bed.patch(&member, &own, Part::Main, change(restricted[1], "".into())).await);
}

#[tokio::test]
async fn an_agent_sets_no_config_source_and_no_resource_claims() {
    let bed = Bed::new().await;
    let mut configured = node("n1");
    configured["spec"] =
        json!({"configSource": {"configMap": {"namespace": "a", "name": "b", "kubeletConfigKey": "c"}}});
    forbidden(bed.create_as(&agent("n1"), Resource::Node, &configured).await);
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    bed.bind("p", "n1").await;
    let claims = json!({"status": {"resourceClaimStatuses": [{"name": "a", "resourceClaimName": "b"}]}});
    forbidden(bed.patch(&agent("n1"), &target(Resource::Pod, "p"), Part::Status, claims).await);
}

#[tokio::test]
async fn an_agent_cannot_have_connections_reset() {
    let bed = Bed::new().await;
    bed.create_as(&agent("n1"), Resource::Node, &node("n1")).await.unwrap();
    let own = Target::new(Resource::Node, "", "n1");
    let lost = json!({"metadata": {"annotations": {trellis_model::lost_pods::ANNOTATION: r#"{"hostPorts":[22]}"#}}});
    forbidden(bed.patch(&agent("n1"), &own, Part::Main, lost.clone()).await);
    bed.patch(&admin(), &own, Part::Main, lost).await.unwrap();
    bed.patch(&agent("n1"), &own, Part::Main, json!({"metadata": {"labels": {"a": "b"}}})).await.unwrap();
}

#[tokio::test]
async fn a_netd_reads_the_network_and_writes_nothing() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    bed.bind("p", "n2").await;
    bed.create(Resource::Node, &node("n2")).await.unwrap();
    let me = netd("n1");
    assert_eq!(listed(&bed, &me, Resource::Node, false).await.unwrap(), ["n2"]);
    assert_eq!(listed(&bed, &me, Resource::Namespace, false).await.unwrap(), ["default"]);
    assert_eq!(listed(&bed, &me, Resource::Pod, true).await.unwrap(), ["p"]);
    forbidden(listed(&bed, &me, Resource::Pod, false).await);
    let one = bed.get(&me, &target(Resource::Pod, "p")).await.unwrap();
    assert!(one["spec"]["containers"][0]["image"].is_null(), "{one}");
    for kind in [Resource::Secret, Resource::ConfigMap, Resource::Event, Resource::Deployment] {
        forbidden(listed(&bed, &me, kind, false).await);
    }
    forbidden(bed.create_as(&me, Resource::Node, &node("n1")).await);
    forbidden(bed.delete(&me, &target(Resource::Pod, "p"), Some(0)).await);
    let patch = json!({"status": {"phase": "Failed"}});
    forbidden(bed.patch(&me, &target(Resource::Pod, "p"), Part::Status, patch).await);
}

#[tokio::test]
async fn an_agent_updates_only_the_events_of_its_node() {
    let bed = Bed::new().await;
    let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e", "namespace": "default"},
        "involvedObject": {"namespace": "default"}, "source": {"host": "n1"}, "count": 1});
    bed.create_as(&agent("n1"), Resource::Event, &event).await.unwrap();
    let target = target(Resource::Event, "e");
    let updated = bed.patch(&agent("n1"), &target, Part::Main, json!({"count": 2})).await.unwrap();
    assert_eq!(updated["count"], 2);
    for patch in [json!({}), json!({"source": {"host": "n2"}})] {
        forbidden(bed.patch(&agent("n2"), &target, Part::Main, patch).await);
    }
}

#[tokio::test]
async fn only_a_member_with_quorum_denies_a_user() {
    use crate::auth::{User, UserInfo, access_to};

    struct Isolated(InMemory);
    impl Backend for Isolated {
        fn store(&self) -> &Store {
            self.0.store()
        }
        fn propose(&self, command: Command) -> BoxFuture<'_, Result<Outcome, ApiError>> {
            self.0.propose(command)
        }
        fn read_barrier(&self) -> BoxFuture<'_, Result<(), ApiError>> {
            Box::pin(std::future::ready(Err(ApiError::Unavailable { why: "no quorum".into(), leader: None })))
        }
    }
    let user = Caller::User(User::new(UserInfo::authenticated("tenant".into(), Vec::new())));
    let pods = target(Resource::Pod, "");
    let access = access_to("list", &pods, "");
    forbidden(Bed::new().await.ops.authorize(&user, &access).await);

    let isolated = Ops::new(Arc::new(Isolated(InMemory::new())), Sealer::new(pki::Key::generate()));
    let error = refused(isolated.authorize(&user, &access).await);
    assert!(matches!(error, ApiError::Unavailable { .. }), "{error}");
    assert_eq!(isolated.auth().decide(&user, &access).await, None);
}
