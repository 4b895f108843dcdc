//! Keeps a Pod waiting whose RuntimeClass asks for a runtime that this node does not have.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use trellis_client::node::objects;
use trellis_devices::NVIDIA_HANDLER;
use trellis_proto::client::Connection;

use crate::api::ApiError;
use crate::pod::event::Event;

/// The handlers that ask for no more isolation than the built-in runtime gives.
const HANDLERS: [&str; 4] = ["trellis", "runc", "crun", "youki"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handler {
    Default,
    /// The built-in runtime, and the CDI devices that `NVIDIA_VISIBLE_DEVICES` names.
    Nvidia,
}

/// The error is the event that takes the place of the sandbox.
///
/// A missing class does not stop a Pod that is older than the control plane's support for the kind. But if the Pod
/// `was_refused` before, deleting its class must not start it without the isolation that it asked for.
pub(crate) async fn handler(conn: &Connection, pod: &Pod, was_refused: bool) -> Result<Handler, Box<Event>> {
    let class = pod.spec.as_ref().and_then(|spec| spec.runtime_class_name.as_deref());
    let Some(class) = class.filter(|class| !class.is_empty()) else { return Ok(Handler::Default) };
    let handler = match objects::<RuntimeClass>(conn, "").get(class).await {
        Ok(class) => Some(class.handler),
        Err(ApiError::NotFound(_) | ApiError::Invalid(_)) => None,
        Err(error) => return Err(Box::new(Event::SandboxFailed { message: format!("cannot read {error}") })),
    };
    let message = match handler {
        Some(handler) if HANDLERS.contains(&handler.as_str()) => return Ok(Handler::Default),
        Some(handler) if handler == NVIDIA_HANDLER => return Ok(Handler::Nvidia),
        Some(handler) => {
            let known = HANDLERS.join(", ");
            format!("RuntimeClass {class} has the handler {handler:?}; this node has only {known}, {NVIDIA_HANDLER}")
        }
        None if was_refused => format!("RuntimeClass {class} not found"),
        None => return Ok(Handler::Default),
    };
    Err(Box::new(Event::HandlerUnavailable { message }))
}
