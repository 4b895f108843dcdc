//! `autoscaling/v1`: HorizontalPodAutoscalers with only a CPU utilization target. They are stored as v2.

use bytes::Bytes;
use serde_json::{Value, json};
use trellis_apiserver::ops::{ApiError, Target};
use trellis_model::Resource;

use super::route::Verb;
use super::{Error, Request, Result, Route, State, body};

pub(super) const API_VERSION: &str = "autoscaling/v1";
pub(super) const TARGET: &str = "targetCPUUtilizationPercentage";

fn take(object: &mut Value, field: &str) -> Option<Value> {
    object.as_object_mut()?.shift_remove(field)
}

/// The CPU utilization in a list of metrics. `part` is `target` in the spec and `current` in the status.
fn cpu_utilization(metrics: &Value, part: &str) -> Option<Value> {
    let cpu = metrics.as_array()?.iter().filter(|metric| metric["resource"]["name"] == "cpu");
    cpu.filter_map(|metric| metric["resource"][part].get("averageUtilization")).next().cloned()
}

/// A stored autoscaler as this version presents it.
pub(super) fn from_v2(json: &[u8]) -> serde_json::Result<Bytes> {
    Ok(value_from_v2(serde_json::from_slice(json)?).to_string().into())
}

pub(super) fn value_from_v2(mut object: Value) -> Value {
    object["apiVersion"] = API_VERSION.into();
    let spec = &mut object["spec"];
    take(spec, "behavior");
    if let Some(percent) = take(spec, "metrics").and_then(|metrics| cpu_utilization(&metrics, "target")) {
        spec[TARGET] = percent;
    }
    if let Some(status) = object.get_mut("status") {
        take(status, "conditions");
        if let Some(percent) = take(status, "currentMetrics").and_then(|metrics| cpu_utilization(&metrics, "current")) {
            status["currentCPUUtilizationPercentage"] = percent;
        }
        status["currentReplicas"] = status["currentReplicas"].as_i64().unwrap_or(0).into();
    }
    object
}

/// `null`, which removes the target in a patch, stays `null`.
fn metrics(percent: &Value) -> Value {
    let target = json!({"type": "Utilization", "averageUtilization": percent});
    if percent.is_null() {
        Value::Null
    } else {
        json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}])
    }
}

fn convert_spec(spec: &mut Value) {
    if let Some(percent) = take(spec, TARGET) {
        spec["metrics"] = metrics(&percent);
    }
}

/// Converts an object or any type of patch.
pub(super) fn convert(document: &mut Value) {
    if let Some(operations) = document.as_array_mut() {
        for operation in operations {
            let path = operation["path"].as_str().unwrap_or_default().to_owned();
            if path.strip_prefix("/spec/") == Some(TARGET) {
                operation["path"] = "/spec/metrics".into();
                if let Some(value) = operation.get_mut("value") {
                    *value = metrics(value);
                }
            } else if let Some(spec) = operation.get_mut("value").filter(|_| path == "/spec") {
                convert_spec(spec);
            }
        }
        return;
    }
    if document["apiVersion"] == API_VERSION {
        document["apiVersion"] = Resource::HorizontalPodAutoscaler.api_version().into();
    }
    take(document, "status");
    if let Some(spec) = document.get_mut("spec") {
        convert_spec(spec);
    }
}

/// Rewrites the body of a request to v2.
pub(super) async fn to_v2(state: &State, mut request: Request, route: &Route, verb: Verb) -> Result<Request> {
    let Some(json) = request.json_to_convert(verb).await? else { return Ok(request) };
    if verb != Verb::Create {
        refuse_lossy_write(state, &request, route).await?;
    }
    let mut document = body::decode("JSON document", &json)?;
    convert(&mut document);
    request.set_body(document.to_string().into());
    Ok(request)
}

/// A write in this version would drop the metrics and the behavior that it cannot express.
async fn refuse_lossy_write(state: &State, request: &Request, route: &Route) -> Result<()> {
    let target = Target::new(Resource::HorizontalPodAutoscaler, &*route.namespace, &*route.name);
    let stored: Value = match state.ops.get(&request.caller, &target, false).await {
        Ok(found) => serde_json::from_slice(&found.json).map_err(|error| ApiError::Internal(error.to_string()))?,
        Err(ApiError::NotFound { .. }) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let spec = &stored["spec"];
    let only_cpu = spec["metrics"].get(1).is_none() && cpu_utilization(&spec["metrics"], "target").is_some();
    if only_cpu && spec["behavior"].is_null() {
        return Ok(());
    }
    Err(Error::bad_request(format!(
        "{target} has metrics or a behavior that autoscaling/v1 cannot express; change it through autoscaling/v2"
    )))
}
