//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy, through the operations.

use super::*;
use crate::auth::{User, UserInfo};

const VALIDATING: Resource = Resource::ValidatingAdmissionPolicy;
const VALIDATING_BINDING: Resource = Resource::ValidatingAdmissionPolicyBinding;
const MUTATING: Resource = Resource::MutatingAdmissionPolicy;

fn manifest(kind: Resource, name: &str, spec: Value) -> Value {
    json!({"apiVersion": kind.api_version(), "kind": kind.name(), "metadata": {"name": name}, "spec": spec})
}

fn rules(resource: &str) -> Value {
    json!({"resourceRules": [{"apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource],
        "operations": ["CREATE", "UPDATE"]}]})
}

fn with(mut base: Value, more: Value) -> Value {
    trellis_model::merge::rfc7386(&mut base, &more);
    base
}

fn user(name: &str) -> Caller {
    Caller::User(User::new(UserInfo::authenticated(name.to_owned(), Vec::new())))
}

async fn new_bed() -> Bed {
    let bed = Bed::new().await;
    bed.ops.commit(None, vec![Op::SetFeatureLevel(trellis_store::FEATURE_LEVEL)]).await.unwrap();
    bed
}

impl Bed {
    /// A validating policy for Pods that denies, unless the specs say otherwise.
    pub(super) async fn validating(&self, name: &str, policy: Value, binding: Value) {
        let policy = with(json!({"matchConstraints": rules("pods")}), policy);
        self.create(VALIDATING, &manifest(VALIDATING, name, policy)).await.unwrap();
        let binding = with(json!({"policyName": name, "validationActions": ["Deny"]}), binding);
        self.create(VALIDATING_BINDING, &manifest(VALIDATING_BINDING, name, binding)).await.unwrap();
    }

    pub(super) async fn mutating(&self, name: &str, policy: Value) {
        let policy = with(json!({"matchConstraints": rules("pods"), "reinvocationPolicy": "Never"}), policy);
        self.create(MUTATING, &manifest(MUTATING, name, policy)).await.unwrap();
        let kind = Resource::MutatingAdmissionPolicyBinding;
        self.create(kind, &manifest(kind, name, json!({"policyName": name}))).await.unwrap();
    }

    async fn grant(&self, name: &str, verbs: &[&str], resources: &[&str]) {
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
            "metadata": {"name": format!("{name}-{}", resources[0])},
            "rules": [{"apiGroups": ["*"], "verbs": verbs, "resources": resources}]});
        self.create(Resource::ClusterRole, &role).await.unwrap();
        let binding = json!({"kind": "ClusterRoleBinding", "rules": null,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role["metadata"]["name"]},
            "subjects": [{"kind": "User", "name": name}]});
        self.create(Resource::ClusterRoleBinding, &with(role, binding)).await.unwrap();
    }

    /// The message with which a Pod is refused; empty if it is created.
    async fn denial(&self, name: &str) -> String {
        self.create(Resource::Pod, &pod(name)).await.err().map(|error| error.to_string()).unwrap_or_default()
    }
}

#[tokio::test]
async fn a_validating_policy_denies_with_its_message_and_reason() {
    let bed = new_bed().await;
    let policy = json!({
    "variables": [{"name": "name", "expression": "object.metadata.name"}, {"name": "unused", "expression": "1 / 0"}],
    "matchConditions": [{"name": "not-exempt", "expression": "request.name != 'bad-but-exempt'"}],
    "validations": [
        {"expression": "!variables.name.startsWith('bad')", "reason": "Forbidden",
            "messageExpression": "variables.name + ' in ' + namespaceObject.metadata.name"},
        {"expression": "oldObject == null || oldObject.metadata.labels == object.metadata.labels"},
    ]});
    bed.validating("names", policy, json!({})).await;

    let ApiError::Denied(denial) = refused(bed.create(Resource::Pod, &pod("bad")).await) else {
        panic!("not a denial")
    };
    assert_eq!((denial.code, denial.reason.as_str()), (403, "Forbidden"));
    let expected = "pods \"bad\" is forbidden: ValidatingAdmissionPolicy 'names' with binding 'names' denied request: bad in default";
    assert_eq!(denial.message, expected);
    assert_eq!(bed.denial("bad-but-exempt").await + &bed.denial("good").await, "");
    bed.create(Resource::ConfigMap, &config_map("bad", "")).await.unwrap();

    let relabel = json!({"metadata": {"labels": {"app": "db"}}});
    let error = refused(bed.patch(&admin(), &target(Resource::Pod, "good"), Part::Main, relabel).await);
    assert!(
        matches!(&error, ApiError::Denied(d) if d.code == 422 && d.message.contains("failed expression: oldObject")),
        "{error}"
    );

    let from_controller = trellis_model::AnyObject::from_value(
        Resource::Pod,
        &with(pod("bad"), json!({"metadata": {"namespace": "default"}})),
    );
    let now = k8s_openapi::jiff::Timestamp::UNIX_EPOCH;
    let error =
        refused(bed.ops.review_create(&Caller::System("job-controller"), from_controller.unwrap().0, now).await);
    assert!(error.to_string().contains(expected), "{error}");

    bed.delete(&admin(), &Target::new(VALIDATING_BINDING, "", "names"), None).await.unwrap();
    assert_eq!(bed.denial("bad").await, "");
}

#[tokio::test]
async fn warn_and_audit_let_the_request_through() {
    let bed = new_bed().await;
    let policy = json!({"validations": [{"expression": "true"}, {"expression": "false", "message": "never"}],
        "auditAnnotations": [{"key": "image", "valueExpression": "object.spec.containers[0].image"},
            {"key": "none", "valueExpression": "null"}]});
    bed.validating("p", policy, json!({"validationActions": ["Warn", "Audit"]})).await;
    let options = WriteOptions::default();
    let answer = bed
        .ops
        .write(
            Call::new(&admin(), &target(Resource::Pod, ""), &options),
            WriteRequest::create(pod("a").to_string().as_bytes()),
        )
        .await
        .unwrap();
    assert_eq!(answer.warnings, ["Validation failed for ValidatingAdmissionPolicy 'p' with binding 'p': never"]);
    let [image, (_, failure)] = <[_; 2]>::try_from(options.notes.annotations()).unwrap();
    assert_eq!(image, ("p/image".to_owned(), "i:1".to_owned()));
    assert_eq!(serde_json::from_str::<Value>(&failure).unwrap()[0]["expressionIndex"], 1);
}

#[tokio::test]
async fn the_failure_policy_decides_about_errors_and_limits() {
    let costly = "lists.range(1000).all(a, lists.range(1000).all(b, true))";
    for (expression, why) in [("object.absent == 1", "no such key: absent"), (costly, "cost exceeds limit")] {
        let bed = new_bed().await;
        let policy = json!({"validations": [{"expression": expression}]});
        bed.validating("ignored", with(policy.clone(), json!({"failurePolicy": "Ignore"})), json!({})).await;
        assert_eq!(bed.denial("a").await, "");
        bed.validating("strict", policy, json!({})).await;
        assert!(bed.denial("b").await.contains(why), "{why}");
    }
    let bed = new_bed().await;
    let long = "lists.range(200).all(a, lists.range(200).all(b, a >= 0))";
    bed.validating("long", json!({"validations": [{"expression": long}]}), json!({})).await;
    assert_eq!(bed.denial("a").await, "");
}

#[tokio::test]
async fn bindings_select_objects_and_parameters() {
    let bed = new_bed().await;
    let policy = json!({"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "object.metadata.name != params.data.k", "messageExpression": "params.metadata.name"}]});
    let binding = json!({"paramRef": {"selector": {"matchLabels": {"deny": "yes"}}, "parameterNotFoundAction": "Deny"},
        "matchResources": {"objectSelector": {"matchLabels": {"app": "web"}}}});
    bed.validating("p", policy, binding).await;
    assert!(bed.denial("a").await.contains("no params found"));
    bed.create(Resource::Pod, &with(pod("other"), json!({"metadata": {"labels": {"app": "db"}}}))).await.unwrap();
    for (name, label) in [("a", "yes"), ("b", "yes"), ("c", "no")] {
        let labels = json!({"metadata": {"labels": {"deny": label}}});
        bed.create(Resource::ConfigMap, &with(config_map(&format!("not-{name}"), name), labels)).await.unwrap();
    }
    assert!(bed.denial("b").await.ends_with("denied request: not-b"));
    assert_eq!(bed.denial("c").await, "");
}

#[tokio::test]
async fn the_authorizer_answers_for_the_user_of_the_request() {
    let bed = new_bed().await;
    let expression = "authorizer.requestResource.check('approve').allowed()";
    bed.validating("p", json!({"validations": [{"expression": expression}]}), json!({})).await;
    bed.grant("ann", &["create", "approve"], &["pods"]).await;
    bed.grant("bob", &["create"], &["pods"]).await;
    bed.create_as(&user("ann"), Resource::Pod, &pod("a")).await.unwrap();
    assert!(matches!(refused(bed.create_as(&user("bob"), Resource::Pod, &pod("b")).await), ApiError::Denied(_)));
}

#[tokio::test]
async fn only_a_reader_of_the_parameters_can_use_them() {
    let bed = new_bed().await;
    bed.grant("ann", &["create"], &[VALIDATING.plural(), VALIDATING_BINDING.plural()]).await;
    let spec = json!({"matchConstraints": rules("pods"), "paramKind": {"apiVersion": "v1", "kind": "Secret"},
        "validations": [{"expression": "false", "messageExpression": "params.data.password"}]});
    let spec_of_binding = json!({"policyName": "p", "validationActions": ["Warn"],
        "paramRef": {"name": "db", "namespace": "default", "parameterNotFoundAction": "Allow"}});
    let (policy, binding) =
        (manifest(VALIDATING, "p", spec.clone()), manifest(VALIDATING_BINDING, "p", spec_of_binding));
    bed.create(VALIDATING, &policy).await.unwrap();
    let second = manifest(VALIDATING, "q", spec);
    for (kind, object) in [(VALIDATING, &second), (VALIDATING_BINDING, &binding)] {
        let error = refused(bed.create_as(&user("ann"), kind, object).await);
        assert!(error.to_string().contains("must be able to get \"secrets\""), "{error}");
    }
    bed.grant("ann", &["get"], &["secrets"]).await;
    bed.create_as(&user("ann"), VALIDATING, &second).await.unwrap();
    bed.create_as(&user("ann"), VALIDATING_BINDING, &binding).await.unwrap();
}

#[tokio::test]
async fn expressions_are_compiled_on_write_and_no_policy_blocks_its_own_repair() {
    let bed = new_bed().await;
    let broken = json!({"matchConstraints": rules("pods"), "validations": [{"expression": "params.a", "messageExpression": "1"}]});
    let error = refused(bed.create(VALIDATING, &manifest(VALIDATING, "p", broken)).await).to_string();
    assert!(
        error.contains("undeclared reference to 'params'") && error.contains("must evaluate to string but got int"),
        "{error}"
    );

    let kind = Resource::ValidatingWebhookConfiguration;
    let webhook = json!({"name": "a.example.com", "admissionReviewVersions": ["v1"], "sideEffects": "None",
        "clientConfig": {"service": {"namespace": "default", "name": "a"}},
        "matchConditions": [{"name": "a", "expression": "request.name +"}]});
    let error = refused(
        bed.create(kind, &with(manifest(kind, "a", Value::Null), json!({"spec": null, "webhooks": [webhook]}))).await,
    );
    assert!(error.to_string().contains("webhooks[0].matchConditions[0].expression"), "{error}");

    let mut everything = rules("*");
    everything["resourceRules"][0]["operations"] = json!(["*"]);
    bed.validating("all", json!({"matchConstraints": everything, "validations": [{"expression": "false"}]}), json!({}))
        .await;
    assert!(bed.denial("a").await.contains("failed expression: false"));
    bed.delete(&admin(), &Target::new(VALIDATING, "", "all"), None).await.unwrap();
}

fn apply(expression: &str) -> Value {
    json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
}

fn json_patch(expression: &str) -> Value {
    json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}})
}

#[tokio::test]
async fn mutations_merge_and_patch_and_run_again_if_they_ask_for_it() {
    let bed = new_bed().await;
    let count = |label: &str| {
        apply(&format!(
            "Object{{metadata: Object.metadata{{labels: {{'{label}': string(size(object.spec.containers))}}}}}}"
        ))
    };
    bed.mutating("a-again", json!({"mutations": [count("again")], "reinvocationPolicy": "IfNeeded"})).await;
    bed.mutating("b-once", json!({"mutations": [count("once")]})).await;
    let mutations = [
        apply("Object{spec: Object.spec{containers: [Object.spec.containers{name: 'proxy', image: 'proxy:1'}]}}"),
        json_patch(
            "[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.io/b'), value: object.spec.containers[1].imagePullPolicy}]",
        ),
        json_patch(
            "[JSONPatch{op: 'remove', path: '/metadata/labels/once'}, JSONPatch{op: 'test', path: '/metadata/name', value: 'other'}]",
        ),
    ];
    bed.mutating("c-sidecar", json!({"mutations": mutations})).await;
    bed.validating("sees-it", json!({"validations": [{"expression": "size(object.spec.containers) == 2"}]}), json!({}))
        .await;

    let created = bed.create(Resource::Pod, &pod("a")).await.unwrap();
    assert_eq!(
        created["metadata"]["labels"],
        json!({"app": "web", "again": "2", "once": "1", "a.io/b": "IfNotPresent"})
    );
    assert_eq!(created["spec"]["containers"][1]["name"], "proxy");
}

#[tokio::test]
async fn a_mutation_that_does_not_fit_is_a_failure() {
    for (mutation, why) in [
        (
            apply("Object{spec: Object.spec{tolerations: []}}"),
            "may not mutate atomic arrays, maps or structs: .spec.tolerations",
        ),
        (apply("Object{spec: Object.spec{typo: 1}}"), "unknown field \"spec.typo\""),
        (apply("Object{spec: Object.spec{hostname: 1}}"), "spec.hostname"),
        (json_patch("[JSONPatch{op: 'remove', path: '/absent'}]"), "cannot remove"),
        (json_patch("[JSONPatch{op: 'replace', path: '/metadata/name', value: 'b'}]"), "cannot be changed"),
    ] {
        let bed = new_bed().await;
        bed.mutating("ignored", json!({"mutations": [mutation], "failurePolicy": "Ignore"})).await;
        assert_eq!(bed.denial("a").await, "");
        bed.mutating("strict", json!({"mutations": [mutation]})).await;
        let denial = bed.denial("c").await;
        assert!(denial.contains("MutatingAdmissionPolicy 'strict'") && denial.contains(why), "{why}: {denial}");
    }
}

#[tokio::test]
async fn a_create_with_a_resource_version_is_refused_after_policies() {
    let bed = new_bed().await;
    bed.validating("names", json!({"validations": [{"expression": "object.metadata.name != 'bad'"}]}), json!({})).await;
    let copy = |name: &str| with(pod(name), json!({"metadata": {"resourceVersion": "7"}}));
    assert!(matches!(bed.create(Resource::Pod, &copy("bad")).await, Err(ApiError::Denied(_))));
    assert!(matches!(bed.create(Resource::Pod, &copy("good")).await, Err(ApiError::BadRequest(_))));
}
