//! `net tunnels`: the tunnel device that each node has published.

use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_model::tunnel::NodeTunnel;

use super::policies::typed;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, escaped, table};
use crate::session::{Query, Session, identity};

pub async fn run(session: &Session) -> Result<(), CliError> {
    let mut rows = Vec::new();
    for node in session.list(Kind::NODE, &Query::default()).await?.0 {
        let tunnel = NodeTunnel::of(&typed::<Node>(&node)?.metadata).unwrap_or_else(|| NodeTunnel {
            error: Some("nothing published: its netd is not running, or needs an upgrade".into()),
            ..NodeTunnel::default()
        });
        let cell = |text: Option<String>| text.map_or_else(|| "<none>".to_owned(), |text| escaped(&text));
        let device = tunnel.device.map(|device| device.to_string());
        rows.push(vec![identity(&node).1.to_owned(), cell(device), cell(tunnel.public_key), cell(tunnel.error)]);
    }
    output::print(&table::render(["NODE", "TUNNEL", "PUBLIC KEY", "ERROR"], &rows))
}
