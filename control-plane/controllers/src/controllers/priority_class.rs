//! Keeps the two system PriorityClasses in existence.

use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::{Resource, SYSTEM_PRIORITY_CLASSES};

use crate::reconcile::{Context, Controller, ObjectKey, Plan, Watch, Write};

/// See the module.
#[derive(Debug)]
pub(crate) struct SystemPriorityController;

impl Controller for SystemPriorityController {
    fn name(&self) -> &'static str {
        "system-priorityclass-controller"
    }

    fn watches(&self) -> Vec<Watch> {
        vec![Watch::primary::<PriorityClass>()]
    }

    fn start(&mut self, cx: &mut Context<'_>) {
        SYSTEM_PRIORITY_CLASSES
            .iter()
            .for_each(|(name, _)| cx.enqueue(ObjectKey::new(Resource::PriorityClass, "", *name)));
    }

    fn reconcile(&mut self, key: &ObjectKey, cx: &mut Context<'_>) -> Plan {
        let system = SYSTEM_PRIORITY_CLASSES.into_iter().find(|(name, _)| **name == *key.name);
        Plan::new(system.filter(|_| cx.cache.by_key::<PriorityClass>(key).is_none()).map(|(name, value)| {
            let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
            Write::Create(PriorityClass { metadata, value: Some(value), ..PriorityClass::default() }.into())
        }))
    }
}
