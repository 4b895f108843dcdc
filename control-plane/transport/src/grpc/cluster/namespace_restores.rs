//! The NamespaceRestores and NamespaceRestoreOperations services.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status, Streaming};
use trellis_proto::api::namespace_restore_operations_server::NamespaceRestoreOperations;
use trellis_proto::api::{self, namespace_restores_server::NamespaceRestores};
use trellis_storage::backup::namespace;

use super::ClusterService;
use crate::grpc::status::status;

/// A client that stops sending would otherwise keep a thread and a backup slot.
const MAX_SILENCE: Duration = Duration::from_secs(60);
const ACTION: &str = "restoring a Namespace";

impl ClusterService {
    async fn restore_namespace(
        &self,
        caller: &str,
        first: api::RunNamespaceRestoreRequest,
        rest: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) -> Result<api::RunNamespaceRestoreReply, Status> {
        let options = first.options.ok_or_else(|| Status::invalid_argument("the first message has no options"))?;
        let _slot = self.backup_slot()?;
        let (name, step) = (options.namespace.clone(), options.step().as_str_name());
        let copy = Some(first.copy_name).filter(|name| !name.is_empty());
        let rest = rest.timeout(MAX_SILENCE).map(|part| part?.map_err(io::Error::other));
        let snapshot = Box::pin(tokio_stream::once(io::Result::Ok(first.snapshot)).chain(rest));
        let reply = namespace::restore(self.cluster.ops(), options, copy.clone(), snapshot).await.map_err(status)?;
        let blockers = reply.plan.as_ref().map_or(0, |plan| plan.blockers.len());
        tracing::info!(caller, namespace = name, copy, step, blockers, "Namespace restore");
        Ok(reply)
    }
}

#[trellis_grpc_service::implement]
impl NamespaceRestores for ClusterService {
    async fn run(
        &self,
        request: Request<Streaming<api::NamespaceRestoreRequest>>,
    ) -> Result<Response<api::NamespaceRestorePlan>, Status> {
        let call = self.admin_call(&request, ACTION)?;
        let mut messages = request.into_inner();
        let api::NamespaceRestoreRequest { options, snapshot } = messages.message().await?.unwrap_or_default();
        let first = api::RunNamespaceRestoreRequest { options, copy_name: String::new(), snapshot };
        let rest = messages.map(|message| message.map(|message| message.snapshot));
        Ok(Response::new(self.restore_namespace(&call.name, first, rest).await?.plan.unwrap_or_default()))
    }
}

#[trellis_grpc_service::implement]
impl NamespaceRestoreOperations for ClusterService {
    async fn run(
        &self,
        request: Request<Streaming<api::RunNamespaceRestoreRequest>>,
    ) -> Result<Response<api::RunNamespaceRestoreReply>, Status> {
        let call = self.admin_call(&request, ACTION)?;
        let mut messages = request.into_inner();
        let first = messages.message().await?.unwrap_or_default();
        let rest = messages.map(|message| message.map(|message| message.snapshot));
        self.restore_namespace(&call.name, first, rest).await.map(Response::new)
    }

    async fn renew(
        &self,
        request: Request<api::RenewNamespaceRestoreRequest>,
    ) -> Result<Response<api::RenewNamespaceRestoreReply>, Status> {
        let _call = self.admin_call(&request, ACTION)?;
        namespace::renew(self.cluster.ops(), &request.get_ref().namespace).await.map_err(status)?;
        Ok(Response::new(api::RenewNamespaceRestoreReply {}))
    }

    async fn verify(
        &self,
        request: Request<api::VerifyNamespaceRequest>,
    ) -> Result<Response<api::VerifyNamespaceReply>, Status> {
        let _call = self.admin_call(&request, ACTION)?;
        let problems = namespace::verify(self.cluster.ops(), request.get_ref()).await.map_err(status)?;
        Ok(Response::new(api::VerifyNamespaceReply { problems }))
    }

    async fn list(
        &self,
        request: Request<api::ListNamespaceRestoresRequest>,
    ) -> Result<Response<api::UnfinishedNamespaceRestores>, Status> {
        let _call = self.admin_call(&request, "listing the restores of Namespaces")?;
        let restores = namespace::unfinished(self.cluster.ops()).await.map_err(status)?;
        Ok(Response::new(api::UnfinishedNamespaceRestores { restores }))
    }

    async fn cancel(
        &self,
        request: Request<api::CancelNamespaceRestoresRequest>,
    ) -> Result<Response<api::UnfinishedNamespaceRestores>, Status> {
        let call = self.admin_call(&request, "cancelling the restore of a Namespace")?;
        let restores = namespace::cancel(self.cluster.ops()).await.map_err(status)?;
        for restore in &restores {
            tracing::info!(caller = call.name, namespace = restore.namespace, "cancelled the restore of a Namespace");
        }
        Ok(Response::new(api::UnfinishedNamespaceRestores { restores }))
    }
}
