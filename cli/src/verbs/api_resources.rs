//! `api-resources` and `api-versions`: the kinds and the group versions that the server serves.

use http_body_util::{BodyExt as _, Limited};
use tonic::{Status, body::Body, client::GrpcService as _};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::APIGroupList;

use crate::error::CliError;
use crate::kinds::{Kind, builtin};
use crate::output::{self, table::Table};
use crate::session::Session;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis api-resources
  trellis api-resources --namespaced=false -o name
  trellis api-resources --api-group=apps";

/// Arguments of `api-resources`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// List only namespaced (true) or only cluster-scoped (false) resources
    #[arg(long, num_args = 0..=1, default_missing_value = "true")]
    namespaced: Option<bool>,
    /// List only resources of this API group; empty for the core group
    #[arg(long, value_name = "GROUP")]
    api_group: Option<String>,
    /// List only resources in all of these categories
    #[arg(long, value_delimiter = ',')]
    categories: Vec<String>,
    /// Output format
    #[arg(short, long, value_parser = ["name", "wide"])]
    output: Option<String>,
    /// Do not print headers
    #[arg(long)]
    no_headers: bool,
}

/// Prints the kinds.
pub(crate) async fn run(session: Session, args: &Args) -> Result<(), CliError> {
    let served = match session.kinds().await {
        Err(e) if e.is_unreachable() => {
            eprintln!("Warning: the control plane is unreachable; listing the resource types that this client knows");
            builtin::all()
        }
        other => other?,
    };
    let mut kinds: Vec<Kind> = served.iter().collect();
    kinds.retain(|k| {
        args.namespaced.is_none_or(|n| n == k.namespaced())
            && args.api_group.as_ref().is_none_or(|g| g == k.group())
            && args.categories.iter().all(|c| k.categories().contains(c))
    });
    kinds.sort_by_key(|k| (k.group(), k.plural()));
    let width = match args.output.as_deref() {
        Some("name") => return output::print(&kinds.iter().map(|k| k.qualified_plural() + "\n").collect::<String>()),
        Some(_) => 6,
        None => 5,
    };
    let row = |k: &Kind| {
        let (plural, name, namespaced) = (k.plural().to_owned(), k.name().to_owned(), k.namespaced().to_string());
        [plural, k.short_names().join(","), k.api_version(), namespaced, name, k.categories().join(",")][..width]
            .to_vec()
    };
    let headers = ["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "CATEGORIES"];
    let rows: Vec<_> = kinds.iter().map(row).collect();
    output::print(&Table::new(headers.into_iter().take(width)).render(&rows, !args.no_headers))
}

/// Prints the group versions. It asks the REST API, because discovery over gRPC has only the stored kinds.
pub(crate) async fn versions(session: Session) -> Result<(), CliError> {
    const MAX_REPLY_BYTES: usize = 16 << 20;
    let get = |mut channel: trellis_proto::client::Chan| async move {
        let request = hyper::Request::get("/apis").body(Body::empty()).map_err(|e| Status::from_error(e.into()))?;
        std::future::poll_fn(|cx| channel.poll_ready(cx)).await?;
        let (head, body) = channel.call(request).await?.into_parts();
        let body = Limited::new(body, MAX_REPLY_BYTES).collect().await.map_err(Status::from_error)?.to_bytes();
        let list = serde_json::from_slice::<APIGroupList>(&body);
        list.map_err(|_| Status::internal(format!("GET /apis returned {} and no list of groups", head.status)))
    };
    let versions = session.conn()?.call(get).await?.groups.into_iter().flat_map(|group| group.versions);
    let mut names: Vec<String> = versions.map(|version| version.group_version).chain(["v1".to_owned()]).collect();
    names.sort();
    output::print(&output::escaped(&(names.join("\n") + "\n")))
}
