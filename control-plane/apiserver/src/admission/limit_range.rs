//! Applies the defaults and bounds of a Namespace's LimitRanges to Pods and claims.

use trellis_model::k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, Pod};
use trellis_model::pod_resources::effective_spec;
use trellis_model::quota::{Usage, amounts, parsed};
use trellis_model::resources::{pod_limits, pod_requests};
use trellis_model::{AnyObject, Subresource, storage};

use super::{Plugin, Request, stored_in};
use crate::error::ApiError;

pub(super) struct LimitRanges;

fn items(request: &Request<'_>, namespace: &str) -> Result<Vec<LimitRangeItem>, ApiError> {
    let ranges = stored_in::<LimitRange>(request.store, namespace)?;
    Ok(ranges.into_iter().filter_map(|(_, range)| range.spec).flat_map(|spec| spec.limits).collect())
}

/// Requests and limits of each container.
fn of_containers(pod: &Pod) -> Vec<(Usage, Usage)> {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let resources = containers.map(|container| container.resources.clone().unwrap_or_default());
    resources.map(|r| (parsed(r.requests.as_ref()), parsed(r.limits.as_ref()))).collect()
}

fn check(item: &LimitRangeItem, requests: &Usage, limits: &Usage, out: &mut Vec<String>) {
    let per = &item.type_;
    for (name, min) in parsed(item.min.as_ref()) {
        match requests.get(&name) {
            None => out.push(format!("minimum {name} usage per {per} is {min}, but no request is specified")),
            Some(request) if *request < min => {
                out.push(format!("minimum {name} usage per {per} is {min}, but request is {request}"))
            }
            Some(_) => {}
        }
    }
    let side = if per == "PersistentVolumeClaim" { "request" } else { "limit" };
    for (name, max) in parsed(item.max.as_ref()) {
        match limits.get(&name) {
            None => out.push(format!("maximum {name} usage per {per} is {max}, but no {side} is specified")),
            Some(limit) if *limit > max => {
                out.push(format!("maximum {name} usage per {per} is {max}, but {side} is {limit}"))
            }
            Some(_) => {}
        }
    }
    for (name, most) in parsed(item.max_limit_request_ratio.as_ref()) {
        let [request, limit] =
            [requests, limits].map(|all| all.get(&name).map_or(0, |amount| i128::from(amount.milli())));
        let rule = format!("{name} max limit to request ratio per {per} is {most}");
        if request == 0 || limit == 0 {
            out.push(format!("{rule}, but the request or the limit is 0 or missing"));
        } else if limit * 1000 > request * i128::from(most.milli()) {
            out.push(format!("{rule}, but provided ratio is {:.3}", limit as f64 / request as f64));
        }
    }
}

impl Plugin for LimitRanges {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let (AnyObject::Pod(pod), None) = (object, request.old) else { return Ok(()) };
        let items = items(request, pod.metadata.namespace.as_deref().unwrap_or_default())?;
        let Some(spec) = pod.spec.as_mut() else { return Ok(()) };
        for item in items.iter().filter(|item| item.type_ == "Container") {
            for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
                let resources = container.resources.get_or_insert_default();
                for (amounts, defaults) in
                    [(&mut resources.limits, &item.default), (&mut resources.requests, &item.default_request)]
                {
                    for (name, amount) in defaults.iter().flatten() {
                        amounts.get_or_insert_default().entry(name.clone()).or_insert_with(|| amount.clone());
                    }
                }
            }
        }
        Ok(())
    }

    /// An existing object is checked only if its amounts change.
    fn validate(&self, request: &Request<'_>, object: &AnyObject, _: &mut Vec<String>) -> Result<(), ApiError> {
        let mut problems = Vec::new();
        match (object, request.old) {
            _ if request.subresource == Subresource::Status => {}
            (AnyObject::Pod(pod), Some(AnyObject::Pod(old))) if of_containers(pod) == of_containers(old) => {}
            (AnyObject::Pod(pod), _) => {
                for item in items(request, object.namespace())? {
                    match (item.type_.as_str(), effective_spec(pod).as_deref()) {
                        ("Container", _) => {
                            of_containers(pod).iter().for_each(|(r, l)| check(&item, r, l, &mut problems))
                        }
                        ("Pod", Some(spec)) => {
                            check(&item, &amounts(&pod_requests(spec)), &amounts(&pod_limits(spec)), &mut problems)
                        }
                        _ => {}
                    }
                }
            }
            (AnyObject::PersistentVolumeClaim(claim), Some(AnyObject::PersistentVolumeClaim(old)))
                if storage::requested(claim) == storage::requested(old) => {}
            (AnyObject::PersistentVolumeClaim(claim), _) => {
                let size = Usage::from([("storage".to_owned(), storage::requested(claim))]);
                for item in
                    items(request, object.namespace())?.iter().filter(|item| item.type_ == "PersistentVolumeClaim")
                {
                    check(item, &size, &size, &mut problems);
                }
            }
            _ => {}
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(ApiError::forbidden(object.kind(), object.name(), problems.join(", ")))
        }
    }
}
