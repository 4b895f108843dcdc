use k8s_openapi::jiff::Timestamp;

use super::*;

fn named(id: &str) -> WriteOptions {
    WriteOptions { request_id: id.into(), ..WriteOptions::default() }
}

#[tokio::test]
async fn a_created_object_is_stamped_and_begins_canonically() {
    let bed = Bed::new().await;
    let mut sent = pod("p");
    sent["metadata"]["uid"] = "mine".into();
    sent["metadata"]["creationTimestamp"] = "2001-01-01T00:00:00Z".into();
    sent["status"] = json!({"phase": "Running"});
    let made = bed.create(Resource::Pod, &sent).await.unwrap();
    let meta = &made["metadata"];
    assert_eq!(meta["namespace"], "default");
    assert_eq!(meta["generation"], 1);
    assert_eq!(meta["uid"].as_str().unwrap().len(), 36);
    assert_ne!(meta["creationTimestamp"], "2001-01-01T00:00:00Z");
    assert_eq!(made["status"]["phase"], "Pending");
    assert_eq!(made["status"]["qosClass"], "BestEffort");
    let stays: Vec<_> = made["spec"]["tolerations"].as_array().unwrap().iter().collect();
    assert!(stays.len() == 2 && stays.iter().all(|t| t["tolerationSeconds"] == 300), "{stays:?}");
    let answer = bed.ops.get(&admin(), &target(Resource::Pod, "p"), false).await.unwrap();
    let head = br#"{"apiVersion":"v1","kind":"Pod","metadata":{"resourceVersion":""#;
    assert!(answer.json.starts_with(head));
    assert_eq!(read(&answer), made);
}

#[tokio::test]
async fn a_name_is_taken_once() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    let error = refused(bed.create(Resource::Pod, &pod("p")).await);
    assert_eq!(error.to_string(), "pods \"p\" already exists");
}

#[tokio::test]
async fn names_are_generated_and_a_retried_create_makes_one() {
    let bed = Bed::new().await;
    let mut sent = pod("");
    sent["metadata"] = json!({"generateName": "web-"});
    let json = sent.to_string();
    let place = Target::new(Resource::Pod, "default", "");
    let go = |id: &'static str| {
        let (bed, json, place) = (&bed, &json, &place);
        async move {
            bed.ops.write(Call::new(&admin(), place, &named(id)), WriteRequest::create(json.as_bytes())).await.unwrap()
        }
    };
    let (first, again, other) = (go("r1").await, go("r1").await, go("r2").await);
    assert_eq!(read(&first), read(&again));
    assert_ne!(first.key, other.key);
    assert!(first.key.name.starts_with("web-") && first.key.name.len() == 9, "{}", first.key);
}

/// A member whose Namespace changes right before the first Pod is written.
#[derive(Default)]
struct Moving {
    inner: InMemory,
    moved: std::sync::atomic::AtomicBool,
}

impl Backend for Moving {
    fn store(&self) -> &Store {
        self.inner.store()
    }

    fn propose(&self, command: Command) -> futures::future::BoxFuture<'_, Result<Outcome, ApiError>> {
        let makes_pod = command.ops.iter().any(|op| matches!(op, Op::Put { key, .. } if key.kind == "Pod"));
        if makes_pod && !self.moved.swap(true, std::sync::atomic::Ordering::Relaxed) {
            let key = Target::new(Resource::Namespace, "", "default").key();
            let mut object = self.store().get(&key).unwrap().object.clone();
            object.index.labels.push(("moved".into(), "yes".into()));
            let put = Op::Put { key, when: trellis_store::When::Exists, object };
            let moved = Command::new(command.now_millis, vec![put]).encode().unwrap();
            self.store().apply([(1, &moved[..])]);
        }
        self.inner.propose(command)
    }

    fn read_barrier(&self) -> futures::future::BoxFuture<'_, Result<(), ApiError>> {
        self.inner.read_barrier()
    }
}

#[tokio::test]
async fn a_retried_create_makes_one_also_when_the_namespace_changed_meanwhile() {
    for meta in [json!({"generateName": "web-"}), json!({"name": "web"})] {
        let bed = Bed::on(Arc::new(Moving::default())).await;
        let mut sent = pod("");
        sent["metadata"] = meta;
        let (json, place) = (sent.to_string(), Target::new(Resource::Pod, "default", ""));
        let first = bed
            .ops
            .write(Call::new(&admin(), &place, &named("r")), WriteRequest::create(json.as_bytes()))
            .await
            .unwrap();
        // Its answer was lost.
        let again = bed
            .ops
            .write(Call::new(&admin(), &place, &named("r")), WriteRequest::create(json.as_bytes()))
            .await
            .unwrap();
        assert_eq!(read(&first), read(&again));
        assert_eq!(bed.ops.store().list_kinds(&["Pod"]).0[0].len(), 1);
    }
}

#[tokio::test]
async fn another_callers_request_id_is_another_request() {
    let bed = Bed::new().await;
    let place = Target::new(Resource::Event, "default", "");
    let event = |name: &str| {
        json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": name, "namespace": "default"},
            "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"}, "reason": "R",
            "type": "Normal"})
        .to_string()
    };
    let (one, two) = (event("one"), event("two"));
    bed.ops.write(Call::new(&agent("n1"), &place, &named("x")), WriteRequest::create(one.as_bytes())).await.unwrap();
    let made = bed
        .ops
        .write(Call::new(&agent("n2"), &place, &named("x")), WriteRequest::create(two.as_bytes()))
        .await
        .unwrap();
    assert_eq!(made.key.name, "two");
}

#[tokio::test]
async fn a_namespace_must_be_there_and_not_terminate() {
    let bed = Bed::new().await;
    let mut sent = pod("p");
    sent["metadata"]["namespace"] = "dev".into();
    let error = refused(bed.create(Resource::Pod, &sent).await);
    assert_eq!(error.to_string(), "namespaces \"dev\" not found");
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "dev"}});
    let made = bed.create(Resource::Namespace, &namespace).await.unwrap();
    assert_eq!(made["spec"]["finalizers"], json!(["kubernetes"]));
    assert_eq!(made["status"]["phase"], "Active");
    bed.create(Resource::Pod, &sent).await.unwrap();
    let gone = bed.delete(&admin(), &Target::new(Resource::Namespace, "", "dev"), None).await.unwrap();
    assert!(!gone.removed);
    let left = read(&gone.answer);
    assert_eq!(left["status"]["phase"], "Terminating");
    assert!(left["metadata"]["deletionTimestamp"].is_string());
    sent["metadata"]["name"] = "q".into();
    let error = refused(bed.create(Resource::Pod, &sent).await).to_string();
    assert!(error.contains("because it is being terminated"), "{error}");
    let kept = bed.delete(&admin(), &Target::new(Resource::Namespace, "", "default"), None).await;
    assert!(matches!(refused(kept), ApiError::Forbidden { .. }));
}

#[tokio::test]
async fn every_problem_is_told_at_once() {
    let bed = Bed::new().await;
    let sent = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "UPPER"},
        "spec": {"containers": [{"name": "a"}]}});
    match refused(bed.create(Resource::Pod, &sent).await) {
        ApiError::Invalid { causes, .. } => {
            let fields: Vec<_> = causes.iter().map(|c| c.field.as_str()).collect();
            assert!(fields.contains(&"metadata.name"), "{fields:?}");
            assert!(fields.contains(&"spec.containers[0].image"), "{fields:?}");
        }
        other => panic!("{other}"),
    }
    let wrong = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"},
        "spec": {"containers": [{"name": "a", "image": 5}]}});
    let error = refused(bed.create(Resource::Pod, &wrong).await).to_string();
    assert!(error.contains("spec.containers[0].image"), "{error}");
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "p"}});
    let error = refused(bed.create(Resource::Pod, &service).await).to_string();
    assert!(error.contains("Service"), "{error}");
}

#[tokio::test]
async fn unknown_fields_are_warned_about() {
    let bed = Bed::new().await;
    let mut sent = pod("p");
    sent["spec"]["colour"] = "red".into();
    let json = sent.to_string();
    let place = Target::new(Resource::Pod, "default", "p");
    let made = bed
        .ops
        .write(Call::new(&admin(), &place, &WriteOptions::default()), WriteRequest::create(json.as_bytes()))
        .await
        .unwrap();
    assert!(made.warnings.iter().any(|w| w.contains("spec.colour")), "{:?}", made.warnings);
}

#[tokio::test]
async fn a_dry_run_does_everything_but_store() {
    let bed = Bed::new().await;
    let dry = WriteOptions { dry_run: true, ..WriteOptions::default() };
    let place = target(Resource::Pod, "p");
    let json = pod("p").to_string();
    bed.ops.write(Call::new(&admin(), &place, &dry), WriteRequest::create(json.as_bytes())).await.unwrap();
    assert!(bed.ops.store().get(&place.key()).is_none());
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    let revision = bed.ops.store().revision();
    let patch = br#"{"metadata":{"labels":{"x":"y"}}}"#;
    bed.ops.write(Call::new(&admin(), &place, &dry), WriteRequest::merge_patch(Part::Main, patch)).await.unwrap();
    let args = DeleteArgs::default();
    bed.ops.delete(&admin(), &place, &args, &dry).await.unwrap();
    assert_eq!(bed.ops.store().revision(), revision);
}

#[tokio::test]
async fn an_update_from_an_old_revision_is_a_conflict() {
    let bed = Bed::new().await;
    let place = target(Resource::ConfigMap, "c");
    let mut object = bed.create(Resource::ConfigMap, &config_map("c", "1")).await.unwrap();
    object["data"]["k"] = "2".into();
    let text = object.to_string();
    let go = || async {
        let options = WriteOptions::default();
        bed.ops
            .write(
                Call::new(&admin(), &place, &options),
                WriteRequest::new(Action::Replace(Part::Main), text.as_bytes()),
            )
            .await
    };
    go().await.unwrap();
    let error = refused(go().await);
    assert!(matches!(error, ApiError::Conflict { .. }));
    assert!(error.to_string().contains("the object has been modified"), "{error}");
    object["metadata"]["resourceVersion"] = Value::Null;
    object["metadata"]["uid"] = "other".into();
    let text = object.to_string();
    let options = WriteOptions::default();
    let other = bed
        .ops
        .write(Call::new(&admin(), &place, &options), WriteRequest::new(Action::Replace(Part::Main), text.as_bytes()))
        .await;
    assert!(refused(other).to_string().contains("UID in precondition"));
}

#[tokio::test]
async fn a_retried_update_is_answered() {
    let bed = Bed::new().await;
    let place = target(Resource::ConfigMap, "c");
    let mut object = bed.create(Resource::ConfigMap, &config_map("c", "1")).await.unwrap();
    object["data"]["k"] = "2".into();
    let text = object.to_string();
    for _ in 0..2 {
        let (me, once) = (admin(), named("u"));
        let done = bed
            .ops
            .write(Call::new(&me, &place, &once), WriteRequest::new(Action::Replace(Part::Main), text.as_bytes()))
            .await
            .unwrap();
        assert_eq!(read(&done)["data"]["k"], "2");
    }
    for _ in 0..2 {
        let args = DeleteArgs::default();
        assert!(bed.ops.delete(&admin(), &place, &args, &named("d")).await.unwrap().removed);
    }
    let gone = bed.ops.delete(&admin(), &place, &DeleteArgs::default(), &named("e")).await;
    assert!(matches!(refused(gone), ApiError::NotFound { .. }));
}

#[tokio::test]
async fn a_retried_update_does_not_conflict_with_itself_where_it_is_heard_of_late() {
    let log = Log::default();
    let bed = Bed::on(Arc::new(Late::new(&log))).await;
    let late = Ops::new(Arc::new(Late::new(&log)), Sealer::new(pki::Key::generate()));
    let mut object = bed.create(Resource::ConfigMap, &config_map("c", "1")).await.unwrap();
    object["data"]["k"] = "2".into();
    let (place, text) = (target(Resource::ConfigMap, "c"), object.to_string());
    for ops in [&bed.ops, &late] {
        let done = ops
            .write(
                Call::new(&admin(), &place, &named("u")),
                WriteRequest::new(Action::Replace(Part::Main), text.as_bytes()),
            )
            .await
            .unwrap();
        assert_eq!(read(&done)["data"]["k"], "2");
    }
    let other = late
        .write(
            Call::new(&admin(), &place, &named("v")),
            WriteRequest::new(Action::Replace(Part::Main), text.as_bytes()),
        )
        .await;
    assert!(matches!(refused(other), ApiError::Conflict { .. }), "the control: another request");
}

#[tokio::test]
async fn a_new_object_is_deleted_also_where_the_old_one_is_still_seen_to_go() {
    let log = Log::default();
    let bed = Bed::on(Arc::new(Late::new(&log))).await;
    let late = Ops::new(Arc::new(Late::new(&log)), Sealer::new(pki::Key::generate()));
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    bed.bind("p", "n1").await;
    let place = target(Resource::Pod, "p");
    assert!(!bed.delete(&admin(), &place, None).await.unwrap().removed);
    let seen = read(&late.get(&admin(), &place, false).await.unwrap());
    assert!(seen["metadata"]["deletionTimestamp"].is_string(), "{seen}");
    assert!(bed.delete(&admin(), &place, Some(0)).await.unwrap().removed);
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    let (args, options) = (DeleteArgs::default(), WriteOptions::default());
    assert!(late.delete(&admin(), &place, &args, &options).await.unwrap().removed);
}

#[tokio::test]
async fn spec_and_status_are_written_apart() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    let place = target(Resource::Pod, "p");
    let both = json!({"metadata": {"labels": {"x": "y"}}, "status": {"phase": "Running"}});
    let main = bed.patch(&admin(), &place, Part::Main, both.clone()).await.unwrap();
    assert_eq!((&main["status"]["phase"], &main["metadata"]["labels"]["x"]), (&json!("Pending"), &json!("y")));
    let mut other = both;
    other["metadata"]["labels"]["x"] = "z".into();
    let status = bed.patch(&admin(), &place, Part::Status, other).await.unwrap();
    assert_eq!(status["status"]["phase"], "Running");
    assert_eq!(status["metadata"]["labels"]["x"], "z");
    assert_eq!(status["metadata"]["generation"], 1);
    assert!(admit::subresource(Resource::ConfigMap, "status").is_err());
}

#[tokio::test]
async fn generation_rises_with_the_spec_and_equal_writes_change_nothing() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    let place = target(Resource::Pod, "p");
    let image = json!({"spec": {"containers": [{"name": "a", "image": "i:2"}]}});
    let made = bed.patch(&admin(), &place, Part::Main, image.clone()).await.unwrap();
    assert_eq!(made["metadata"]["generation"], 2);
    let revision = bed.ops.store().revision();
    let again = bed.patch(&admin(), &place, Part::Main, image).await.unwrap();
    assert_eq!(again, made);
    assert_eq!(bed.ops.store().revision(), revision);
}

#[tokio::test]
async fn many_patches_of_one_object_all_come_through() {
    let bed = Arc::new(Bed::new().await);
    bed.create(Resource::ConfigMap, &config_map("c", "1")).await.unwrap();
    let tasks: Vec<_> = (0..20)
        .map(|i| {
            let bed = Arc::clone(&bed);
            tokio::spawn(async move {
                let patch = json!({"data": {format!("k{i}"): "v"}});
                bed.patch(&admin(), &target(Resource::ConfigMap, "c"), Part::Main, patch).await
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    let all = bed.get(&admin(), &target(Resource::ConfigMap, "c")).await.unwrap();
    assert_eq!(all["data"].as_object().unwrap().len(), 21);
}

#[tokio::test]
async fn apply_creates_configures_prunes_and_leaves_unchanged() {
    let bed = Bed::new().await;
    let place = target(Resource::ConfigMap, "c");
    let apply = |manifest: Value| {
        let (bed, place) = (&bed, &place);
        async move {
            let text = manifest.to_string();
            bed.ops
                .write(
                    Call::new(&admin(), place, &WriteOptions::default()),
                    WriteRequest::new(Action::ClientSideApply, text.as_bytes()),
                )
                .await
                .unwrap()
        }
    };
    let mut manifest = config_map("c", "1");
    manifest["data"]["old"] = "x".into();
    assert_eq!(apply(manifest.clone()).await.effect, Effect::Created);
    assert_eq!(apply(manifest.clone()).await.effect, Effect::Unchanged);
    // Somebody else's field stays, ours that is gone goes.
    bed.patch(&admin(), &place, Part::Main, json!({"data": {"theirs": "t"}})).await.unwrap();
    let done = apply(config_map("c", "2")).await;
    assert_eq!(done.effect, Effect::Configured);
    assert_eq!(read(&done)["data"], json!({"k": "2", "theirs": "t"}));
    // What `get -o yaml` wrote can be applied again.
    assert_eq!(apply(read(&done)).await.effect, Effect::Configured);
}

#[tokio::test]
async fn apply_says_where_its_manifest_is_not_all() {
    let bed = Bed::new().await;
    let place = target(Resource::ConfigMap, "c");
    let apply = async || {
        let text = config_map("c", "1").to_string();
        bed.ops
            .write(
                Call::new(&admin(), &place, &WriteOptions::default()),
                WriteRequest::new(Action::ClientSideApply, text.as_bytes()),
            )
            .await
            .unwrap()
            .warnings
    };
    let mut object = config_map("c", "1");
    object["metadata"]["finalizers"] = json!(["example.com/a"]);
    bed.create(Resource::ConfigMap, &object).await.unwrap();
    let told = apply().await;
    assert!(told.len() == 1 && told[0].contains("was not created by apply"), "{told:?}");
    assert_eq!(apply().await, Vec::<String>::new());
    bed.delete(&admin(), &place, None).await.unwrap();
    let told = apply().await;
    assert!(told.len() == 1 && told[0].contains("is being deleted"), "{told:?}");
    let again = refused(bed.create(Resource::ConfigMap, &object).await).to_string();
    assert_eq!(again, "object is being deleted: configmaps \"c\" already exists");
}

#[tokio::test]
async fn a_config_map_that_no_annotation_could_hold_is_applied() {
    let bed = Bed::new().await;
    let text = config_map("c", &"x".repeat(1_000_000)).to_string();
    for effect in [Effect::Created, Effect::Unchanged] {
        let place = target(Resource::ConfigMap, "c");
        let done = bed
            .ops
            .write(
                Call::new(&admin(), &place, &WriteOptions::default()),
                WriteRequest::new(Action::ClientSideApply, text.as_bytes()),
            )
            .await
            .unwrap();
        assert_eq!(done.effect, effect);
    }
}

#[tokio::test]
async fn a_pod_goes_at_once_or_with_its_agent() {
    let bed = Bed::new().await;
    let place = target(Resource::Pod, "p");
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    assert!(bed.delete(&admin(), &place, None).await.unwrap().removed);
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    bed.bind("p", "n1").await;
    let marked = bed.delete(&admin(), &place, None).await.unwrap();
    assert!(!marked.removed);
    let meta = read(&marked.answer)["metadata"].clone();
    assert_eq!(meta["deletionGracePeriodSeconds"], 30);
    // A longer one changes nothing, a shorter one does, counted from the first delete.
    let longer = bed.delete(&admin(), &place, Some(60)).await.unwrap();
    assert_eq!(read(&longer.answer)["metadata"], meta);
    let shorter = bed.delete(&admin(), &place, Some(5)).await.unwrap();
    let shortened = read(&shorter.answer)["metadata"].clone();
    assert_eq!(shortened["deletionGracePeriodSeconds"], 5);
    let ends = |meta: &Value| meta["deletionTimestamp"].as_str().unwrap().parse::<Timestamp>().unwrap().as_second();
    assert_eq!(ends(&shortened), ends(&meta) - 25);
    assert!(bed.delete(&agent("n1"), &place, Some(0)).await.unwrap().removed);
    assert!(bed.ops.store().get(&place.key()).is_none());
}

#[tokio::test]
async fn only_a_grace_period_that_is_asked_for_shortens_the_one_that_runs() {
    let bed = Bed::new().await;
    let place = target(Resource::Pod, "p");
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    bed.bind("p", "n1").await;
    let marked = read(&bed.delete(&admin(), &place, Some(60)).await.unwrap().answer);
    let plain = bed.delete(&admin(), &place, None).await.unwrap();
    assert_eq!((plain.removed, read(&plain.answer)), (false, marked));
    assert!(bed.delete(&admin(), &place, Some(0)).await.unwrap().removed);
}

#[tokio::test]
async fn a_finished_pod_goes_at_once() {
    let bed = Bed::new().await;
    let place = target(Resource::Pod, "p");
    for phase in ["Succeeded", "Failed"] {
        bed.create(Resource::Pod, &pod("p")).await.unwrap();
        bed.bind("p", "n1").await;
        let status = json!({"status": {"phase": phase}});
        bed.patch(&agent("n1"), &place, Part::Status, status).await.unwrap();
        assert!(bed.delete(&admin(), &place, None).await.unwrap().removed, "{phase}");
    }
}

#[tokio::test]
async fn a_node_frees_its_name_whichever_way_it_goes() {
    let bed = Bed::new().await;
    let place = Target::new(Resource::Node, "", "n1");
    let registered = crate::names::registration("n1");
    let mut node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"}});
    for held in [false, true] {
        let value = bytes::Bytes::from_static(b"{}");
        let put = Op::SysPut { key: registered.clone(), when: trellis_store::SysWhen::Absent, value };
        assert!(matches!(bed.ops.commit(None, vec![put]).await.unwrap(), Committed::Done { .. }));
        if held {
            node["metadata"]["finalizers"] = json!(["example.com/a"]);
        }
        bed.create(Resource::Node, &node).await.unwrap();
        assert_eq!(bed.delete(&admin(), &place, None).await.unwrap().removed, !held);
        assert_eq!(bed.ops.store().sys_get(&registered).is_some(), held);
        if held {
            let patch = json!({"metadata": {"finalizers": null}});
            bed.patch(&admin(), &place, Part::Main, patch).await.unwrap();
        }
        assert!(bed.ops.store().get(&place.key()).is_none() && bed.ops.store().sys_get(&registered).is_none());
    }
}

#[tokio::test]
async fn finalizers_hold_an_object_until_the_last_is_removed() {
    let bed = Bed::new().await;
    let place = target(Resource::ConfigMap, "c");
    let mut object = config_map("c", "1");
    object["metadata"]["finalizers"] = json!(["example.com/a"]);
    bed.create(Resource::ConfigMap, &object).await.unwrap();
    assert!(!bed.delete(&admin(), &place, None).await.unwrap().removed);
    assert!(!bed.delete(&admin(), &place, None).await.unwrap().removed);
    bed.get(&admin(), &place).await.unwrap();
    let patch = json!({"metadata": {"finalizers": null}});
    bed.patch(&admin(), &place, Part::Main, patch).await.unwrap();
    assert!(matches!(refused(bed.get(&admin(), &place).await), ApiError::NotFound { .. }));
}

#[tokio::test]
async fn a_repeated_write_that_ended_an_object_succeeds_and_names_it() {
    let bed = Bed::new().await;
    let place = target(Resource::ConfigMap, "c");
    let mut object = config_map("c", "1");
    object["metadata"]["finalizers"] = json!(["example.com/a"]);
    bed.create(Resource::ConfigMap, &object).await.unwrap();
    bed.delete(&admin(), &place, None).await.unwrap();
    let patch = |id: &'static str| {
        let (bed, place) = (&bed, &place);
        let text = json!({"metadata": {"finalizers": null}}).to_string();
        async move {
            bed.ops
                .write(Call::new(&admin(), place, &named(id)), WriteRequest::merge_patch(Part::Main, text.as_bytes()))
                .await
        }
    };
    let gone = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c", "namespace": "default"}});
    patch("r1").await.unwrap();
    assert_eq!(read(&patch("r1").await.unwrap()), gone);
    assert!(matches!(refused(patch("r2").await), ApiError::NotFound { .. }));
    // So does a repeated delete.
    bed.create(Resource::ConfigMap, &config_map("c", "1")).await.unwrap();
    for again in [false, true] {
        let deleted = bed.ops.delete(&admin(), &place, &DeleteArgs::default(), &named("r3")).await.unwrap();
        assert!(deleted.removed && (!again || read(&deleted.answer) == gone), "{deleted:?}");
    }
}

#[tokio::test]
async fn deletion_keeps_its_preconditions_and_waits_for_the_controller_that_orphans() {
    let bed = Bed::new().await;
    let owner = bed.create(Resource::ConfigMap, &config_map("owner", "1")).await.unwrap();
    let mut object = config_map("owned", "1");
    object["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "ConfigMap",
        "name": "owner", "uid": owner["metadata"]["uid"]}]);
    bed.create(Resource::ConfigMap, &object).await.unwrap();
    let place = target(Resource::ConfigMap, "owner");
    let options = WriteOptions::default();
    for args in [
        DeleteArgs { uid: "other".into(), ..DeleteArgs::default() },
        DeleteArgs { revision: 1, ..DeleteArgs::default() },
    ] {
        let error = refused(bed.ops.delete(&admin(), &place, &args, &options).await);
        assert!(matches!(error, ApiError::Conflict { .. }), "{error}");
    }
    let args = DeleteArgs { orphan: true, ..DeleteArgs::default() };
    let deleted = bed.ops.delete(&admin(), &place, &args, &options).await.unwrap();
    assert!(!deleted.removed && read(&deleted.answer)["metadata"]["finalizers"] == json!(["orphan"]), "{deleted:?}");
    let patch = json!({"metadata": {"finalizers": null}});
    bed.patch(&admin(), &place, Part::Main, patch).await.unwrap();
    assert!(matches!(refused(bed.get(&admin(), &place).await), ApiError::NotFound { .. }));
}

#[tokio::test]
async fn a_time_that_nobody_could_read_again_is_refused() {
    let bed = Bed::new().await;
    let event = |time: &str| {
        json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": "e"}, "lastTimestamp": time, "message": "-1",
            "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"}})
    };
    let error = refused(bed.create(Resource::Event, &event("-000001-01-01T00:00:00Z")).await);
    assert!(matches!(error, ApiError::BadRequest(_)), "{error}");
    bed.create(Resource::Event, &event("0001-01-01T00:00:00Z")).await.unwrap();
}

#[tokio::test]
async fn a_repeated_deletion_does_not_conflict_with_itself() {
    let bed = Bed::new().await;
    bed.create(Resource::Pod, &pod("p")).await.unwrap();
    bed.bind("p", "n1").await;
    let place = target(Resource::Pod, "p");
    let now = bed.ops.store().get(&place.key()).unwrap();
    let args = DeleteArgs { revision: now.revision, uid: now.object.index.uid.to_string(), ..DeleteArgs::default() };
    let first = bed.ops.delete(&admin(), &place, &args, &named("a")).await.unwrap();
    assert!(!first.removed);
    let again = bed.ops.delete(&admin(), &place, &args, &named("a")).await.unwrap();
    assert_eq!(read(&again.answer)["metadata"]["uid"], read(&first.answer)["metadata"]["uid"]);
    let another = bed.ops.delete(&admin(), &place, &args, &named("b")).await;
    assert!(matches!(another, Err(ApiError::Conflict { .. })), "{another:?}");
}

#[tokio::test]
async fn an_endless_grace_period_can_still_be_shortened() {
    let bed = Bed::new().await;
    let mut pod = pod("p");
    pod["spec"]["terminationGracePeriodSeconds"] = json!(i64::MAX);
    bed.create(Resource::Pod, &pod).await.unwrap();
    bed.bind("p", "n1").await;
    let (place, options) = (target(Resource::Pod, "p"), WriteOptions::default());
    for grace_seconds in [None, Some(60)] {
        let args = DeleteArgs { grace_seconds, ..DeleteArgs::default() };
        let deleted = bed.ops.delete(&admin(), &place, &args, &options).await.unwrap();
        let seconds = read(&deleted.answer)["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap();
        assert!(grace_seconds.is_none_or(|asked| asked == seconds), "{seconds}");
    }
}

#[tokio::test]
async fn a_secret_is_stored_sealed_and_read_in_clear() {
    let bed = Bed::new().await;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"},
        "stringData": {"password": "canary-4711"}});
    bed.create(Resource::Secret, &secret).await.unwrap();
    let place = target(Resource::Secret, "s");
    let stored = bed.ops.store().get(&place.key()).unwrap();
    assert!(stored.object.sealed);
    let text = String::from_utf8_lossy(&stored.object.json).into_owned();
    assert!(!text.contains("canary") && !text.contains("Y2FuYXJ5LTQ3MTE"), "{text}");
    let read = bed.get(&admin(), &place).await.unwrap();
    assert_eq!(read["data"]["password"], "Y2FuYXJ5LTQ3MTE=");
    // A patch opens it and seals it again.
    let patch = json!({"data": {"more": "eA=="}});
    let patched = bed.patch(&admin(), &place, Part::Main, patch).await.unwrap();
    assert_eq!(patched["data"].as_object().unwrap().len(), 2);
}

#[tokio::test]
async fn an_owner_that_is_deleted_in_the_foreground_waits_for_its_dependents() {
    let bed = Bed::new().await;
    let owner = bed.create(Resource::ConfigMap, &config_map("owner", "1")).await.unwrap();
    let place = target(Resource::ConfigMap, "owner");
    let args = DeleteArgs { foreground: true, ..DeleteArgs::default() };
    let options = WriteOptions::default();
    let mut object = config_map("owned", "1");
    object["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "ConfigMap",
        "name": "owner", "uid": owner["metadata"]["uid"]}]);
    bed.create(Resource::ConfigMap, &object).await.unwrap();
    assert!(!bed.ops.delete(&admin(), &place, &args, &options).await.unwrap().removed);
    let waiting = bed.get(&admin(), &place).await.unwrap();
    assert_eq!(waiting["metadata"]["finalizers"], json!(["foregroundDeletion"]));
    assert!(waiting["metadata"]["deletionTimestamp"].is_string());
    let alone = target(Resource::ConfigMap, "owned");
    assert!(bed.ops.delete(&admin(), &alone, &args, &options).await.unwrap().removed, "it has none");
}

#[tokio::test]
async fn apply_does_not_undo_what_it_has_not_seen() {
    let bed = Bed::new().await;
    let (place, options) = (target(Resource::ConfigMap, "c"), WriteOptions::default());
    let apply = async |object: &Value| {
        bed.ops
            .write(
                Call::new(&admin(), &place, &options),
                WriteRequest::new(Action::ClientSideApply, object.to_string().as_bytes()),
            )
            .await
            .map(|answer| answer.effect)
    };
    apply(&config_map("c", "1")).await.unwrap();
    // As `get -o yaml` prints it.
    let mut seen = bed.get(&admin(), &place).await.unwrap();
    assert_eq!(apply(&seen).await.unwrap(), Effect::Unchanged);
    bed.patch(&admin(), &place, Part::Main, json!({"data": {"other": "2"}})).await.unwrap();
    seen["data"]["other"] = json!("1");
    let refused = refused(apply(&seen).await).to_string();
    assert!(refused.contains("has been modified") && refused.contains("without metadata.resourceVersion"), "{refused}");
    seen["metadata"]["resourceVersion"] = Value::Null;
    assert_eq!(apply(&seen).await.unwrap(), Effect::Configured);
}

#[tokio::test]
async fn an_event_is_small() {
    let bed = Bed::new().await;
    let event = |bytes: usize| {
        json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": format!("e{bytes}")},
            "involvedObject": {"namespace": "default"}, "message": "x".repeat(bytes)})
    };
    bed.create(Resource::Event, &event(4_000)).await.unwrap();
    let refused = refused(bed.create(Resource::Event, &event(9_000)).await);
    assert!(matches!(refused, ApiError::TooLarge(_)), "{refused}");
}

#[tokio::test]
async fn each_deletion_of_a_terminating_object_sets_its_propagation_anew() {
    use super::super::delete::Propagation;
    let bed = Bed::new().await;
    let mut owner = config_map("owner", "");
    owner["metadata"]["finalizers"] = json!(["example.com/hold"]);
    let uid = bed.create(Resource::ConfigMap, &owner).await.unwrap()["metadata"]["uid"].take();
    let mut child = config_map("child", "");
    child["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid}]);
    bed.create(Resource::ConfigMap, &child).await.unwrap();

    let otherwise = |otherwise| DeleteArgs { otherwise, ..DeleteArgs::default() };
    let mut deleted_at = None;
    for (args, policy) in [
        (DeleteArgs::default(), None),
        (DeleteArgs { orphan: true, ..DeleteArgs::default() }, Some("orphan")),
        (DeleteArgs::default(), Some("orphan")),
        (DeleteArgs { foreground: true, ..DeleteArgs::default() }, Some("foregroundDeletion")),
        (otherwise(Propagation::OrphanByDefault), Some("foregroundDeletion")),
        (otherwise(Propagation::Background), None),
        (otherwise(Propagation::OrphanByDefault), Some("orphan")),
    ] {
        let owner = target(Resource::ConfigMap, "owner");
        bed.ops.delete(&admin(), &owner, &args, &WriteOptions::default()).await.unwrap();
        let meta = bed.get(&admin(), &owner).await.unwrap()["metadata"].take();
        let expected: Vec<&str> = ["example.com/hold"].into_iter().chain(policy).collect();
        assert_eq!(meta["finalizers"], json!(expected), "{args:?}");
        assert_eq!(*deleted_at.get_or_insert(meta["deletionTimestamp"].clone()), meta["deletionTimestamp"]);
    }
}

#[tokio::test]
async fn duplicate_owners_are_stored_once_and_impossible_metadata_is_refused() {
    let bed = Bed::new().await;
    let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": "u", "controller": true});
    let mut child = config_map("child", "");
    child["metadata"]["ownerReferences"] = json!([owner, owner]);
    let (at, json) = (target(Resource::ConfigMap, "child"), child.to_string());
    let created = bed
        .ops
        .write(Call::new(&admin(), &at, &WriteOptions::default()), WriteRequest::create(json.as_bytes()))
        .await
        .unwrap();
    assert_eq!(read(&created)["metadata"]["ownerReferences"], json!([owner]));
    assert!(created.warnings.iter().any(|warning| warning.contains("duplicate entries")), "{:?}", created.warnings);

    let other = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "o", "uid": "u"});
    let patch = json!({"metadata": {"ownerReferences": [owner, other, owner, other]}});
    let patched = bed.patch(&admin(), &at, Part::Main, patch).await.unwrap();
    assert_eq!(patched["metadata"]["ownerReferences"], json!([owner, other]));

    let event = json!({"apiVersion": "v1", "kind": "Event", "name": "e", "uid": "u"});
    for metadata in [json!({"ownerReferences": [event]}), json!({"finalizers": ["orphan", "foregroundDeletion"]})] {
        let refusal = refused(bed.patch(&admin(), &at, Part::Main, json!({"metadata": metadata})).await);
        assert!(matches!(refusal, ApiError::Invalid { .. }), "{refusal}");
    }
}

#[tokio::test]
async fn field_options_decide_how_a_replace_or_merge_patch_is_judged() {
    let bed = Bed::new().await;
    let (caller, place, options) = (admin(), target(Resource::ConfigMap, "c"), WriteOptions::default());
    let call = Call::new(&caller, &place, &options);
    let fields = FieldOptions::default();
    let mistyped = br#"{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": 1}"#;
    let replace = WriteRequest::new(Action::Replace(Part::Main), mistyped);
    let patch = WriteRequest::merge_patch(Part::Main, mistyped);
    let managed_replace = WriteRequest { fields: Some(&fields), ..replace };
    let managed_patch = WriteRequest { fields: Some(&fields), ..patch };

    assert!(matches!(bed.ops.write(call, replace).await, Err(ApiError::Invalid { .. })));
    assert!(matches!(bed.ops.write(call, managed_replace).await, Err(ApiError::NotFound { .. })));

    bed.create(Resource::ConfigMap, &config_map("c", "1")).await.unwrap();
    assert!(matches!(bed.ops.write(call, managed_replace).await, Err(ApiError::BadRequest(_))));
    assert!(matches!(bed.ops.write(call, patch).await, Err(ApiError::Invalid { .. })));
    assert!(matches!(bed.ops.write(call, managed_patch).await, Err(ApiError::Unprocessable(_))));
}
