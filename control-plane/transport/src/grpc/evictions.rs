//! The Evictions service.

use tonic::{Request, Response, Status};
use trellis_apiserver::audit;
use trellis_apiserver::ops::Ops;
use trellis_apiserver::ops::delete::DeleteArgs;
use trellis_proto::api;
use trellis_proto::api::evictions_server::Evictions;

use super::login::authorized;
use super::resources::{object, target};
use super::response_buffer::answer;
use super::status::status;
use super::writes;
use crate::limits::Limits;

/// The service.
#[derive(Debug, Clone)]
pub struct EvictionsService {
    ops: Ops,
    limits: Limits,
}

impl EvictionsService {
    /// A service on these operations that counts its calls in `limits`.
    pub fn new(ops: Ops, limits: Limits) -> Self {
        Self { ops, limits }
    }
}

#[trellis_grpc_service::implement]
impl Evictions for EvictionsService {
    async fn evict(&self, request: Request<api::DeleteRequest>) -> Result<Response<api::DeleteReply>, Status> {
        let call = self.limits.call(&request)?;
        let r = request.into_inner();
        let (target, mut options) = (target(&self.ops, r.key).await?, writes::options(r.request_id, r.dry_run));
        let args = DeleteArgs {
            grace_seconds: r.grace_period_seconds,
            uid: r.uid,
            revision: r.revision,
            ..DeleteArgs::default()
        };
        let caller = authorized(&self.ops, &call.0, "create", &target, "eviction").await?;
        audit::deletion(&args);
        self.ops.scope_request_id(&caller, ["create", "eviction"], &target, &mut options);
        let done = self.ops.evict(&caller, &target, &args, &options).await.map_err(status)?;
        answer(&self.limits, call, api::DeleteReply { object: Some(object(done.answer)), removed: done.removed })
    }
}
