//! The Access service: reviews, ServiceAccount tokens and user certificates.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tonic::{Request, Response, Status};
use trellis_apiserver::audit;
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_apiserver::reviews::{self, Review};
use trellis_apiserver::token_request;
use trellis_management::pki::issue_user;
use trellis_proto::api;
use trellis_proto::api::access_server::Access;
use trellis_proto::pki::UserSubject;
use trellis_proto::tls::Credentials;

use super::status::status;
use crate::limits::Limits;

/// The service.
#[derive(Debug, Clone)]
pub struct AccessService {
    ops: Ops,
    limits: Limits,
    credentials: Arc<Credentials>,
}

impl AccessService {
    /// A service that signs with the CA of `credentials`.
    pub fn new(ops: Ops, limits: Limits, credentials: Arc<Credentials>) -> Self {
        Self { ops, limits, credentials }
    }
}

fn reply(object: Result<Value, ApiError>) -> Result<Response<api::AccessReply>, Status> {
    let json = object.map_err(status)?.to_string();
    audit::response_body(json.as_bytes());
    Ok(Response::new(api::AccessReply { json: json.into() }))
}

#[trellis_grpc_service::implement]
impl Access for AccessService {
    async fn review(&self, request: Request<api::ReviewRequest>) -> Result<Response<api::AccessReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let r = request.into_inner();
        let review = Review::ALL.into_iter().find(|review| review.names().1 == r.kind);
        let review = review.ok_or_else(|| status(ApiError::BadRequest(format!("{:.64?} is not a review", r.kind))))?;
        reply(reviews::create(&self.ops, &caller, review, &r.namespace, &r.json).await)
    }

    async fn request_token(
        &self,
        request: Request<api::ServiceAccountTokenRequest>,
    ) -> Result<Response<api::AccessReply>, Status> {
        let (caller, _permit) = self.limits.call(&request)?;
        let r = request.into_inner();
        reply(token_request::create(&self.ops, &caller, &r.namespace, &r.name, &r.json).await)
    }

    async fn sign_user(&self, request: Request<api::SignUserRequest>) -> Result<Response<api::SignUserReply>, Status> {
        let (caller, _permit) = self.limits.trusted(&request, "issuing a user certificate")?;
        let r = request.into_inner();
        let user = UserSubject { name: r.name, groups: r.groups };
        let lifetime = Duration::from_secs(r.lifetime_seconds);
        let certificate = issue_user(&self.ops, &self.credentials, &r.csr, &user, lifetime).await.map_err(status)?;
        tracing::info!(%caller, user = user.name, groups = ?user.groups, r.lifetime_seconds, "issued a user certificate");
        Ok(Response::new(api::SignUserReply { certificate }))
    }
}
