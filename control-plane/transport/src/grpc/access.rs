//! The Access service: reviews, ServiceAccount tokens and user certificates.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tonic::{Request, Response, Status};
use trellis_apiserver::ops::{ApiError, Ops};
use trellis_apiserver::reviews::{self, Review};
use trellis_apiserver::token_request;
use trellis_model::Resource;
use trellis_proto::api;
use trellis_proto::api::access_server::Access;
use trellis_proto::pki::{CERTIFICATE_LIFETIME, UserSubject};
use trellis_proto::tls::Credentials;

use super::status::status;
use crate::cluster::{authority, enroll_user};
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

    fn sign(&self, csr: &str, user: &UserSubject, lifetime: Duration) -> Result<String, ApiError> {
        if self.ops.store().feature_level() < Resource::RoleBinding.info().feature_level {
            return Err(ApiError::Precondition("users need RBAC: upgrade every control-plane member".into()));
        }
        if lifetime.is_zero() || lifetime > CERTIFICATE_LIFETIME {
            return Err(ApiError::BadRequest("a user certificate must be valid for 1 second to 365 days".into()));
        }
        let signed = authority(&self.ops, &self.credentials)?.sign_user(csr, user, lifetime);
        signed.map_err(|error| ApiError::BadRequest(error.to_string()))
    }
}

fn reply(object: Result<Value, ApiError>) -> Result<Response<api::AccessReply>, Status> {
    Ok(Response::new(api::AccessReply { json: object.map_err(status)?.to_string().into() }))
}

#[tonic::async_trait]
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
        let certificate = self.sign(&r.csr, &user, Duration::from_secs(r.lifetime_seconds)).map_err(status)?;
        enroll_user(&self.ops, &user.name, &r.csr).await.map_err(status)?;
        tracing::info!(%caller, user = user.name, groups = ?user.groups, r.lifetime_seconds, "issued a user certificate");
        Ok(Response::new(api::SignUserReply { certificate }))
    }
}
