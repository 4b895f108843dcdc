//! The API as a helper reaches it: through the Service `kubernetes`, with its Pod's token.

use std::{env, fs, net::SocketAddr, path::PathBuf, time::Duration};

use reqwest::{Certificate, Client, Method, StatusCode, redirect::Policy};
use serde_json::Value;

use super::node::HelperPod;
use crate::{Error, Result, base::http::Failure};

/// In the container. The usual path may lead through an absolute link, which the node would resolve in its own root.
pub(super) const CREDENTIALS: &str = "/trellis-chaos-api";
/// Each request has its own connection, so that a retry can reach another server.
const REQUEST_LIMIT: Duration = Duration::from_secs(5);

/// Blocks, so the thread must not be async.
pub struct PodApi {
    credentials: PathBuf,
}

impl PodApi {
    /// It works while the Pod's container runs.
    pub fn of(pod: &HelperPod) -> Result<Self> {
        Ok(Self { credentials: format!("/proc/{}/root{CREDENTIALS}", pod.wait_for_janitor()?.pid).into() })
    }

    /// Returns the response's body, or `None` if the object does not exist.
    pub fn request(&self, method: Method, path: &str, json_patch: Option<&Value>) -> Result<Option<Vec<u8>>> {
        let what = format!("{method} {path}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::io(&what))?;
        runtime.block_on(self.exchange(method, path, json_patch)).map_err(|error| {
            let mut cause: &dyn std::error::Error = &*error;
            while let Some(source) = cause.source() {
                cause = source;
            }
            Error::Api { what, message: cause.to_string() }
        })
    }

    async fn exchange(&self, method: Method, path: &str, patch: Option<&Value>) -> Result<Option<Vec<u8>>, Failure> {
        trellis_proto::tls::install_crypto();
        let (host, port) = (env::var("KUBERNETES_SERVICE_HOST")?, env::var("KUBERNETES_SERVICE_PORT")?.parse()?);
        let server = host.parse().map_or_else(|_| format!("{host}:{port}"), |ip| SocketAddr::new(ip, port).to_string());
        let roots = Certificate::from_pem_bundle(&fs::read(self.credentials.join("ca.crt"))?)?;
        let token = fs::read_to_string(self.credentials.join("token"))?;
        let client = Client::builder().tls_certs_only(roots).no_proxy().redirect(Policy::none()).build()?;
        let mut request = client.request(method, format!("https://{server}{path}")).bearer_auth(token.trim());
        if let Some(patch) = patch {
            request = request.header("content-type", "application/json-patch+json").body(patch.to_string());
        }
        let response = request.header("user-agent", super::NAME).timeout(REQUEST_LIMIT).send().await?;
        match (response.status(), response.bytes().await?) {
            (StatusCode::NOT_FOUND, _) => Ok(None),
            (status, body) if status.is_success() => Ok(Some(body.into())),
            (status, body) => Err(format!("{status}: {:.300}", String::from_utf8_lossy(&body)).into()),
        }
    }
}
