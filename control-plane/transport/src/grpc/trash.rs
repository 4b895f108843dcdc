//! The VolumeTrash service. Users need these RBAC rights on `persistentvolumeclaims` in the Namespace:
//!
//! | Call | Verb |
//! |---|---|
//! | List | `list` |
//! | Undelete | `create`, and to replace a claim's data also `delete` |
//! | Purge | `delete` |
//!
//! The same verb on `persistentvolumes` adds the entries of earlier Namespaces with that name.

use tonic::{Request, Response, Status};
use trellis_apiserver::audit;
use trellis_apiserver::auth::{Caller, access_to};
use trellis_apiserver::ops::Target;
use trellis_model::Resource;
use trellis_proto::api::volume_trash_server::VolumeTrash;
use trellis_proto::api::{
    GetTrashPolicyRequest, ListTrashReply, ListTrashRequest, PurgeTrashReply, PurgeTrashRequest, TrashPolicy,
    UndeleteReply, UndeleteRequest,
};
use trellis_proto::identity::Identity;
use trellis_storage::volumes::{MAX_UNDELETED_VOLUMES, TrashAccess};

use super::login::authorized;
use super::status::volume_status;
use super::volumes::VolumesService;

/// The audit log shows the calls as requests to this subresource of claims.
const AUDITED_SUBRESOURCE: &str = "trash";

impl VolumesService {
    async fn authorize_trash(&self, caller: &Caller, verb: &str, claim: &Target) -> Result<TrashAccess, Status> {
        let ops = self.volumes.ops();
        audit::start_with(&access_to(verb, claim, AUDITED_SUBRESOURCE), Some(claim.kind.version()));
        authorized(ops, caller, verb, claim, "").await?;
        let all_volumes = Target::new(Resource::PersistentVolume, "", "");
        match ops.auth().decide(caller, &access_to(verb, &all_volumes, "")).await {
            Some(_) => Ok(TrashAccess::Administrator),
            None => Ok(TrashAccess::CurrentNamespace),
        }
    }
}

fn claim(namespace: &str, name: &str) -> Target {
    Target::new(Resource::PersistentVolumeClaim, namespace, name)
}

#[trellis_grpc_service::implement]
impl VolumeTrash for VolumesService {
    async fn list(&self, request: Request<ListTrashRequest>) -> Result<Response<ListTrashReply>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let namespace = request.into_inner().namespace;
        let access = self.authorize_trash(&caller, "list", &claim(&namespace, "")).await?;
        self.volumes.list_trash(&namespace, access).await.map_err(volume_status).map(Response::new)
    }

    async fn undelete(&self, request: Request<UndeleteRequest>) -> Result<Response<UndeleteReply>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let request = request.into_inner();
        let access = self.authorize_trash(&caller, "create", &claim(&request.namespace, "")).await?;
        let claims: Vec<_> = request.items.iter().take(MAX_UNDELETED_VOLUMES).map(|item| item.claim.clone()).collect();
        audit::annotate("volume.trellis.dev/claims", &claims.join(","));
        if request.replace {
            for name in &claims {
                self.authorize_trash(&caller, "delete", &claim(&request.namespace, name)).await?;
            }
        }
        tracing::info!(%caller, namespace = ?request.namespace, ?claims, replace = request.replace, "undeleting volumes");
        self.volumes.undelete(&caller, request, access).await.map_err(volume_status).map(Response::new)
    }

    async fn purge(&self, request: Request<PurgeTrashRequest>) -> Result<Response<PurgeTrashReply>, Status> {
        let (caller, _permit) = self.caller(&request)?;
        let request = request.into_inner();
        let access = self.authorize_trash(&caller, "delete", &claim(&request.namespace, &request.claim)).await?;
        self.volumes.purge_trash(&caller, &request, access).await.map_err(volume_status)?;
        tracing::info!(%caller, id = request.id, node = request.node, "purged an entry of the volume trash");
        Ok(Response::new(PurgeTrashReply {}))
    }

    async fn get_policy(&self, request: Request<GetTrashPolicyRequest>) -> Result<Response<TrashPolicy>, Status> {
        let (caller, _permit) = self.limits.watch(&request)?;
        if !matches!(caller, Caller::Peer(Identity::Agent(_))) {
            return Err(Status::permission_denied("only a node agent can ask for the policy of its trash"));
        }
        self.volumes.trash_policy().await.map_err(volume_status).map(Response::new)
    }
}
