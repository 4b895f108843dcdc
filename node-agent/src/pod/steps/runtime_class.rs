//! Keeps a Pod waiting whose RuntimeClass asks for a runtime that this node does not have.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use trellis_proto::api::ObjectKey;
use trellis_proto::client::Connection;

use crate::api::{self, ApiError};
use crate::pod::event::Event;

/// The handlers that ask for no more isolation than the built-in runtime gives.
const HANDLERS: [&str; 4] = ["trellis", "runc", "crun", "youki"];

/// The event that takes the place of the sandbox, if the Pod may not have one.
///
/// A missing class does not stop a Pod that is older than the control plane's support for the kind. But if the Pod
/// `was_refused` before, deleting its class must not start it without the isolation that it asked for.
pub(crate) async fn refusal(conn: &Connection, pod: &Pod, was_refused: bool) -> Option<Event> {
    let class = pod.spec.as_ref()?.runtime_class_name.as_deref().filter(|class| !class.is_empty())?;
    let key = ObjectKey { group: "node.k8s.io".into(), ..api::key("RuntimeClass", "", class) };
    let handler = match api::get::<RuntimeClass>(conn, &key).await {
        Ok(class) => Some(class.handler),
        Err(ApiError::NotFound(_)) => None,
        Err(ApiError::Call { status, .. }) if status.code() == tonic::Code::InvalidArgument => None,
        Err(error) => return Some(Event::SandboxFailed { message: format!("cannot read {error}") }),
    };
    let message = match handler {
        Some(handler) if HANDLERS.contains(&handler.as_str()) => return None,
        Some(handler) => {
            format!("RuntimeClass {class} has the handler {handler:?}; this node has only {}", HANDLERS.join(", "))
        }
        None if was_refused => format!("RuntimeClass {class} not found"),
        None => return None,
    };
    Some(Event::HandlerUnavailable { message })
}
