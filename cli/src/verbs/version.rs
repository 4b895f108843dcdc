//! `version`: of this program and of the cluster.

use serde_json::json;
use trellis_proto::api::{StatusRequest, cluster_client::ClusterClient};
use trellis_proto::version;

use crate::error::CliError;
use crate::global::Global;
use crate::output::{self, Format};
use crate::session::Session;
use crate::yaml;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis version
  trellis version --client -o json";

/// Arguments of `version`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Print only the client version
    #[arg(long)]
    client: bool,
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<Format>,
}

/// Prints the versions.
pub(crate) async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    let (release, commit) = version::split(version::program());
    let mut value = json!({"clientVersion": release, "clientCommit": commit, "kubernetesApi": "1.37"});
    let mut missing = None;
    if !args.client {
        match server(global).await {
            Ok(v) => {
                let (release, commit) = version::split(&v);
                value["serverVersion"] = json!(release);
                value["serverCommit"] = json!(commit);
            }
            Err(e) => missing = Some(e),
        }
    }
    let text = match args.output {
        Some(Format::Json) => output::json_text(&value),
        Some(Format::Yaml) => yaml::write(&value),
        _ => {
            let mut t = format!("Client Version: {release} (Kubernetes API 1.37)\n");
            for (label, key) in [
                ("Client Commit", "clientCommit"),
                ("Server Version", "serverVersion"),
                ("Server Commit", "serverCommit"),
            ] {
                if let Some(v) = value[key].as_str() {
                    t.push_str(&format!("{label}: {v}\n"));
                }
            }
            t
        }
    };
    output::print(&text)?;
    missing.map_or(Ok(()), Err)
}

async fn server(global: &Global) -> Result<String, CliError> {
    let session = Session::open(global);
    let reply = session.conn()?.call(|c| async move { ClusterClient::new(c).status(StatusRequest {}).await }).await?;
    Ok(reply.into_inner().version)
}
