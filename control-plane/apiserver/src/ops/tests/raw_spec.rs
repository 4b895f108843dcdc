//! Seeded lives of Pods: each write gives the same bytes with a raw spec as with a decoded one.

use std::cell::Cell;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use trellis_model::k8s_openapi::api::core::v1::Pod;
use trellis_model::{AnyObject, merge};
use trellis_store::{MAX_OBJECT_BYTES, SysWhen, Versioned, When};

use super::*;
use crate::names::LEVEL_6_SINCE;
use crate::outbound::{CallError, Post, WebhookClient};

/// Text that looks like the boundaries of the parts.
const TRICKY: &str = "\"},\"spec\":{\"nodeName\":\"é\\\n\"},\"status\":{";

/// Merges each of `patches` into `base` with this probability.
fn vary(rng: &mut StdRng, base: &mut Value, probability: f64, patches: Value) {
    for patch in patches.as_array().unwrap().iter().filter(|_| rng.random_bool(probability)) {
        merge::rfc7386(base, patch);
    }
}

fn random_pod(rng: &mut StdRng, name: &str) -> Value {
    let mut pod = pod(name);
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "u", "controller": true});
    let metadata = json!([{"annotations": {"spec": TRICKY}}, {"finalizers": ["a.b/c"]}, {"ownerReferences": [owner]}, {"labels": null}]);
    vary(rng, &mut pod["metadata"], 0.4, metadata);
    let claim = json!({"spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1024Mi"}}}});
    let init = json!({"name": "i", "image": "i", "args": [TRICKY, "-1"], "resources": {"limits": {"cpu": "0.5"}}});
    let spec = json!([{"initContainers": [init]}, {"nodeSelector": {"nodeName": "x"}}, {"nodeName": "n1"}, {"nodeName": ""},
        {"hostname": "h", "hostPID": true, "hostIPC": true}, {"automountServiceAccountToken": false},
        {"volumes": [{"name": "e", "ephemeral": {"volumeClaimTemplate": claim}}]}, {"resources": {"limits": {"cpu": "2"}}},
        {"terminationGracePeriodSeconds": -1}, {"hostAliases": [{"ip": "10.0.0.1", "hostnames": ["a"]}]}]);
    vary(rng, &mut pod["spec"], 0.3, spec);
    pod
}

fn random_report(rng: &mut StdRng, name: &str) -> Value {
    let mut report = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "status": {}});
    let status = json!([{"phase": "Running"}, {"phase": "Failed"}, {"message": TRICKY}, {"reason": "", "podIPs": []},
        {"podIP": "10.0.0.2"}, {"conditions": [{"type": "Ready", "status": "True"}]}, {"unknown": 1},
        {"resources": {"limits": {"cpu": "2000m"}}}]);
    vary(rng, &mut report["status"], 0.3, status);
    let unusual = json!([{"status": null}, {"status": {"phase": 1}}, {"status": {"resourceClaimStatuses": [{"name": "c"}]}},
        {"status": {"startTime": "-000001-01-01T00:00:00Z"}}, {"spec": {"nodeName": "n2"}}, {"metadata": {"uid": "other"}},
        {"metadata": {"resourceVersion": "1"}}, {"metadata": {"labels": {"a": "b"}}}, {"metadata": {"labels": {"a": "!"}}},
        {"metadata": {"annotations": {"trellis.dev/fence-after": "60s"}}}, {"metadata": {"finalizers": []}}]);
    vary(rng, &mut report, 0.06, unusual);
    report
}

/// Copies the node's name from the spec to the status.
#[derive(Debug)]
struct Webhook;

impl WebhookClient for Webhook {
    fn post<'a>(&'a self, post: Post<'a>) -> BoxFuture<'a, Result<Bytes, CallError>> {
        let mut review: Value = serde_json::from_slice(&post.body).unwrap();
        let request = review["request"].take();
        let patch = json!([{"op": "add", "path": "/status/reason", "value": request["object"]["spec"]["nodeName"]}]);
        review["response"] = json!({"uid": request["uid"], "allowed": true, "patchType": "JSONPatch",
            "patch": BASE64_STANDARD.encode(patch.to_string())});
        Box::pin(std::future::ready(Ok(review.to_string().into())))
    }
}

impl Bed {
    /// The Pods of earlier releases are decoded in full.
    async fn treat_pods_as_old(&self, is_old: bool) {
        let value = if is_old { u64::MAX } else { 1 };
        let put = |key| Op::SysPut { key, when: SysWhen::Always, value: value.to_string().into() };
        self.ops.commit(None, vec![put(LEVEL_6_SINCE.to_owned())]).await.unwrap();
    }

    fn stored_pod(&self, name: &str) -> Arc<Versioned> {
        self.ops.store().get(&target(Resource::Pod, name).key()).unwrap()
    }

    /// Returns whether the spec stayed raw.
    async fn compare_binding(&self, name: &str) -> bool {
        let (stored, admission, is_raw) = (self.stored_pod(name), self.ops.admission(), Cell::new(false));
        let edit = |pod: &mut Pod| {
            is_raw.set(pod.spec.is_none());
            pod.metadata.labels.get_or_insert_default().insert("zone".into(), "z".into());
            pod.status.get_or_insert_default().message = Some("bound".into());
        };
        let old = encode::decode(&stored, self.ops.sealer()).unwrap();
        let mut new: Pod = old.downcast_ref().cloned().unwrap();
        new.spec.as_mut().unwrap().node_name = Some("n1".into());
        edit(&mut new);
        let put = |change: Result<Change, ApiError>| match change.unwrap() {
            Change::Put(prepared) => prepared.stored,
            other => panic!("{other:?}"),
        };
        let full = || put(admission.prepare_trusted_update(&old, AnyObject::from(new.clone())));
        // The time in managedFields may pass to the next second.
        let (before, object, after) = (full(), put(admission.prepare_binding(&stored, "n1".into(), &edit)), full());
        assert!(object == before || object == after, "{object:?}\n{before:?}");
        self.ops.commit(None, vec![Op::Put { key: stored.key.clone(), when: When::Always, object }]).await.unwrap();
        is_raw.get()
    }

    /// Returns the Pod if the write was accepted.
    async fn compare_status(&self, caller: &Caller, report: &Value, is_patch: bool) -> Option<Value> {
        let name = report["metadata"]["name"].as_str().unwrap();
        let (target, body, before) = (target(Resource::Pod, name), report.to_string(), self.stored_pod(name));
        let (mut results, options) = (Vec::new(), WriteOptions::default());
        for is_old in [true, false] {
            self.treat_pods_as_old(is_old).await;
            assert_eq!(self.ops.admission().split_for_status(&before).is_none(), is_old);
            let reset = Op::Put { key: target.key(), when: When::Always, object: before.object.clone() };
            self.ops.commit(None, vec![reset]).await.unwrap();
            let answer = if is_patch {
                self.ops
                    .write(
                        Call::new(caller, &target, &options),
                        WriteRequest::merge_patch(Part::Status, body.as_bytes()),
                    )
                    .await
            } else {
                self.ops
                    .write(
                        Call::new(caller, &target, &options),
                        WriteRequest::new(Action::Replace(Part::Status), body.as_bytes()),
                    )
                    .await
            };
            let answer = answer.map_err(|error| error.to_string()).map(|answer| {
                let mut pod = read(&answer);
                pod["metadata"]["resourceVersion"].take();
                (pod, answer.warnings, answer.effect)
            });
            results.push((answer, self.stored_pod(name).object.clone()));
        }
        assert_eq!(results[0], results[1], "{caller}: {report}");
        results.remove(0).0.ok().map(|(pod, ..)| pod)
    }

    /// Returns the accepted versions.
    async fn compare_lives(&self, seeds: std::ops::Range<u64>) -> Vec<Value> {
        let (mut accepted, mut has_raw_binding) = (Vec::new(), false);
        for seed in seeds {
            let (rng, name) = (&mut StdRng::seed_from_u64(seed), &format!("seed-{seed}"));
            match seed % 3 {
                0 => self.create(Resource::Pod, &random_pod(rng, name)).await.unwrap(),
                way => self.write_rest(&random_pod(rng, name), way == 1).await,
            };
            has_raw_binding |= self.compare_binding(name).await;
            for _ in 0..6 {
                if rng.random_bool(0.1) {
                    self.delete(&admin(), &target(Resource::Pod, name), Some(30)).await.unwrap();
                }
                if self.ops.store().get(&target(Resource::Pod, name).key()).is_none() {
                    break;
                }
                let caller = if rng.random_bool(0.6) { agent("n1") } else { admin() };
                let (report, is_patch) = (random_report(rng, name), rng.random());
                accepted.extend(self.compare_status(&caller, &report, is_patch).await);
                assert_eq!(self.compare_status(&agent("n2"), &report, is_patch).await, None);
            }
        }
        assert!(has_raw_binding && accepted.len() > 10);
        accepted
    }
}

fn status_rules() -> Value {
    json!([{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods/status"], "operations": ["UPDATE"]}])
}

#[tokio::test]
async fn long_test_writes_store_the_same_bytes() {
    Bed::at_latest_level().await.compare_lives(0..60).await;
}

#[tokio::test]
async fn policies_read_the_spec() {
    let bed = Bed::at_latest_level().await;
    let rules = json!({"resourceRules": status_rules()});
    let validations = json!([{"expression": "!has(oldObject.spec.hostname)"}]);
    bed.validating("v", json!({"matchConstraints": rules, "validations": validations}), json!({})).await;
    let expression = "[JSONPatch{op: 'add', path: '/status/reason', value: object.spec.nodeName}]";
    let mutations = json!([{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}]);
    bed.mutating("m", json!({"matchConstraints": rules, "mutations": mutations})).await;
    for pod in bed.compare_lives(100..112).await {
        assert!(pod["status"]["reason"] == "n1" && pod["spec"]["hostname"].is_null(), "{pod}");
    }
}

#[tokio::test]
async fn webhooks_read_the_spec() {
    let (bed, kind) = (Bed::at_latest_level().await, Resource::MutatingWebhookConfiguration);
    bed.ops.admission().set_transport(Arc::new(Webhook), &[]);
    let webhook = json!({"name": "a.example.com", "rules": status_rules(), "sideEffects": "None",
        "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://webhook.invalid"}});
    let configuration = json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": "w"}, "webhooks": [webhook]});
    bed.create(kind, &configuration).await.unwrap();
    for pod in bed.compare_lives(200..212).await {
        assert_eq!(pod["status"]["reason"], "n1");
    }
}

#[tokio::test]
async fn the_size_limit_counts_the_spec() {
    let (bed, mut large) = (Bed::at_latest_level().await, pod("p"));
    large["spec"]["containers"][0]["args"] = json!(["x".repeat(MAX_OBJECT_BYTES - 10_000)]);
    bed.write_rest(&large, false).await;
    assert!(bed.compare_binding("p").await);
    let room = MAX_OBJECT_BYTES - bed.stored_pod("p").object.json.len();
    let report = |bytes: usize| json!({"metadata": {"name": "p"}, "status": {"reason": "x".repeat(bytes)}});
    assert!(bed.compare_status(&agent("n1"), &report(2 * room), true).await.is_none());
    let fitted = bed.compare_status(&agent("n1"), &report(room), true).await.unwrap();
    assert!(fitted["metadata"]["managedFields"].is_null());
}
