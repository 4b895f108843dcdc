//! The Certificates service: renews the expired certificates of nodes, and reports when the control plane's expire.

use tonic::{Request, Response, Status};
use trellis_apiserver::ops::ApiError;
use trellis_proto::api::{self, certificates_server::Certificates};

use super::ClusterService;
use crate::grpc::status::status;
use crate::limits::address_of;

#[trellis_grpc_service::implement]
impl Certificates for ClusterService {
    async fn renew_expired(
        &self,
        request: Request<api::RenewExpiredRequest>,
    ) -> Result<Response<api::RenewCertificateReply>, Status> {
        // A caller without credentials got its place before its message was read.
        let has_credentials = crate::limits::caller(&request).is_ok();
        let _permit = has_credentials.then(|| self.limits.call(&request)).transpose()?;
        match self.cluster.sign_expired(request.get_ref()).await {
            Ok(certificate) => Ok(Response::new(api::RenewCertificateReply {
                certificate,
                ca_certificate: self.cluster.trusted_cas(),
            })),
            Err(error) => {
                if matches!(error, ApiError::Forbidden { .. }) {
                    tracing::warn!(address = address_of(&request), %error, "refused to renew a certificate");
                }
                Err(status(error))
            }
        }
    }

    async fn list_validity(
        &self,
        request: Request<api::ListValidityRequest>,
    ) -> Result<Response<api::ListValidityReply>, Status> {
        let (_, _permit) = self.limits.trusted(&request, "listing the control plane's certificates")?;
        Ok(Response::new(self.cluster.list_validity().await))
    }
}
