//! Reports a gRPC call's arguments to the audit log as the query of its REST equivalent. Report them before
//! authorization, so that a refused call has them too.

use serde_json::{Value, json};
use trellis_apiserver::audit;
use trellis_apiserver::ops::Answer;
use trellis_model::Resource;
use trellis_proto::api;
use url::form_urlencoded::Serializer;

/// REST streams a longer list, and does not log it either.
const MAX_LIST_BYTES: usize = 128 * 1024;

struct Query(Serializer<'static, String>);

impl Query {
    /// One parameter for each value.
    fn each(mut self, name: &str, values: impl IntoIterator<Item = impl ToString>) -> Self {
        self.0.extend_pairs(values.into_iter().map(|value| (name, value.to_string())));
        self
    }

    /// Leaves out an empty text, zero and `false`.
    fn with<T: Default + PartialEq + std::fmt::Display>(self, name: &str, value: &T) -> Self {
        self.each(name, (*value != T::default()).then_some(value))
    }
}

fn report(build: impl FnOnce(Query) -> Query) {
    audit::set_query(|| build(Query(Serializer::new(String::new()))).0.finish());
}

pub(super) fn process(start: &api::ExecStart) {
    report(|query| {
        query
            .each("command", &start.command)
            .with("container", &start.container)
            .with("stderr", &!start.tty)
            .with("stdin", &start.stdin)
            .with("stdout", &true)
            .with("tty", &start.tty)
    });
}

pub(super) fn logs(request: &api::LogsRequest) {
    report(|query| {
        query
            .with("container", &request.container)
            .with("follow", &request.follow)
            .with("previous", &request.previous)
            .each("sinceSeconds", request.since_seconds)
            .each("tailLines", request.tail_lines)
            .with("timestamps", &request.timestamps)
    });
}

pub(super) fn port_forward(start: &api::PortForwardStart) {
    report(|query| query.with("ports", &start.port));
}

/// A probe is authorized as an exec, and has a destination in place of a command.
pub(super) fn probe(request: &api::ProbeRequest) {
    report(|query| query.with("address", &request.address).with("port", &request.port).with("udp", &request.udp));
}

pub(super) fn inspection(request: &trellis_proto::evidence::InspectRequest) {
    report(|query| query.each("path", request.paths.iter().map(|asked| &asked.path)));
}

pub(super) fn dry_run(dry_run: bool) {
    report(|query| query.each("dryRun", dry_run.then_some("All")));
}

pub(super) fn managed_write(request: &api::ManagedWriteRequest) {
    report(|query| {
        query
            .each("dryRun", request.dry_run.then_some("All"))
            .with("fieldManager", &request.field_manager)
            .with("force", &request.force)
    });
}

pub(super) fn force(force: bool) {
    report(|query| query.with("force", &force));
}

pub(super) fn list(request: &api::ListRequest) {
    report(|query| {
        query
            .with("continue", &request.continue_token)
            .with("fieldSelector", &request.field_selector)
            .with("labelSelector", &request.label_selector)
            .with("limit", &request.limit)
    });
}

pub(super) fn watch(request: &api::WatchRequest) {
    report(|query| {
        query
            .with("fieldSelector", &request.field_selector)
            .each("kind", request.kinds.iter().map(|key| &key.kind))
            .with("labelSelector", &request.label_selector)
            .with("resourceVersion", &request.from_revision)
    });
}

pub(super) fn list_response(kind: Resource, items: &[Answer], revision: u64) {
    if !audit::wants_response() || items.iter().map(|item| item.json.len()).sum::<usize>() > MAX_LIST_BYTES {
        return;
    }
    let items: Vec<Value> = items.iter().filter_map(|item| serde_json::from_slice(&item.json).ok()).collect();
    let list = json!({"kind": format!("{}List", kind.name()), "apiVersion": kind.api_version(),
        "metadata": {"resourceVersion": revision.to_string()}, "items": items});
    audit::response_body(list.to_string().as_bytes());
}
