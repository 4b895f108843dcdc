//! Restores under another name.

use super::*;

impl Cluster {
    pub(super) fn copied(&self, kind: Resource, name: &str) -> Value {
        let stored = self.0.store().get(&key_of(kind, "copy", name)).unwrap();
        decode(&stored, self.0.admission().sealer()).unwrap().to_value()
    }

    /// With a UID that differs from its name.
    pub(super) fn create(&self, kind: Resource, name: &str, patch: Value) {
        self.put(kind, name, json!({"metadata": {"uid": format!("uid-{}-{name}", kind.name())}}));
        self.put(kind, name, patch);
    }

    pub(super) fn for_copy() -> Self {
        let cluster = Self::empty();
        cluster.create(Resource::Namespace, "shop", json!({}));
        cluster
    }

    /// Checks that no existing object changes, and that a second run has nothing to do.
    pub(super) async fn copy(&self, archives: &[&str]) -> NamespaceRestorePlan {
        let mut backup = Backup { copy_name: Some("copy".into()), ..self.backup(archives) };
        let read = || Contents::read(self.0.store(), self.0.admission().sealer(), "shop").unwrap();
        let before = read();
        let plan = self.replace(&mut backup).await;
        assert_eq!(self.step(&backup, Step::CreatePods).await.unwrap().blockers, [""; 0]);
        let after = read();
        assert_eq!(before.objects, after.objects);
        assert!(before.cluster.iter().all(|(key, stored)| after.cluster[key] == *stored));
        assert_eq!(self.step(&backup, Step::Plan).await.unwrap().changes, []);
        plan
    }
}

#[tokio::test]
async fn a_copy_shares_no_volume_with_the_original() {
    let cluster = Cluster::for_copy();
    for name in ["csi", "db", "disk", "static"] {
        cluster.claim(name, &format!("uid-{name}"));
    }
    let external = |provisioner: Value| json!({"metadata": {"annotations": {storage::PROVISIONED_BY: provisioner}}});
    cluster.put(VOLUME, "pv-uid-csi", external("csi.example.com".into()));
    cluster.put(VOLUME, "pv-uid-csi", json!({"spec": {"local": null, "csi": {"driver": "d", "volumeHandle": "1"}}}));
    cluster.put(VOLUME, "pv-uid-static", external(Value::Null));
    cluster.put(
        VOLUME,
        "pv-uid-disk",
        json!({"metadata": {"annotations": {storage::node_path::ANNOTATION: "/mnt/disk"}}}),
    );

    let plan = cluster.copy(&["pv-uid-db", "pv-uid-disk"]).await;
    let found: Vec<_> = plan.claims.iter().map(|claim| (claim.archive.as_str(), claim.data())).collect();
    let (restored, lost) = (Data::Restored, Data::Lost);
    assert_eq!(
        found,
        [("pv-uid-db", restored), ("pv-uid-disk", restored), ("pv-uid-csi", lost), ("pv-uid-static", lost)]
    );
    for (name, parent) in [("db", storage::provisioned_path("")), ("disk", "/mnt/disk/trellis-volumes".into())] {
        let claim = cluster.copied(CLAIM, name);
        let volume_name = claim["spec"]["volumeName"].as_str().unwrap();
        let spec = cluster.get(VOLUME, volume_name)["spec"].clone();
        assert_eq!(spec["local"]["path"], *parent.join(volume_name).to_str().unwrap());
        assert_eq!(
            [&spec["claimRef"]["namespace"], &spec["claimRef"]["uid"]],
            [&"copy".into(), &claim["metadata"]["uid"]]
        );
    }
    assert_eq!(cluster.copied(CLAIM, "csi")["spec"], json!({}));
    assert_eq!(
        cluster.copied(CLAIM, "static")["spec"],
        json!({"selector": {"matchLabels": {"trellis.dev/for-copy": "copy"}}})
    );
}

#[tokio::test]
async fn a_copy_takes_no_address_host_or_token() {
    let cluster = Cluster::for_copy();
    let service = json!({"spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.21", "externalIPs": ["192.0.2.1"],
        "loadBalancerIP": "192.0.2.2", "ports": [{"port": 80, "nodePort": 30_021}]}});
    cluster.create(Resource::Service, "web", service);
    cluster.create(Resource::Service, "db", json!({"spec": {"clusterIP": "None"}}));
    cluster.create(Resource::Ingress, "web", json!({"spec": {"rules": [{"host": "shop.example.com"}, {}]}}));
    cluster.create(Resource::Secret, "robot", token_secret(&issued_token()));
    cluster.copy(&[]).await;

    let spec = cluster.copied(Resource::Service, "web")["spec"].clone();
    assert!(spec["clusterIP"].is_string() && spec["clusterIP"] != "10.96.0.21", "{spec}");
    assert!(spec["ports"][0]["nodePort"].is_number() && spec["ports"][0]["nodePort"] != 30_021, "{spec}");
    assert!(spec["type"] == "NodePort" && spec["externalIPs"].is_null() && spec["loadBalancerIP"].is_null(), "{spec}");
    assert_eq!(cluster.copied(Resource::Service, "db")["spec"]["clusterIP"], "None");
    let rules = json!([{"host": "shop.example.com.copy.invalid"}, {"host": "copy.invalid"}]);
    assert_eq!(cluster.copied(Resource::Ingress, "web")["spec"]["rules"], rules);
    assert_eq!(cluster.copied(Resource::Secret, "robot")["data"], json!({"namespace": STANDARD.encode("copy")}));
}

#[tokio::test]
async fn a_copy_refers_to_itself_and_not_to_the_original() {
    let cluster = Cluster::for_copy();
    let container = json!({"name": "c", "args": ["db.shop.svc:5432"], "ports": [{"containerPort": 80, "hostPort": 80}],
        "volumeMounts": [{"name": "data", "mountPath": "/data"}, {"name": "zone", "mountPath": "/z", "readOnly": true}]});
    let zone = json!({"name": "zone", "hostPath": {"path": "/etc/localtime"}});
    let template = json!({"spec": {"hostNetwork": true, "containers": [container],
        "volumes": [{"name": "data", "hostPath": {"path": "/srv"}}, zone]}});
    cluster.create(Resource::StatefulSet, "set", json!({"spec": {"template": template}}));
    let owner = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "set", "uid": "uid-StatefulSet-set"});
    let revision = json!({"metadata": {"ownerReferences": [owner]}, "data": {"spec": {"template": template}}});
    cluster.create(Resource::ControllerRevision, "set-1", revision);
    let subjects = |namespace: &str| {
        json!([{"kind": "ServiceAccount", "name": "app", "namespace": namespace},
            {"kind": "Group", "name": format!("system:serviceaccounts:{namespace}")}, {"kind": "User", "name": "shop"}])
    };
    cluster.create(Resource::RoleBinding, "app", json!({"subjects": subjects("shop")}));
    let from =
        |name| json!([{"from": [{"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": name}}}]}]);
    cluster.create(Resource::NetworkPolicy, "own", json!({"spec": {"ingress": from("shop")}}));
    cluster.create(Resource::CronJob, "mail", json!({"spec": {}}));
    cluster.create(Resource::ConfigMap, "settings", json!({"data": {"url": "postgres://db.shop:5432"}}));

    let warnings = cluster.copy(&[]).await.warnings.join("\n");
    for warning in
        ["set loses its hostNetwork", "set gets an emptyDir", "mail is suspended", "settings may name a Service"]
    {
        assert!(warnings.contains(warning), "{warnings}");
    }
    let (set, revision) =
        (cluster.copied(Resource::StatefulSet, "set"), cluster.copied(Resource::ControllerRevision, "set-1"));
    let spec = &set["spec"]["template"]["spec"];
    assert_eq!(spec["volumes"], json!([{"name": "data", "emptyDir": {}}, zone]));
    assert_eq!(spec["containers"][0]["ports"], json!([{"containerPort": 80}]));
    assert_eq!(spec["containers"][0]["args"][0], "db.copy.svc:5432");
    assert_eq!(revision["data"]["spec"]["template"]["spec"], *spec);
    assert!(*owner_uid(&revision) == set["metadata"]["uid"] && set["metadata"]["uid"] != "uid-StatefulSet-set");
    assert_eq!(cluster.copied(Resource::RoleBinding, "app")["subjects"], subjects("copy"));
    assert_eq!(cluster.copied(Resource::NetworkPolicy, "own")["spec"]["ingress"], from("copy"));
}

#[tokio::test]
async fn a_copy_never_replaces_another_namespace() {
    let cluster = Cluster::for_copy();
    cluster.put(Resource::Namespace, "bank", json!({}));
    for (name, why) in [("bank", "is not a copy of shop"), ("shop", "another name"), ("Copy", "invalid Namespace name")]
    {
        cluster.assert_refused(&Backup { copy_name: Some(name.into()), ..cluster.backup(&[]) }, why).await;
    }
}

#[tokio::test]
async fn a_copy_shares_no_uid_or_volume_with_a_deleted_copy() {
    let cluster = Cluster::for_copy();
    cluster.put(Resource::Namespace, "shop", json!({"metadata": {"creationTimestamp": PAST}}));
    cluster.create(Resource::ServiceAccount, "robot", json!({}));
    cluster.claim("db", "uid-db");
    let objects =
        [(Resource::ServiceAccount, "copy", "robot"), (CLAIM, "copy", "db"), (Resource::Namespace, "", "copy")];
    let keys = objects.map(|(kind, namespace, name)| key_of(kind, namespace, name));
    let copy = async || {
        let volume = cluster.copy(&["pv-uid-db"]).await.claims[0].volume.clone();
        let uids = keys.iter().map(|key| cluster.0.store().get(key).unwrap().object.index.uid.clone());
        uids.chain([volume]).collect::<Vec<_>>()
    };
    let backup = Backup { copy_name: Some("copy".into()), ..cluster.backup(&["pv-uid-db"]) };
    assert_eq!(cluster.step(&backup, Step::Plan).await.unwrap().claims[0].volume, "", "its name is not known yet");
    assert!(cluster.get(Resource::Namespace, "copy").is_null());

    let first = copy().await;
    assert_ne!(cluster.get(Resource::Namespace, "copy")["metadata"]["creationTimestamp"], PAST);
    assert_eq!(cluster.step(&backup, Step::Plan).await.unwrap().claims[0].volume, first[3]);
    for key in &keys {
        cluster.apply(Op::Delete { key: key.clone(), when: When::Always });
    }
    let second = copy().await;
    assert!(second.iter().all(|value| !first.contains(value)), "{first:?} {second:?}");
}

#[tokio::test]
async fn stored_references_to_the_original_are_rewritten_removed_or_named() {
    use trellis_model::apply::LAST_APPLIED;

    let cluster = Cluster::for_copy();
    let applied = |namespace| format!("{}\n", json!({"kind": "ConfigMap", "metadata": {"namespace": namespace}}));
    let settings = json!({"metadata": {"annotations": {LAST_APPLIED: applied("shop")}}, "data": {"namespace": "shop"}});
    cluster.create(Resource::ConfigMap, "settings", settings);
    cluster.pod("db-0", "Running", json!({"metadata": {"deletionTimestamp": PAST}, "status": {"podIP": "10.244.1.2"}}));
    let subsets = json!([{"addresses": [{"ip": "10.244.1.2"}]}, {"addresses": [{"ip": "192.0.2.1"}]}]);
    cluster.create(Resource::Endpoints, "db", json!({"subsets": subsets}));
    let deployer = Resource::of_stored("kustomize.toolkit.fluxcd.io", "Kustomization").unwrap();
    cluster.put(deployer, "apps", json!({"apiVersion": "kustomize.toolkit.fluxcd.io/v1"}));

    let expected = [
        "ConfigMap settings may name the Namespace shop, so the copy may act on the original",
        "Endpoints db loses the addresses of the original's Pods",
        "Kustomization apps is left out, because it could change or delete the original's objects",
    ];
    assert_eq!(cluster.copy(&[]).await.warnings, expected);
    assert_eq!(
        cluster.copied(Resource::ConfigMap, "settings")["metadata"]["annotations"][LAST_APPLIED],
        applied("copy")
    );
    assert_eq!(cluster.copied(Resource::Endpoints, "db")["subsets"], json!([subsets[1]]));
}

#[tokio::test]
async fn a_placeholder_that_binds_early_gets_the_original_reclaim_policy() {
    let cluster = Cluster::for_copy();
    cluster.claim("db", "uid-db");
    let mut backup = Backup { copy_name: Some("copy".into()), ..cluster.backup(&["pv-uid-db"]) };
    let volume = cluster.step(&backup, Step::CreateVolumes).await.unwrap().claims.remove(0).volume;
    let policy = || cluster.get(VOLUME, &volume)["spec"]["persistentVolumeReclaimPolicy"].clone();
    assert_eq!(policy(), "Retain");

    cluster.put(VOLUME, &volume, json!({"status": {"phase": "Bound"}}));
    cluster.replace(&mut backup).await;
    assert_eq!(cluster.copied(CLAIM, "db")["spec"]["volumeName"], volume);
    assert_eq!(policy(), "Delete");
}
