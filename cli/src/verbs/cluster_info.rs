//! `cluster-info`: where the control plane and cluster DNS are.

use trellis_proto::api::{StatusRequest, cluster_client::ClusterClient};

use crate::error::CliError;
use crate::kinds::Kind;
use crate::output;
use crate::session::Session;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis cluster-info";

/// Prints the addresses, after checking that the control plane answers.
pub(crate) async fn run(session: Session) -> Result<(), CliError> {
    let conn = session.conn()?;
    conn.call(|c| async move { ClusterClient::new(c).status(StatusRequest {}).await }).await?;
    output::print(&format!("Trellis control plane is running at {}\n", conn.endpoints().join(", ")))?;
    // The Service is absent on an older cluster, and the user may not be allowed to read it.
    if let Ok(dns) = session.get(Kind::SERVICE, "kube-system", "kube-dns").await
        && let Some(ip) = dns["spec"]["clusterIP"].as_str()
    {
        output::print(&format!("Cluster DNS is running at {ip}\n"))?;
    }
    output::print("\nTo check the health of the control plane, use 'trellis cluster status'.\n")
}
