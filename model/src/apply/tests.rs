#![allow(clippy::unwrap_used, missing_docs)]
use super::*;
use proptest::prelude::*;
use serde_json::json;

fn deployment(spec: Value) -> Value {
    json!({"apiVersion":"apps/v1","kind":"Deployment","metadata":{"name":"a"},"spec":spec})
}
fn template(pod: Value) -> Value {
    deployment(json!({"template":{"spec":pod}}))
}
fn pod_of(v: &Value) -> &Value {
    &v["spec"]["template"]["spec"]
}
fn merged(last: Value, live: Value, new: Value) -> Value {
    three_way(Resource::Deployment, Some(&last), &live, &new)
}

#[test]
fn what_others_set_stays_and_what_left_the_manifest_goes() {
    let last = deployment(json!({"replicas":3,"minReadySeconds":5}));
    let live = deployment(json!({"replicas":7,"minReadySeconds":5,"paused":true}));
    let new = deployment(json!({"replicas":3}));
    assert_eq!(merged(last, live, new)["spec"], json!({"replicas":3,"paused":true}));
}

#[test]
fn null_removes() {
    let live = deployment(json!({"replicas":7,"paused":true}));
    let new = deployment(json!({"paused":null}));
    assert_eq!(merged(json!({}), live, new)["spec"], json!({"replicas":7}));
}

#[test]
fn containers_merge_by_name() {
    let last = template(json!({"containers":[{"name":"a","image":"1"},{"name":"gone","image":"1"}]}));
    let live = template(json!({"containers":[
        {"name":"a","image":"1","imagePullPolicy":"Always"},{"name":"injected","image":"9"},{"name":"gone","image":"1"}]}));
    let new = template(json!({"containers":[{"name":"b","image":"2"},{"name":"a","image":"2"}]}));
    assert_eq!(
        pod_of(&merged(last, live, new)),
        &json!({"containers":[{"name":"injected","image":"9"},{"name":"b","image":"2"},
            {"name":"a","image":"2","imagePullPolicy":"Always"}]})
    );
}

#[test]
fn inner_lists() {
    let c = |v: Value| template(json!({"containers":[v]}));
    let last = c(json!({"name":"a","env":[{"name":"X","value":"1"}],"args":["a"]}));
    let live = c(json!({"name":"a","args":["a"],"env":[{"name":"X","value":"1"},{"name":"Y","value":"2"}],
        "ports":[{"containerPort":53,"protocol":"TCP"},{"containerPort":53,"protocol":"UDP"}]}));
    let new = c(json!({"name":"a","args":["b","c"],"env":[{"name":"Z","value":"3"}],
        "ports":[{"containerPort":53,"name":"dns"}]}));
    let got = merged(last, live, new);
    let got = &pod_of(&got)["containers"][0];
    assert_eq!(got["args"], json!(["b", "c"]));
    assert_eq!(got["env"], json!([{"name":"Y","value":"2"},{"name":"Z","value":"3"}]));
    assert_eq!(
        got["ports"],
        json!([{"containerPort":53,"protocol":"TCP","name":"dns"},{"containerPort":53,"protocol":"UDP"}])
    );
}

#[test]
fn unions_change_their_member() {
    let last = deployment(json!({"strategy":{"type":"RollingUpdate"}}));
    let live = deployment(json!({"strategy":{"type":"RollingUpdate","rollingUpdate":{"maxSurge":"25%"}}}));
    let new = deployment(json!({"strategy":{"type":"Recreate"}}));
    assert_eq!(merged(last, live, new)["spec"]["strategy"], json!({"type":"Recreate"}));
    let v = |v: Value| template(json!({"volumes":[v]}));
    let got = merged(
        v(json!({"name":"v","emptyDir":{}})),
        v(json!({"name":"v","emptyDir":{}})),
        v(json!({"name":"v","configMap":{"name":"c"}})),
    );
    assert_eq!(pod_of(&got)["volumes"], json!([{"name":"v","configMap":{"name":"c"}}]));
}

fn with_list(field: &str, items: Value) -> Value {
    template(json!({"containers": [{"name": "c", field: items}]}))
}

fn merged_list(field: &str, [last, live, new]: [Value; 3]) -> Value {
    let got = merged(with_list(field, last), with_list(field, live), with_list(field, new));
    pod_of(&got)["containers"][0][field].clone()
}

/// The orders are those of kubectl 1.34. Each letter is a variable.
#[test]
fn lists_take_kubectls_order() {
    let env = |names: &str| names.chars().map(|name| json!({"name": name})).collect::<Value>();
    for (versions, want) in [
        (["A", "AI", "AB"], "ABI"),
        (["AB", "ABI", "ACD"], "AICD"),
        (["AB", "AIB", "AB"], "AIB"),
        (["AB", "AIB", "BA"], "IBA"),
        (["AB", "AIB", ""], "I"),
    ] {
        assert_eq!(merged_list("env", versions.map(env)), env(want), "{versions:?}");
    }
}

#[test]
fn items_that_share_a_key_are_all_kept() {
    let tcp = json!({"containerPort": 53});
    let stored = json!({"containerPort": 53, "protocol": "TCP", "hostPort": 1});
    let udp = json!({"containerPort": 53, "protocol": "UDP"});
    let both = json!([stored, udp]);
    assert_eq!(merged_list("ports", [json!([tcp]), json!([stored]), json!([tcp, udp])]), both);
    assert_eq!(merged_list("ports", [json!([tcp, udp]), both.clone(), json!([tcp, udp])]), both);
    assert_eq!(merged_list("ports", [json!([tcp, udp]), both, json!([udp])]), json!([udp]));

    let env = |last: &str| json!([{"name": "A", "value": "1"}, {"name": "B"}, {"name": "A", "value": last}]);
    assert_eq!(merged_list("env", [env("2"), env("2"), env("3")]), env("3"));
    let keyless = json!([{"name": "A"}, {"value": "1"}]);
    assert_eq!(merged_list("env", [json!([]), json!([{"name": "A"}]), keyless.clone()]), keyless);
    assert_eq!(merged_list("env", [json!([]), keyless, json!([7])]), json!([7]));
}

#[test]
fn a_custom_resource_gets_a_merge_patch() {
    let last = json!({"spec": {"gone": 1, "unset": null, "cleared": 1}});
    let live = json!({"spec": {"gone": 1, "unset": 2, "cleared": 1, "theirs": 1, "list": [{"name": "a"}]}});
    let new = json!({"spec": {"unset": null, "cleared": null, "$patch": "x", "list": [{"name": "b"}]}});
    let got = updated_object(None, Some(&last), &live, &new).unwrap();
    assert_eq!(got["spec"], json!({"unset": 2, "theirs": 1, "$patch": "x", "list": [{"name": "b"}]}));
}

#[test]
fn a_secret_loses_only_the_keys_that_left_its_manifest() {
    let last = json!({"stringData": {"pw": "a", "moved": "b"}});
    let live = json!({"data": {"pw": "YQ==", "moved": "Yg==", "theirs": "Yw=="}});
    let data = |new: Value| three_way(Resource::Secret, Some(&last), &live, &new)["data"].take();
    assert_eq!(data(json!({"stringData": {"pw": null}, "data": {"moved": "Yg=="}})), live["data"]);
    assert_eq!(data(json!({"stringData": null})), live["data"]);
    assert_eq!(data(json!({})), json!({"theirs": "Yw=="}));
    let mistyped = three_way(Resource::Secret, Some(&last), &live, &json!({"stringData": {"pw": 1}}));
    assert_eq!((&mistyped["stringData"], &mistyped["data"]), (&json!({"pw": 1}), &live["data"]));
}

#[test]
fn finalizers_are_a_set() {
    let m = |f: Value| json!({"metadata":{"name":"a","finalizers":f}});
    let got = merged(m(json!(["mine"])), m(json!(["mine", "theirs"])), m(json!(["new"])));
    assert_eq!(got["metadata"]["finalizers"], json!(["new", "theirs"]));
}

#[test]
fn what_the_server_owns_is_left_alone() {
    let live =
        json!({"metadata":{"name":"a","uid":"u","creationTimestamp":"t","resourceVersion":"7"},"status":{"x":1}});
    let new = json!({"metadata":{"name":"a","creationTimestamp":null},"status":{}});
    assert_eq!(merged(new.clone(), live.clone(), new), live);
}

#[test]
fn the_annotation_holds_the_manifest() {
    let manifest = json!({"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"data":{"k":"v"}});
    let created = annotated(&manifest);
    assert_eq!(last_applied(&created), Some(manifest.clone()));
    assert_eq!(apply(Resource::ConfigMap, &created, &manifest), created);
    assert_eq!(annotated(&created), created, "the annotation never holds itself");
    let less = json!({"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"}});
    let after = apply(Resource::ConfigMap, &created, &less);
    assert_eq!(after.get("data"), None);
    assert_eq!(last_applied(&after), Some(less));
}

#[test]
fn the_annotation_is_spelt_as_by_kubectl_and_an_older_one_stays() {
    let manifest = json!({"metadata": {"name": "a"}, "data": {"k": "<"}});
    let created = new_object(&manifest);
    let text = "{\"data\":{\"k\":\"\\u003c\"},\"metadata\":{\"annotations\":{},\"name\":\"a\"}}\n";
    assert_eq!(created["metadata"]["annotations"][LAST_APPLIED], text);
    for live in [created, annotated(&manifest)] {
        assert_eq!(updated_object(Some(Resource::ConfigMap), Some(&manifest), &live, &manifest).unwrap(), live);
    }
}

#[test]
fn texts_are_merged_as_the_object_holds_them() {
    let secret = |fields: Value| {
        let mut secret = json!({"apiVersion":"v1","kind":"Secret","metadata":{"name":"a"}});
        secret.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        secret
    };
    let last = secret(json!({"stringData":{"kept":"a","gone":"b","empty":null}}));
    let mut live = secret(json!({"data":{"kept":"YQ==","gone":"Yg==","empty":"","theirs":"Yw=="}}));
    live["metadata"]["annotations"] = json!({LAST_APPLIED: last.to_string()});
    assert_eq!(apply(Resource::Secret, &live, &last)["data"], live["data"]);
    let got = apply(Resource::Secret, &live, &secret(json!({"stringData":{"kept":"b","empty":null}})));
    assert_eq!(got["data"], json!({"kept":"Yg==","empty":"","theirs":"Yw=="}));
    assert_eq!(got.get("stringData"), None);

    let map = json!({"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"data":{"HOST":null}});
    let mut live = annotated(&map);
    live["data"]["HOST"] = json!("");
    assert_eq!(apply(Resource::ConfigMap, &live, &map), live, "as release 0.8.0 created it");
    live["data"]["HOST"] = json!("set");
    assert_eq!(apply(Resource::ConfigMap, &live, &map)["data"], json!({}));
    assert_eq!(new_object(&map)["data"], json!({}));
}

#[test]
fn a_large_manifest_is_noted_without_its_long_texts() {
    let map = |keys: &[&str]| {
        let data: Map<String, Value> = keys.iter().map(|k| ((*k).to_owned(), json!("x".repeat(300_000)))).collect();
        json!({"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"data":data})
    };
    let created = annotated(&map(&["a", "b"]));
    assert!(created["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap().len() < 1000);
    assert_eq!(apply(Resource::ConfigMap, &created, &map(&["a", "b"])), created);
    assert_eq!(apply(Resource::ConfigMap, &created, &map(&["b"])), annotated(&map(&["b"])), "what is gone is known");
}

#[test]
fn many_short_values_are_noted_as_their_keys() {
    let map = |count: usize| {
        let data: Map<String, Value> = (0..count).map(|i| (format!("key-{i}"), json!("x".repeat(100)))).collect();
        json!({"apiVersion":"v1","kind":"ConfigMap","metadata":{"name":"a"},"data":data})
    };
    let created = annotated(&map(3_000));
    assert!(created["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap().len() < 64 * 1024);
    assert_eq!(apply(Resource::ConfigMap, &created, &map(2_000)), annotated(&map(2_000)), "what is gone is known");
}

fn scalar() -> impl Strategy<Value = Value> {
    prop_oneof![Just(Value::Null), any::<bool>().prop_map(Value::from), (0..3_i64).prop_map(Value::from)]
}
fn container() -> impl Strategy<Value = Value> {
    ("[abc]", prop::option::of("[xy]"), prop::collection::vec("[pq]", 0..3), scalar()).prop_map(
        |(name, image, env, tty)| {
            let mut env = env;
            env.sort();
            env.dedup();
            let env: Vec<Value> = env.into_iter().map(|n| json!({"name": n, "value": "1"})).collect();
            json!({"name": name, "image": image, "env": env, "tty": tty})
        },
    )
}
fn manifest() -> impl Strategy<Value = Value> {
    (prop::collection::vec(container(), 0..4), scalar(), prop::collection::btree_map("[ab]", "[12]", 0..3)).prop_map(
        |(mut containers, replicas, labels)| {
            containers.sort_by_key(|c| c["name"].to_string());
            containers.dedup_by_key(|c| c["name"].to_string());
            json!({"metadata":{"name":"x","labels":labels},
                   "spec":{"replicas":replicas,"template":{"spec":{"containers":containers}}}})
        },
    )
}

proptest! {
    #[test]
    fn applying_twice_is_a_no_op(live in manifest(), last in manifest(), new in manifest()) {
        let mut live = without_nulls(&live);
        let note = json!({LAST_APPLIED: last.to_string()});
        live["metadata"]["annotations"] = note;
        let once = apply(Resource::Deployment, &live, &new);
        let twice = apply(Resource::Deployment, &once, &new);
        prop_assert_eq!(&once, &twice);
    }

    #[test]
    fn a_two_way_patch_leads_to_the_new_object(live in manifest(), new in manifest()) {
        let [mut live, new] = [&live, &new].map(without_nulls);
        let schema = Schema::builtin(Resource::Deployment);
        let patch = strategic_diff(schema, &live, &live, &new).unwrap();
        strategic_merge(schema, &mut live, &patch).unwrap();
        prop_assert_eq!(live, new);
    }

    #[test]
    fn what_is_wanted_is_there(live in manifest(), last in manifest(), new in manifest()) {
        let got = three_way(Resource::Deployment, Some(&last), &without_nulls(&live), &new);
        for c in new["spec"]["template"]["spec"]["containers"].as_array().unwrap() {
            let list = got["spec"]["template"]["spec"]["containers"].as_array().unwrap();
            let found = list.iter().find(|x| x["name"] == c["name"]).unwrap();
            prop_assert!(c["image"].is_null() || found["image"] == c["image"]);
        }
        for (k, v) in new["metadata"]["labels"].as_object().unwrap() {
            prop_assert_eq!(&got["metadata"]["labels"][k], v);
        }
    }
}

#[test]
fn every_kind_merges_by_the_generated_rules() {
    let selector = |labels: Value| json!({"spec": {"selector": {"matchLabels": labels}}});
    let new = selector(json!({"b": "1"}));
    assert_eq!(three_way(Resource::PodDisruptionBudget, None, &selector(json!({"a": "1"})), &new), new);

    let live = json!({"webhooks": [{"name": "w", "clientConfig": {"caBundle": "eA=="}}]});
    let new = json!({"webhooks": [{"name": "w", "clientConfig": {"url": "u"}}]});
    let merged = three_way(Resource::ValidatingWebhookConfiguration, None, &live, &new);
    assert_eq!(merged["webhooks"][0]["clientConfig"], json!({"caBundle": "eA==", "url": "u"}));
}
