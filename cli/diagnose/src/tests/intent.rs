//! Objects that are valid, but probably not connected as their author meant.

use trellis_proto::evidence::Refusal;

use super::*;
use crate::facts::Question;
use crate::gather::node::Refusals;

#[test]
fn a_waiting_claim_warns_of_a_free_volume_of_another_class() {
    let (size, modes) = (json!({"storage": "1Gi"}), json!(["ReadWriteOnce"]));
    for (class, holder, count) in [("", Value::Null, 1), ("fast", Value::Null, 0), ("", json!({"name": "other"}), 0)] {
        let claim = json!({"storageClassName": "fast", "accessModes": modes, "resources": {"requests": size}});
        let volume = json!({"storageClassName": class, "accessModes": modes, "capacity": size, "claimRef": holder});
        let case = Case::new(&[
            object(Resource::PersistentVolumeClaim, "data", json!({"spec": claim, "status": {"phase": "Pending"}})),
            object(Resource::PersistentVolume, "disk", json!({"spec": volume})),
            object(Resource::StorageClass, "fast", json!({"provisioner": "example.com/fast"})),
        ]);
        let report = judge(&case.facts, &case.subject).0.unwrap();
        assert_eq!((report.findings.len(), report.warnings.len()), (0, count), "{report}");
        assert!(report.warnings.iter().all(|warning| warning.contains(r#"with storageClassName: """#)));
    }
}

#[test]
fn a_binding_for_the_default_account_is_blamed_only_if_no_pod_uses_that() {
    type Reply = <Refusals as Question>::Answer;
    for (neighbor, fix) in [("other", "set the subject's name to own"), ("default", "create role")] {
        let mut app = crashed(json!({}));
        app["spec"]["serviceAccountName"] = "own".into();
        let rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]});
        let role = json!({"apiGroup": "", "kind": "Role", "name": "reader"});
        let subject = json!({"kind": "ServiceAccount", "name": "default"});
        let others = [
            object(Resource::Role, "reader", json!({"rules": [rule]})),
            object(Resource::RoleBinding, "b", json!({"roleRef": role, "subjects": [subject]})),
            object(Resource::Pod, "neighbor", json!({"spec": {"containers": [], "serviceAccountName": neighbor}})),
        ];
        let refusal = Refusal {
            pod_uid: "app".into(),
            pod_namespace: "shop".into(),
            service_account: "own".into(),
            verb: "list".into(),
            resource: "pods".into(),
            namespace: "shop".into(),
            ..Refusal::default()
        };
        let mut case = Case::of_pod(app, &others);
        let reply = Reply { refusals: vec![refusal], ..Reply::default() };
        case.facts.insert(Refusals { namespace: String::new() }, Ok(reply));
        assert_says(&case.first(), fix);
    }
}

#[test]
fn a_mounted_claim_is_no_proof_that_the_data_is_on_it() {
    let container = json!({"name": "c", "volumeMounts": [{"name": "data", "mountPath": "/var/data"}]});
    let spec = json!({"template": {"spec": {"containers": [container]}}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
    let set = object(Resource::StatefulSet, "db", json!({"spec": spec}));
    let report = judge(&Facts::new(Extent::Object, Timestamp::UNIX_EPOCH), &set).0.unwrap();
    assert!(report.skipped.iter().any(|line| line.contains("writes its data under /var/data")), "{report}");
}
