//! Admission of exec, attach, port forwarding and proxy requests, whose object is their query.

use serde_json::{Value, json};
use trellis_apiserver::ops::{Target, WriteOptions};
use trellis_model::Resource;

use super::{Error, Request, Response, Result, Route, State, response};

const FLAGS: [&str; 4] = ["stdin", "stdout", "stderr", "tty"];

/// Asks webhooks and policies, applies their changes to the query, and returns their warnings.
pub(super) async fn admit(state: &State, request: &mut Request, route: &Route) -> Result<Vec<String>> {
    let kind = match &*route.resource {
        "pods" => Resource::Pod,
        "services" => Resource::Service,
        _ => Resource::Node,
    };
    let query = &request.query;
    let mut object = json!({"apiVersion": "v1"});
    match &*route.subresource {
        "exec" | "attach" => {
            object["kind"] = if route.subresource == "exec" { "PodExecOptions" } else { "PodAttachOptions" }.into();
            for flag in FLAGS.into_iter().filter(|flag| query.flag(flag)) {
                object[flag] = true.into();
            }
            if let Some(container) = query.get("container").filter(|name| !name.is_empty()) {
                object["container"] = container.into();
            }
            if route.subresource == "exec" {
                object["command"] = query.all("command").collect();
            }
        }
        "portforward" => {
            let lists = query.all("ports").chain(query.all("port"));
            let ports: Vec<u16> = lists.flat_map(|list| list.split(',')).filter_map(|port| port.parse().ok()).collect();
            object["kind"] = "PodPortForwardOptions".into();
            if !ports.is_empty() {
                object["ports"] = ports.into();
            }
        }
        "proxy" => {
            object["kind"] = format!("{}ProxyOptions", kind.name()).into();
            object["path"] = route.rest.as_str().into();
        }
        _ => return Ok(Vec::new()),
    }
    let (target, options) = (Target::new(kind, &*route.namespace, &*route.name), WriteOptions::default());
    let admitted = state.ops.admit_connect(&request.caller, &target, &route.subresource, object, &options).await;
    if let Some(changed) = admitted.map_err(|error| Error::from(error).warned(&options))?
        && matches!(&*route.subresource, "exec" | "attach")
    {
        let text = |value: &Value| value.as_str().map(str::to_owned);
        for flag in FLAGS {
            request.query.set(flag, [(changed[flag] == true).to_string()]);
        }
        request.query.set("container", text(&changed["container"]));
        request.query.set("command", changed["command"].as_array().into_iter().flatten().filter_map(text));
    }
    Ok(options.notes.warnings())
}

/// Serves a subresource that streams, if admission allows it.
pub(super) async fn serve(state: &State, mut request: Request, route: &Route) -> Result<Response> {
    let warnings = admit(state, &mut request, route).await?;
    let mut response = super::streams::serve(state, request, route).await?;
    response::warn(&mut response, &warnings);
    Ok(response)
}
