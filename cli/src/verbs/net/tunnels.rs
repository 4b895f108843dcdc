//! `net tunnels`: the tunnel device that each node has published.

use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::tunnel::NodeTunnel;

use crate::error::CliError;
use crate::output::{self, escaped, table};
use crate::session::{Query, Session};

pub(crate) async fn run(session: &Session) -> Result<(), CliError> {
    let mut rows = Vec::new();
    for node in session.list_typed::<Node>(&Query::default()).await? {
        let tunnel = NodeTunnel::of(&node.metadata).unwrap_or_else(|| NodeTunnel {
            error: Some("nothing published: its netd is not running, or needs an upgrade".into()),
            ..NodeTunnel::default()
        });
        let cell = |text: Option<String>| text.map_or_else(|| "<none>".to_owned(), |text| escaped(&text));
        let device = tunnel.device.map(|device| device.to_string());
        rows.push(vec![
            node.metadata.name.unwrap_or_default(),
            cell(device),
            cell(tunnel.public_key),
            cell(tunnel.error),
        ]);
    }
    output::print(&table::render(["NODE", "TUNNEL", "PUBLIC KEY", "ERROR"], &rows))
}
