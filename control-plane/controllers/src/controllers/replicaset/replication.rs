//! Presents a ReplicationController to the planner as a ReplicaSet.

use std::sync::Arc;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use trellis_model::AnyObject;

use super::Replicated;
use crate::reconcile::{Item, Write};

impl Replicated for ReplicationController {
    fn view(item: &Arc<Item<Self>>) -> Arc<Item<ReplicaSet>> {
        let ReplicationController { metadata, spec, status } = item.object.clone();
        let spec = spec.map_or_else(ReplicaSetSpec::default, |spec| ReplicaSetSpec {
            min_ready_seconds: spec.min_ready_seconds,
            replicas: spec.replicas,
            selector: LabelSelector { match_labels: spec.selector, match_expressions: None },
            template: spec.template,
        });
        // The planner reads only the conditions, and `translate` detects an unchanged status.
        let conditions = status.and_then(|status| status.conditions).map(|all| {
            let convert = |ReplicationControllerCondition { last_transition_time, message, reason, status, type_ }| {
                ReplicaSetCondition { last_transition_time, message, reason, status: Some(status), type_: Some(type_) }
            };
            all.into_iter().map(convert).collect()
        });
        let status = Some(ReplicaSetStatus { conditions, ..ReplicaSetStatus::default() });
        Arc::new(Item { revision: item.revision, object: ReplicaSet { metadata, spec, status } })
    }

    fn translate(item: &Item<Self>, write: Write) -> Write {
        let Write::Update { object: AnyObject::ReplicaSet(view), .. } = write else { return write };
        let convert = |ReplicaSetCondition { last_transition_time, message, reason, status, type_ }| {
            let (status, type_) = (status.unwrap_or_default(), type_.unwrap_or_default());
            ReplicationControllerCondition { last_transition_time, message, reason, status, type_ }
        };
        let status = view.status.map(|status| ReplicationControllerStatus {
            available_replicas: status.available_replicas,
            conditions: status.conditions.map(|all| all.into_iter().map(convert).collect()),
            fully_labeled_replicas: status.fully_labeled_replicas,
            observed_generation: status.observed_generation,
            ready_replicas: status.ready_replicas,
            replicas: status.replicas,
        });
        if status == item.object.status { item.check() } else { item.update(Self { status, ..item.object.clone() }) }
    }
}
