//! Moves of a claim that several Pods mount.

use k8s_openapi::api::apps::v1::StatefulSet;

use super::bed::{Bed, move_to};
use super::*;

/// One Pod per letter: `m` mounts the claim and `o` does not. Capitals are Ready.
async fn with_pods(pods: &str) -> Bed {
    let bed = Bed::start().await;
    let spec = json!({"replicas": pods.len(), "selector": {}, "template": {}});
    bed.put(item::<StatefulSet>(json!({"metadata": {"namespace": "a", "name": "s"}, "spec": spec})).object);
    for (index, letter) in pods.char_indices() {
        let claims: &[&str] = if matches!(letter, 'm' | 'M') { &["data"] } else { &[] };
        let mut pod = pod(&format!("s-{index}"), "n1", claims, Value::Null).object.clone();
        let ready = json!({"type": "Ready", "status": if letter.is_uppercase() { "True" } else { "False" }});
        pod.status = serde_json::from_value(json!({"phase": "Running", "conditions": [ready]})).unwrap();
        bed.put(pod);
    }
    bed
}

async fn add_budget(bed: &Bed, field: &str, value: &Value) {
    bed.create(Resource::PodDisruptionBudget, "b", json!({"selector": {"matchLabels": {"app": "db"}}, field: value}))
        .await;
}

#[tokio::test]
async fn a_budget_must_allow_all_pods_of_a_move_at_once() {
    for (pods, field, value, expected) in [
        ("MM", "maxUnavailable", json!(1), "never"),
        ("MM", "maxUnavailable", json!("50%"), "never"),
        ("MM", "minAvailable", json!(1), "never"),
        ("MMm", "maxUnavailable", json!(2), "never"),
        ("MM", "maxUnavailable", json!(2), "now"),
        ("MMO", "minAvailable", json!(1), "now"),
        ("MO", "maxUnavailable", json!(1), "now"),
        ("MMo", "maxUnavailable", json!(2), "later"),
        ("Mo", "maxUnavailable", json!(1), "later"),
    ] {
        let bed = with_pods(pods).await;
        add_budget(&bed, field, &value).await;
        let found = match bed.start_move(move_to("n2")).await {
            Ok(_) => "now",
            Err(VolumeError::Api(ApiError::DisruptionBudget(_))) => "later",
            Err(VolumeError::Refused(Refusal::BudgetTooSmall { .. })) => "never",
            Err(other) => panic!("{other}"),
        };
        assert_eq!(found, expected, "{pods} with {field} {value}");
        assert_eq!(snapshot::marked_volumes(bed.volumes.ops().store()).len(), usize::from(found == "now"));
        bed.start_move(MoveVolumeRequest { force: true, ..move_to("n2") }).await.unwrap();
    }
}

#[tokio::test]
async fn a_budget_that_appears_after_the_request_ends_the_move() {
    let bed = with_pods("MM").await;
    bed.start_move(move_to("n2")).await.unwrap();
    add_budget(&bed, "maxUnavailable", &json!(1)).await;
    let why = bed.failure_of_move().await;
    assert!(why.contains("stops 2 Pods at once, but disruption budget b never allows more than 1"), "{why}");
}
