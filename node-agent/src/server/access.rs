//! Which roles may call which gRPC service. A service without an entry in [`CALLERS`] is refused to everybody.

use std::convert::Infallible;

use tonic::server::NamedService;
use tonic::service::Routes;
use tonic::service::interceptor::InterceptedService;
use tonic::{Request, Status, body::Body};
use tower::ServiceExt as _;
use trellis_proto::identity::{AGENTS, Identity, MEMBERS};
use trellis_proto::server::peer;
use trellis_proto::{api, evidence};

/// A role is the organization in a certificate's subject.
const CALLERS: &[(&str, &[&str])] = &[
    (api::image_pruning_server::SERVICE_NAME, &[MEMBERS]),
    (api::images_server::SERVICE_NAME, &[MEMBERS]),
    (api::metrics_server::SERVICE_NAME, &[MEMBERS]),
    (api::node_captures_server::SERVICE_NAME, &[MEMBERS]),
    (api::node_dual_stack_flows_server::SERVICE_NAME, &[MEMBERS]),
    (api::node_flows_server::SERVICE_NAME, &[MEMBERS]),
    // Its methods narrow this: members ask for digests, and an agent copies only the images assigned to its node.
    (api::node_images_server::SERVICE_NAME, &[MEMBERS, AGENTS]),
    (api::node_moves_server::SERVICE_NAME, &[MEMBERS]),
    (api::node_restores_server::SERVICE_NAME, &[MEMBERS]),
    (api::node_trash_server::SERVICE_NAME, &[MEMBERS]),
    (api::node_volumes_server::SERVICE_NAME, &[MEMBERS]),
    (api::paths_server::SERVICE_NAME, &[MEMBERS]),
    (api::pods_server::SERVICE_NAME, &[MEMBERS]),
    (api::probes_server::SERVICE_NAME, &[MEMBERS]),
    (api::support_server::SERVICE_NAME, &[MEMBERS]),
    (evidence::inspections_server::SERVICE_NAME, &[MEMBERS]),
];

/// The port's gRPC services. The router is private, so that none can be added without the check.
///
/// The check is behind the router, because a newer member relies on UNIMPLEMENTED for a service that this release lacks.
#[derive(Clone, Default)]
pub(super) struct Services(Routes);

impl Services {
    pub fn with<S>(self, service: S) -> Self
    where
        S: tower::Service<
                http::Request<Body>,
                Response = http::Response<Body>,
                Error = Infallible,
                Future: Send + 'static,
            >,
        S: NamedService + Clone + Send + Sync + 'static,
    {
        let check = |request: Request<()>| -> Result<Request<()>, Status> {
            authorize(S::NAME, peer(&request).and_then(|peer| peer.identity.as_ref()))?;
            Ok(request)
        };
        Self(self.0.add_service(InterceptedService::new(service, check)).prepare())
    }

    pub async fn call(self, request: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        self.0.oneshot(request).await
    }
}

fn authorize(service: &str, caller: Option<&Identity>) -> Result<(), Status> {
    let entry = CALLERS.iter().find(|(name, _)| *name == service);
    if let (Some((_, roles)), Some(caller)) = (entry, caller)
        && roles.contains(&caller.organization())
    {
        return Ok(());
    }
    let who = caller.map_or_else(|| "nobody".to_owned(), |id| format!("{} {}", id.organization(), id.name()));
    tracing::warn!(who, service, "refused a request on port 10250");
    Err(Status::permission_denied(format!("{who} may not call {service} on a node agent")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_without_an_entry_is_refused_and_only_images_are_open_to_agents() {
        let callers =
            [Identity::Admin, Identity::Member, Identity::Agent, Identity::Netd].map(|role| role("n1".into()));
        let allowed = |service: &str| callers.each_ref().map(|caller| authorize(service, Some(caller)).is_ok());
        assert_eq!(allowed("trellis.api.v1.Unlisted"), [false; 4]);
        for &(service, _) in CALLERS {
            let is_for_agents = service == api::node_images_server::SERVICE_NAME;
            assert_eq!(allowed(service), [false, true, is_for_agents, false], "{service}");
            assert!(authorize(service, None).is_err(), "{service}");
        }
    }
}
