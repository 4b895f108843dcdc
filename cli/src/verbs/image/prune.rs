//! `image prune`

use std::collections::BTreeSet;

use trellis_proto::api::PruneImagesRequest;
use trellis_proto::api::image_pruning_client::ImagePruningClient;

use super::{catalog, node_names, size};
use crate::error::CliError;
use crate::output::{self, escaped};
use crate::session::Session;
use crate::verbs::Failures;
use crate::verbs::cluster::missing_images;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Node name (repeatable) [default: all nodes]
    #[arg(long)]
    node: Vec<String>,
    /// Also remove imported images, which no registry may have
    #[arg(long)]
    imported: bool,
    /// Only list what would be removed
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(session: &Session, args: Args) -> Result<(), CliError> {
    let all_nodes = args.node.is_empty();
    let nodes = if all_nodes { node_names(session).await? } else { args.node };
    let keep: Vec<String> = missing_images::used(session, None).await?.into_iter().collect();
    let (mut failures, mut removed) = (Failures::new(), BTreeSet::new());
    let suffix = if args.dry_run { " (dry run)" } else { "" };
    let mut has_answer = false;
    for node in nodes {
        let request = PruneImagesRequest {
            node: node.clone(),
            keep: keep.clone(),
            imported: args.imported,
            dry_run: args.dry_run,
        };
        // Deleting a large image takes longer than a call that is retried may.
        match ImagePruningClient::new(session.conn()?.chan()).prune(request).await {
            Ok(reply) => {
                has_answer = true;
                for image in reply.into_inner().images {
                    let name = if image.names.is_empty() { image.id.clone() } else { image.names.join(", ") };
                    let (name, size) = (escaped(&name), size(image.size_bytes));
                    output::print(&format!("{name} ({size}) removed from node {node}{suffix}\n"))?;
                    removed.insert(image.id);
                }
            }
            Err(status) => failures.add_of(&status.into(), Some(&format!("node {node}"))),
        }
    }
    if removed.is_empty() && has_answer {
        eprintln!("No unused images{}.", if args.imported { "" } else { "; imported ones need --imported" });
    }
    if all_nodes && args.imported && !args.dry_run {
        for id in removed {
            catalog::withdraw(session, &id, None).await?;
        }
    }
    failures.end()
}
