//! What roles and bindings allow.

use serde_json::{Value, json};
use tonic::Code;
use trellis_proto::api;
use trellis_proto::api::access_client::AccessClient;
use trellis_proto::api::path_reports_client::PathReportsClient;
use trellis_proto::api::paths_client::PathsClient;
use trellis_proto::api::upgrades_client::UpgradesClient;
use trellis_proto::evidence::RefusalsRequest;
use trellis_proto::evidence::refusals_client::RefusalsClient;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{self, UserSubject};

use super::*;
use crate::bed::{code, config, create, get, key, pod};

fn rule(verbs: &[&str], group: &str, resources: &[&str]) -> Value {
    json!({"verbs": verbs, "apiGroups": [group], "resources": resources})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_has_the_rights_of_its_bindings_on_both_transports() {
    let (bed, admin) = start().await;
    let (rest, grpc) = user(&bed, "jane", &["dev", "qa"]).await;
    let me = whoami(&rest).await.expect(201);
    assert_eq!(me["status"]["userInfo"], json!({"username": "jane", "groups": ["dev", "qa", "system:authenticated"]}));
    let refusal = rest.get(&format!("{CORE}/pods")).await.expect(403);
    let message =
        r#"pods is forbidden: User "jane" cannot list resource "pods" in API group "" in the namespace "default""#;
    assert_eq!(refusal["message"], message);
    assert_eq!(code(create(&grpc, "ConfigMap", &config("a")).await), Code::PermissionDenied);

    bind(&admin, json!({"kind": "Group", "name": "qa"}), false, "edit").await;
    create(&grpc, "ConfigMap", &config("a")).await.unwrap();
    get(&grpc, "", "Namespace", "", "default").await.unwrap();
    rest.get(&format!("{CORE}/configmaps/a")).await.expect(200);
    let mut elsewhere = config("b");
    elsewhere["metadata"]["namespace"] = "kube-system".into();
    assert_eq!(code(create(&grpc, "ConfigMap", &elsewhere).await), Code::PermissionDenied);
    rest.post(&format!("{CORE}/configmaps"), &elsewhere).await.expect(400);
    for path in ["/api/v1/configmaps", "/api/v1/namespaces/kube-system/secrets", "/api/v1/namespaces", "/api/v1/nodes"]
    {
        rest.get(path).await.expect(403);
    }
    let everywhere = api::ListRequest { key: key("", "Secret", "", ""), ..Default::default() };
    assert_eq!(code(grpc.resources().list(everywhere).await), Code::PermissionDenied);
    rest.delete(&format!("{CORE}/configmaps?labelSelector=app%3Dweb")).await.expect(200);

    admin.delete(&format!("{RBAC}/namespaces/default/rolebindings/edit")).await.expect(200);
    assert_eq!(code(get(&grpc, "", "ConfigMap", "default", "a").await), Code::PermissionDenied);

    // A rule can grant an administrative method by naming its service.
    let join_token = || async { grpc.cluster().create_token(api::CreateTokenRequest::default()).await };
    assert_eq!(code(join_token().await), Code::PermissionDenied);
    grant(&admin, "jane", true, json!([{"verbs": ["post"], "nonResourceURLs": ["/trellis.api.v1.Cluster/*"]}])).await;
    join_token().await.unwrap();
    let csr = pki::request(&Identity::admin()).unwrap().pem;
    assert_eq!(
        code(grpc.cluster().renew_certificate(api::RenewCertificateRequest { csr }).await),
        Code::PermissionDenied
    );

    for (name, group, seconds) in
        [("system:x", "g", 60), ("x", "system:masters", 60), ("x", "a,b", 60), ("x", "g", u64::MAX)]
    {
        let csr = UserSubject { name: "x".into(), groups: vec![] }.request().unwrap().pem;
        let request =
            api::SignUserRequest { name: name.into(), groups: vec![group.into()], csr, lifetime_seconds: seconds };
        assert_eq!(code(AccessClient::new(bed.admin().chan()).sign_user(request).await), Code::InvalidArgument);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn verbs_names_and_subresources_are_granted_separately() {
    let (bed, admin) = start().await;
    let (rest, grpc) = user(&bed, "jane", &[]).await;
    for name in ["mine", "other"] {
        admin.post(&format!("{CORE}/configmaps"), &config(name)).await.expect(201);
    }
    admin.post(&format!("{CORE}/pods"), &pod("p")).await.expect(201);
    let spec = json!({"spec": {"replicas": 0, "selector": {"app": "x"},
        "template": {"metadata": {"labels": {"app": "x"}}, "spec": pod("p")["spec"]}}});
    let controllers = format!("{CORE}/replicationcontrollers");
    admin.post(&controllers, &object("v1", "ReplicationController", "rc", spec)).await.expect(201);
    let mut named = rule(&["get", "list", "watch", "patch"], "", &["configmaps"]);
    named["resourceNames"] = json!(["mine", "missing"]);
    let parts = [rule(&["patch"], "", &["replicationcontrollers/scale"]), rule(&["create"], "", &["pods/eviction"])];
    grant(&admin, "jane", false, json!([named, parts[0], parts[1]])).await;

    let maps = format!("{CORE}/configmaps");
    rest.get(&maps).await.expect(403);
    rest.get(&format!("{maps}/other")).await.expect(403);
    let listed = rest.get(&format!("{maps}?fieldSelector=metadata.name%3Dmine")).await.expect(200);
    assert_eq!(listed["items"].as_array().unwrap().len(), 1);
    let by_name = api::ListRequest { key: key("", "ConfigMap", "default", "mine"), ..Default::default() };
    assert_eq!(code(grpc.resources().list(by_name).await), Code::PermissionDenied, "a list ignores the key's name");
    rest.patch(&format!("{maps}/mine"), MERGE, &json!({"data": {"k": "new"}})).await.expect(200);
    rest.put(&format!("{maps}/mine"), &config("mine")).await.expect(403);
    let apply = |name: &str| api::ApplyRequest {
        key: key("", "ConfigMap", "", ""),
        json: config(name).to_string().into(),
        ..Default::default()
    };
    grpc.resources().apply(apply("mine")).await.unwrap();
    assert_eq!(code(grpc.resources().apply(apply("missing")).await), Code::PermissionDenied, "creating needs create");

    let replicas = json!({"spec": {"replicas": 1}});
    rest.patch(&format!("{controllers}/rc"), MERGE, &replicas).await.expect(403);
    assert_eq!(
        rest.patch(&format!("{controllers}/rc/scale"), MERGE, &replicas).await.expect(200)["spec"]["replicas"],
        1
    );
    rest.delete(&format!("{CORE}/pods/p")).await.expect(403);
    rest.post(&format!("{CORE}/pods/p/eviction"), &object("policy/v1", "Eviction", "p", json!({}))).await.expect(201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_cannot_grant_more_than_it_has() {
    let (bed, admin) = start().await;
    let (rest, grpc) = user(&bed, "jane", &[]).await;
    bind(&admin, json!({"kind": "User", "name": "jane"}), false, "admin").await;
    let (roles, bindings) =
        (format!("{RBAC}/namespaces/default/roles"), format!("{RBAC}/namespaces/default/rolebindings"));
    let role = |name, resource| rbac_object("Role", name, json!({"rules": [rule(&["update"], "", &[resource])]}));
    let binding = |role| {
        let subjects = json!([{"kind": "User", "name": "jane"}]);
        rbac_object(
            "RoleBinding",
            role,
            json!({"roleRef": {"kind": "ClusterRole", "name": role}, "subjects": subjects}),
        )
    };
    rest.post(&roles, &role("a", "pods")).await.expect(201);
    rest.post(&bindings, &binding("view")).await.expect(201);
    let refusal = rest.post(&roles, &role("b", "resourcequotas")).await.expect(403)["message"].to_string();
    assert!(refusal.contains("not currently held") && refusal.contains("resourcequotas"), "{refusal}");
    rest.put(&format!("{roles}/a"), &role("a", "*")).await.expect(403);
    rest.patch(&format!("{roles}/a"), MERGE, &role("a", "resourcequotas")).await.expect(403);
    let (key, json) = (key("rbac.authorization.k8s.io", "Role", "default", "a"), role("a", "*").to_string().into());
    let apply = api::ApplyRequest { key, json, ..Default::default() };
    assert_eq!(code(grpc.resources().apply(apply).await), Code::PermissionDenied);
    rest.post(&bindings, &binding("cluster-admin")).await.expect(403);
    rest.post(&bindings, &binding("created-later")).await.expect(404);
    let many: Vec<String> = (0..200).map(|i| i.to_string()).collect();
    let huge = json!({"rules": [{"verbs": many, "apiGroups": many, "resources": many, "resourceNames": many}]});
    let refusal = rest.post(&roles, &rbac_object("Role", "huge", huge)).await.expect(403)["message"].to_string();
    assert!(refusal.contains("more than 20000 permissions"), "{refusal}");

    let rbac = "rbac.authorization.k8s.io";
    grant(&admin, "jane", true, json!([rule(&["create"], rbac, &["clusterroles"])])).await;
    let everything = rbac_object("ClusterRole", "all", json!({"aggregationRule": {"clusterRoleSelectors": [{}]}}));
    rest.post(&format!("{RBAC}/clusterroles"), &everything).await.expect(403);

    grant(
        &admin,
        "jane",
        false,
        json!([rule(&["escalate"], rbac, &["roles"]), rule(&["bind"], rbac, &["clusterroles"])]),
    )
    .await;
    rest.post(&roles, &role("b", "resourcequotas")).await.expect(201);
    rest.post(&bindings, &binding("cluster-admin")).await.expect(201);
    rest.get("/api/v1/nodes").await.expect(403);
    rest.post("/api/v1/namespaces", &object("v1", "Namespace", "new", json!({}))).await.expect(403);
    rest.get(&format!("{RBAC}/clusterroles")).await.expect(403);
    rest.get(&format!("{RBAC}/namespaces/default/clusterroles")).await.expect(404);
}

#[tokio::test(flavor = "multi_thread")]
async fn impersonation_needs_permission_for_each_header_and_replaces_the_rights() {
    let (bed, admin) = start().await;
    let account = admin.header("impersonate-user", "system:serviceaccount:default:default");
    let groups = json!(["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"]);
    assert_eq!(whoami(&account).await.expect(201)["status"]["userInfo"]["groups"], groups);
    account.get(&format!("{CORE}/pods")).await.expect(403);
    whoami(&admin.header("impersonate-group", "g")).await.expect(400);
    whoami(&account.header("impersonate-user", "second")).await.expect(400);

    let (jane, _) = user(&bed, "jane", &[]).await;
    let bob = jane.header("impersonate-user", "bob");
    whoami(&bob).await.expect(403);
    let only_bob =
        json!([{"verbs": ["impersonate"], "apiGroups": [""], "resources": ["users"], "resourceNames": ["bob"]}]);
    grant(&admin, "jane", true, only_bob).await;
    assert_eq!(whoami(&bob).await.expect(201)["status"]["userInfo"]["username"], "bob");
    for (header, value) in [("group", "system:masters"), ("uid", "1"), ("extra-scope", "all")] {
        whoami(&bob.header(&format!("impersonate-{header}"), value)).await.expect(403);
    }
    whoami(&jane.header("impersonate-user", "eve")).await.expect(403);
}

#[tokio::test(flavor = "multi_thread")]
async fn reviews_answer_as_the_authorizer_does() {
    let (bed, admin) = start().await;
    let (jane, _) = user(&bed, "jane", &[]).await;
    bind(&admin, json!({"kind": "User", "name": "jane"}), false, "admin").await;
    let ask = async |client: &Rest, path: &str, namespace: &str| {
        let attributes = json!({"verb": "get", "resource": "secrets", "namespace": namespace});
        let spec = json!({"spec": {"user": "jane", "resourceAttributes": attributes}});
        client.post(&format!("/apis/authorization.k8s.io/v1/{path}"), &spec).await
    };
    for (client, path) in [(&jane, "selfsubjectaccessreviews"), (&admin, "subjectaccessreviews")] {
        let status = ask(client, path, "default").await.expect(201)["status"].clone();
        assert_eq!(status["reason"], r#"RBAC: allowed by RoleBinding "admin/default" of ClusterRole "admin""#);
        assert_eq!(status["allowed"], true);
        assert_eq!(ask(client, path, "kube-system").await.expect(201)["status"]["allowed"], false);
    }
    // The Prometheus operator asks in this form, and starts no controller if it is denied.
    for (resource, allowed) in [("deployments/scale", true), ("deployments/other", false), ("deployments/", false)] {
        let attributes = json!({"verb": "update", "group": "apps", "resource": resource, "namespace": "default"});
        let spec = json!({"spec": {"resourceAttributes": attributes}});
        let review = jane.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &spec).await.expect(201);
        assert_eq!(review["status"]["allowed"], allowed, "{resource}");
    }
    ask(&jane, "subjectaccessreviews", "default").await.expect(403);
    let local = "namespaces/default/localsubjectaccessreviews";
    assert_eq!(ask(&jane, local, "default").await.expect(201)["status"]["allowed"], true);
    ask(&jane, local, "kube-system").await.expect(400);
    for (namespace, has_secrets) in [("default", true), ("kube-system", false)] {
        let spec = json!({"spec": {"namespace": namespace}});
        let rules = jane.post("/apis/authorization.k8s.io/v1/selfsubjectrulesreviews", &spec).await.expect(201);
        assert_eq!(rules["status"]["resourceRules"].to_string().contains("secrets"), has_secrets);
    }
    for bad in [json!([]), json!({"spec": {}}), json!({"spec": 1}), json!({"kind": "Pod"})] {
        jane.post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &bad).await.expect(400);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bindings_do_not_change_the_rights_of_node_certificates() {
    let (bed, admin) = start().await;
    let everybody = json!({"roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "Group", "name": "system:authenticated"}]});
    admin
        .post(&format!("{RBAC}/clusterrolebindings"), &rbac_object("ClusterRoleBinding", "all", everybody))
        .await
        .expect(201);
    admin.post(&format!("{CORE}/pods"), &pod("p")).await.expect(201);
    for identity in [Identity::Agent("n1".into()), Identity::Netd("n1".into())] {
        let node = Rest::as_identity(&bed, &identity);
        node.get(&format!("{CORE}/services")).await.expect(200);
        for path in ["secrets", "pods/p/log", "pods/p/exec", "pods/p/proxy", "configmaps/kube-root-ca.crt"] {
            node.get(&format!("{CORE}/{path}")).await.expect(403);
        }
        node.delete(&format!("{CORE}/pods/p")).await.expect(403);
        assert_eq!(code(create(&bed.client(&identity), "ConfigMap", &config("a")).await), Code::PermissionDenied);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_secret_does_not_reveal_it() {
    let (bed, admin) = start().await;
    let secret = object("v1", "Secret", "s", json!({"data": {"password": "c2VjcmV0"}}));
    admin.post(&format!("{CORE}/secrets"), &secret).await.expect(201);
    grant(&admin, "jane", false, json!([rule(&["delete"], "", &["secrets"])])).await;
    let (_, grpc) = user(&bed, "jane", &[]).await;
    let request = api::DeleteRequest { key: key("", "Secret", "default", "s"), dry_run: true, ..Default::default() };
    let reply = api::resources_client::ResourcesClient::new(grpc.chan()).delete(request).await.unwrap().into_inner();
    assert!(!String::from_utf8_lossy(&reply.object.unwrap().json).contains("c2VjcmV0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_user_refuses_only_its_earlier_certificates() {
    let (bed, admin) = start().await;
    let ((old, _), (other, _)) = (user(&bed, "jane", &[]).await, user(&bed, "joe", &[]).await);
    let revoke = async |name: &str, force| {
        let request = api::RevokeUserRequest { name: name.into(), force };
        let reply = api::recovery_client::RecoveryClient::new(bed.admin().chan()).revoke_user(request).await;
        reply.map(|reply| reply.into_inner().unrecorded).map_err(|status| status.code())
    };
    assert_eq!(revoke("Jane", false).await, Err(Code::NotFound));
    assert_eq!(revoke("unrecorded", true).await, Ok(true));
    assert_eq!(revoke("unrecorded", false).await, Ok(true));
    grant(&admin, "bound", false, json!([rule(&["get"], "", &["pods"])])).await;
    assert_eq!(revoke("bound", false).await, Ok(true));
    whoami(&old).await.expect(201);
    assert_eq!(revoke("jane", false).await, Ok(false));
    whoami(&old).await.expect(401);
    let (new, _) = user(&bed, "jane", &[]).await;
    whoami(&new).await.expect(201);
    whoami(&other).await.expect(201);
    whoami(&old).await.expect(401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wildcard_url_grants_no_credentials_and_cannot_be_traded_for_them() {
    let (bed, admin) = start().await;
    let (rest, grpc) = user(&bed, "jane", &[]).await;
    let roles = rule(&["create"], "rbac.authorization.k8s.io", &["clusterroles"]);
    grant(&admin, "jane", true, json!([{"verbs": ["*"], "nonResourceURLs": ["*"]}, roles])).await;
    let join_token = || async {
        grpc.cluster().create_token(api::CreateTokenRequest { control_plane: true, ttl_seconds: 60 }).await
    };
    let certificate = || async {
        let csr = UserSubject { name: "x".into(), groups: vec![] }.request().unwrap().pem;
        let request = api::SignUserRequest { name: "x".into(), groups: vec![], csr, lifetime_seconds: 60 };
        AccessClient::new(grpc.chan()).sign_user(request).await
    };
    assert_eq!(code(join_token().await), Code::PermissionDenied);
    assert_eq!(code(certificate().await), Code::PermissionDenied);
    let upgrade_status = || async { UpgradesClient::new(grpc.chan()).get(api::GetUpgradeRequest {}).await };
    assert_eq!(code(upgrade_status().await), Code::PermissionDenied);

    let role = |name: &str, url: &str| {
        rbac_object("ClusterRole", name, json!({"rules": [{"verbs": ["post"], "nonResourceURLs": [url]}]}))
    };
    let path = format!("{RBAC}/clusterroles");
    rest.post(&path, &role("metrics", "/metrics")).await.expect(201);
    rest.post(&path, &role("tokens", "/trellis.api.v1.Cluster/*")).await.expect(403);

    let jane = json!({"kind": "User", "name": "jane"});
    bind(&admin, jane.clone(), false, "cluster-admin").await;
    assert_eq!(code(join_token().await), Code::PermissionDenied, "only in one Namespace");
    let everything = json!({"roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}, "subjects": [jane]});
    admin
        .post(&format!("{RBAC}/clusterrolebindings"), &rbac_object("ClusterRoleBinding", "jane", everything))
        .await
        .expect(201);
    join_token().await.unwrap();
    certificate().await.unwrap();
    upgrade_status().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_of_finalizers_or_owners_is_no_escalation() {
    let (bed, admin) = start().await;
    let rule = json!({"verbs": ["patch"], "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["*"]});
    grant(&admin, "tool", false, json!([rule])).await;
    let (tool, _) = user(&bed, "tool", &[]).await;
    let secrets = json!({"rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"]}]});
    let subjects = |name: &str| json!([{"kind": "User", "name": name}]);
    let to_role = |role: &str| json!({"roleRef": {"kind": "Role", "name": role}, "subjects": subjects("someone")});
    let objects = [
        ("roles", rbac_object("Role", "secrets", secrets)),
        ("rolebindings", rbac_object("RoleBinding", "live", to_role("secrets"))),
        ("rolebindings", rbac_object("RoleBinding", "dangling", to_role("removed"))),
    ];
    for (plural, object) in objects {
        let collection = format!("{RBAC}/namespaces/default/{plural}");
        admin.post(&collection, &object).await.expect(201);
        let path = format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap());
        for finalizers in [json!(["example.com/hold"]), json!(null)] {
            tool.patch(&path, MERGE, &json!({"metadata": {"finalizers": finalizers}})).await.expect(200);
        }
        // Labels can aggregate a role into another.
        let labelled = json!({"metadata": {"finalizers": ["example.com/hold"], "labels": {"a": "b"}}});
        assert!(matches!(tool.patch(&path, MERGE, &labelled).await.code, 403 | 404), "{path}");
    }
    let own = json!({"metadata": {"finalizers": ["example.com/hold"]}, "subjects": subjects("tool")});
    tool.patch(&format!("{RBAC}/namespaces/default/rolebindings/live"), MERGE, &own).await.expect(403);
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_are_in_system_nodes_and_gain_nothing_from_its_bindings() {
    use trellis_proto::identity::Identity::{Agent, Netd};

    let (bed, admin) = start().await;
    bind(&admin, json!({"kind": "Group", "name": "system:nodes"}), true, "admin").await;
    admin.post(&format!("{CORE}/secrets"), &object("v1", "Secret", "s", json!({}))).await.expect(201);
    for (identity, is_member) in [(Agent("w1".into()), true), (Netd("w1".into()), false)] {
        let node = Rest::as_identity(&bed, &identity);
        let groups = whoami(&node).await.expect(201)["status"]["userInfo"]["groups"].take();
        assert_eq!(groups.as_array().unwrap().contains(&json!("system:nodes")), is_member, "{groups}");
        node.get(&format!("{CORE}/secrets/s")).await.expect(403);
        let over_grpc = crate::bed::get(&bed.client(&identity), "", "Secret", "default", "s").await;
        assert_eq!(over_grpc.unwrap_err().code(), tonic::Code::PermissionDenied);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pods_refused_requests_are_shown_to_readers_of_its_log_until_they_are_allowed() {
    let (bed, admin) = start().await;
    admin.post(&format!("{CORE}/pods"), &pod("p")).await.expect(201);
    let of_pod = Rest::anonymous(&bed).token(&token(&admin, "default", bound_to_pod("p")).await);
    let (rest, grpc) = user(&bed, "jane", &[]).await;
    for client in [&of_pod, &of_pod, &rest] {
        client.get(&format!("{CORE}/secrets")).await.expect(403);
    }
    let list = async |namespace: &str| {
        let request = RefusalsRequest { namespace: namespace.into(), local: false };
        let reply = RefusalsClient::new(grpc.chan()).list(request).await;
        reply.map(|reply| reply.into_inner().refusals).map_err(|status| status.code())
    };
    assert_eq!(list("default").await, Err(Code::PermissionDenied));
    grant(&admin, "jane", false, json!([rule(&["get"], "", &["pods/log"])])).await;
    assert_eq!(list("").await, Err(Code::PermissionDenied));
    let refusals = list("default").await.unwrap();
    let seen: Vec<_> = refusals.iter().map(|r| (&*r.pod, &*r.verb, &*r.resource, r.count)).collect();
    assert_eq!(seen, [("p", "list", "secrets", 2)]);

    grant(&admin, "system:serviceaccount:default:default", false, json!([rule(&["list"], "", &["secrets"])])).await;
    assert_eq!(list("default").await, Ok(Vec::new()));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_netd_reports_a_nodes_paths_and_only_its_readers_test_them() {
    let (bed, admin) = start().await;
    admin.post("/api/v1/nodes", &object("v1", "Node", "n1", json!({}))).await.expect(201);
    let (_, reader) = user(&bed, "jane", &[]).await;
    let rules = json!([{"verbs": ["get"], "apiGroups": [""], "resources": ["nodes"], "resourceNames": ["n1"]}]);
    grant(&admin, "jane", true, rules).await;
    let [own, other, agent] = [Identity::Netd("n1".into()), Identity::Netd("n2".into()), Identity::Agent("n1".into())]
        .map(|identity| bed.client(&identity));
    let denied = Err(Code::PermissionDenied);
    for (caller, expected) in [(&other, denied), (&agent, denied), (&reader, denied), (&own, Ok(()))] {
        let mut client = PathReportsClient::new(caller.chan());
        let state = api::PublishForwardingRequest { node: "n1".into(), state: Some("Blocked".into()) };
        let event = api::NetworkEvent { node: "n1".into(), reason: "PathBroken".into(), ..Default::default() };
        for reply in [client.publish(state).await, client.record_event(event).await] {
            assert_eq!(reply.map(drop).map_err(|status| status.code()), expected);
        }
    }
    // The node has no agent, so an authorized call fails too.
    for (caller, node, is_denied) in
        [(&own, "n1", true), (&agent, "n1", true), (&reader, "n2", true), (&reader, "n1", false)]
    {
        let request = api::TestPathsRequest { node: node.into(), ..Default::default() };
        let refusal = PathsClient::new(caller.chan()).test(request).await.unwrap_err();
        assert_eq!(refusal.code() == Code::PermissionDenied, is_denied, "{refusal}");
    }
}
