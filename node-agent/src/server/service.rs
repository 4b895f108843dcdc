//! The state of the gRPC services, and how they find the Pod and container that a request names.
use crate::context::Context;
use crate::state::registry::{ContainerView, PodView};
use std::sync::Arc;
use tonic::{Code, Status};

#[derive(Clone)]
pub(super) struct Service {
    pub ctx: Arc<Context>,
    pub detached: super::detached::DetachedCommands,
}

impl Service {
    #[allow(clippy::result_large_err)]
    pub fn pod(&self, namespace: &str, name: &str) -> Result<Arc<PodView>, Status> {
        self.ctx.registry.find(namespace, name).ok_or_else(|| {
            // Pods that are bound here may still be taken up.
            let message = format!("pod {namespace}/{name} is not on node {} (yet)", self.ctx.node_name);
            trellis_proto::status::with_details(Code::FailedPrecondition, message, "ServiceUnavailable", Vec::new())
        })
    }
}

/// The container that is meant: the named one, or the only one.
#[allow(clippy::result_large_err)]
pub(super) fn container<'a>(view: &'a PodView, name: &str) -> Result<&'a ContainerView, Status> {
    let pod = view.pod.metadata.name.as_deref().unwrap_or_default();
    if name.is_empty() {
        let default = view.pod.metadata.annotations.as_ref();
        let default = default.and_then(|a| a.get("kubectl.kubernetes.io/default-container"));
        if let Some(c) = default.and_then(|name| view.containers.iter().find(|c| c.name == *name)) {
            return Ok(c);
        }
        let mut mains = view.containers.iter().filter(|c| c.main);
        return match (mains.next(), mains.next()) {
            (Some(only), None) => Ok(only),
            _ => Err(Status::invalid_argument(format!(
                "a container name must be specified for pod {pod}, choose one of: [{}]",
                names(view)
            ))),
        };
    }
    view.containers
        .iter()
        .find(|c| c.name == name)
        .ok_or_else(|| Status::not_found(format!("container {name} is not in pod {pod}, it has: [{}]", names(view))))
}

fn names(view: &PodView) -> String {
    view.containers.iter().map(|c| c.name.as_str()).collect::<Vec<_>>().join(" ")
}
