//! A new Pod inherits the image pull Secrets of its ServiceAccount.

use trellis_model::AnyObject;
use trellis_model::k8s_openapi::api::core::v1::{PodSpec, ServiceAccount};

use super::{Plugin, Request, stored};
use crate::api::ops::ApiError;

const DEFAULT: &str = "default";

pub(super) struct ServiceAccounts;

fn account_name(spec: &PodSpec) -> &str {
    let named = [&spec.service_account_name, &spec.service_account].into_iter().flatten().find(|name| !name.is_empty());
    named.map_or(DEFAULT, String::as_str)
}

impl Plugin for ServiceAccounts {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let AnyObject::Pod(pod) = object else { return Ok(()) };
        let Some(spec) = pod.spec.as_mut().filter(|spec| spec.image_pull_secrets.is_none()) else { return Ok(()) };
        spec.image_pull_secrets = match request.old {
            // The field is immutable, so an update that leaves it out keeps what was inherited.
            Some(AnyObject::Pod(old)) => old.spec.as_ref().and_then(|old| old.image_pull_secrets.clone()),
            _ => {
                let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
                let account = stored::<ServiceAccount>(request.store, namespace, account_name(spec))?;
                let mut secrets = account.and_then(|a| a.image_pull_secrets).unwrap_or_default();
                secrets.retain(|secret| !secret.name.is_empty());
                Some(secrets).filter(|secrets| !secrets.is_empty())
            }
        };
        Ok(())
    }

    /// Kubernetes rejects such a Pod. Release 0.1 accepted it, and Pods get no token yet, so it is a warning here.
    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        let (AnyObject::Pod(pod), None) = (object, request.old) else { return Ok(()) };
        let name = pod.spec.as_ref().map_or(DEFAULT, account_name);
        if name != DEFAULT && stored::<ServiceAccount>(request.store, object.namespace(), name)?.is_none() {
            warnings.push(format!("spec.serviceAccountName: serviceaccount {name:?} not found"));
        }
        Ok(())
    }
}
