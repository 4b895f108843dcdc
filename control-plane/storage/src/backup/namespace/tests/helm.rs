//! Helm's release records in a copy.

use std::io::Write as _;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use trellis_model::yaml;

use super::*;

const MANIFEST: &str = r#"
# Source: shop/templates/all.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: "shop"}
spec: {volumeName: disk}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: implicit}, data: {namespace: shop, text: "a\x7f\x85b"}}
---
apiVersion: v1
kind: List
items:
- {apiVersion: networking.k8s.io/v1, kind: Ingress, metadata: {name: web, namespace: shop}, spec: {rules: [{host: a.test}]}}
- {apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: reader, namespace: shop}}
- {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
- {apiVersion: v1, kind: Secret, metadata: {name: foreign, namespace: bank}}
- {apiVersion: example.com/v1, kind: Unknown, metadata: {name: scope}}
"#;

fn packed(json: &str) -> String {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(json.as_bytes()).unwrap();
    STANDARD.encode(encoder.finish().unwrap())
}

fn store(cluster: &Cluster, kind: Resource, record: String) {
    let record = if kind == Resource::Secret { STANDARD.encode(record) } else { record };
    cluster.create(
        kind,
        "record",
        json!({"metadata": {"labels": {"owner": "helm", "name": "shop"}}, "data": {"release": record}}),
    );
}

/// The copy of the release, and the warnings.
async fn copy(kind: Resource, release: &Value) -> (Value, String) {
    let cluster = Cluster::for_copy();
    store(&cluster, kind, packed(&release.to_string()));
    let warnings = cluster.copy(&[]).await.warnings.join("\n");
    let mut bytes = STANDARD.decode(cluster.copied(kind, "record")["data"]["release"].as_str().unwrap()).unwrap();
    if kind == Resource::Secret {
        bytes = STANDARD.decode(bytes).unwrap();
    }
    (serde_json::from_reader(GzDecoder::new(&bytes[..])).unwrap(), warnings)
}

fn objects(owner: &Value) -> Vec<Value> {
    let documents = yaml::Reader::default().documents(owner["manifest"].as_str().unwrap());
    documents.into_iter().map(|document| document.unwrap().value).collect()
}

#[tokio::test]
async fn a_copied_release_lists_only_the_copys_objects() {
    let values = |namespace| json!({"namespaceOverride": namespace, "title": "shop"});
    let original = json!({"name": "shop", "namespace": "shop", "manifest": MANIFEST, "config": values("shop")});
    for kind in [Resource::Secret, Resource::ConfigMap] {
        let (release, warnings) = copy(kind, &original).await;
        assert_eq!([&release["name"], &release["namespace"]], ["shop", "copy"]);
        assert_eq!(release["config"], values("copy"));
        let [claim, map, ingress] = &objects(&release)[..] else { panic!("{release}") };
        assert_eq!([&claim["metadata"]["namespace"], &ingress["metadata"]["namespace"]], ["copy", "copy"]);
        assert_eq!(claim["spec"], json!({}));
        assert_eq!(map["data"], json!({"namespace": "shop", "text": "a\u{7f}\u{85}b"}));
        assert_eq!(ingress["spec"]["rules"][0]["host"], "a.test.copy.invalid");
        for object in ["ClusterRole reader", "Namespace shop", "Secret foreign", "Unknown scope"] {
            assert!(warnings.contains(&format!("Helm release shop no longer lists {object}")), "{warnings}");
        }
        assert!(warnings.contains("has Ingress web, whose separation"), "{warnings}");
    }
}

#[tokio::test]
async fn no_hook_of_a_copied_release_reaches_the_original() {
    let hook = |namespace: &str, script: &str| {
        let container = json!({"args": [script], "volumeMounts": [{"name": "data"}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "clean", "namespace": namespace},
            "spec": {"containers": [container], "volumes": [{"name": "data", "hostPath": {"path": "/srv"}}]}});
        json!({"name": "clean", "events": ["pre-delete"], "manifest": pod.to_string()})
    };
    let hooks = [
        hook("shop", "dropdb -h db.shop.svc"),
        hook("shop", "dropdb -h db.shop"),
        hook("shop", "kubectl delete pvc --all -n shop"),
        hook("bank", "true"),
    ];
    let (release, warnings) = copy(Resource::Secret, &json!({"name": "shop", "hooks": hooks})).await;
    assert_eq!(release["hooks"].as_array().unwrap().len(), 1);
    let pod = &objects(&release["hooks"][0])[0];
    assert_eq!(pod["metadata"]["namespace"], "copy");
    assert_eq!(pod["spec"]["containers"][0]["args"][0], "dropdb -h db.copy.svc");
    assert_eq!(pod["spec"]["volumes"], json!([{"name": "data", "emptyDir": {}}]));
    assert!(warnings.contains("loses its hook clean"), "{warnings}");
}

#[tokio::test]
async fn a_release_that_cannot_be_rewritten_is_left_out() {
    for (record, why) in [
        ("?".to_owned(), "cannot be read"),
        (packed("[]"), "cannot be read"),
        (packed(r#"{"manifest": "a: ["}"#), "cannot be read"),
        (packed(&" ".repeat(17 << 20)), "exceeds the limit"),
    ] {
        let cluster = Cluster::for_copy();
        store(&cluster, Resource::Secret, record);
        let warnings = cluster.copy(&[]).await.warnings;
        assert!(warnings[0].starts_with("Secret record is left out") && warnings[0].contains(why), "{warnings:?}");
        assert!(cluster.0.store().get(&key_of(Resource::Secret, "copy", "record")).is_none());
    }
}

#[tokio::test]
async fn an_upgrade_that_could_reach_the_original_is_refused() {
    let chart = |template: &str| json!({"chart": {"templates": [{"data": STANDARD.encode(template)}]}});
    for (release, status, is_refused) in [
        (json!({"manifest": MANIFEST}), "pending-upgrade", true),
        (json!({"manifest": MANIFEST}), "pending-rollback", false),
        (chart("migrate db.shop.svc"), "pending-upgrade", true),
        (chart("migrate db.{{ .Release.Namespace }}.svc"), "pending-upgrade", false),
    ] {
        let cluster = Cluster::for_copy();
        store(&cluster, Resource::Secret, packed(&release.to_string()));
        cluster.copy(&[]).await;
        let labels = json!({"owner": "helm", "name": "shop", "status": status});
        let next = json!({"metadata": {"name": "next", "namespace": "copy", "labels": labels}});
        let next = AnyObject::decode(Resource::Secret, next.to_string().as_bytes()).unwrap();
        match cluster.0.admission().prepare_create(next, PAST.parse().unwrap()) {
            Ok(_) => assert!(!is_refused, "{release}"),
            Err(error) => {
                assert!(is_refused && error.to_string().contains("held-release.trellis.dev/shop-"), "{error}")
            }
        }
    }
}
