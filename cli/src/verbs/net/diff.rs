//! `net diff`: the connections that applying manifests would open or close.

use serde_json::json;

use super::connections::Connections;
use super::world::Objects;
use super::{Inputs, render};
use crate::error::CliError;
use crate::manifest::Source;
use crate::output::{self, table};
use crate::session::Session;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    inputs: Inputs,
    /// Compare with the manifests in this file or directory tree instead of the cluster
    #[arg(long, value_name = "PATH")]
    base: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Format {
    /// One row for each change
    Table,
    /// {opened, closed}, each a list as `net connectivity` prints it
    Json,
}

pub(crate) async fn run(session: &Session, args: &Args) -> Result<(), CliError> {
    let read = |source: &Source| Objects::of_manifests(&source.read("net diff")?, &session.namespace);
    let applied = read(&args.inputs.source)?;
    let base = match &args.base {
        Some(path) => read(&Source::tree(path))?,
        None => Objects::of_cluster(session).await?,
    };
    let (before, after) = (base.world(args.inputs.pod_cidr)?, base.with(applied).world(args.inputs.pod_cidr)?);
    after.warnings.iter().for_each(|warning| eprintln!("Warning: {}", output::escaped(warning)));
    let [opened, closed] = Connections::changes(&before, &after);
    let labelled = |word: &str, graph| -> Vec<Vec<String>> {
        render::rows(graph).into_iter().map(|row| [vec![word.to_owned()], row].concat()).collect()
    };
    let rows = [labelled("opens", &opened), labelled("closes", &closed)].concat();
    if base.only.is_some() && rows.is_empty() && before.policies.list != after.policies.list {
        return Err(CliError::local("cannot tell what the policies change for the Pods of other namespaces"));
    }
    let place = base.only.map(|only| format!(" within namespace {only}")).unwrap_or_default();
    output::print(&match args.output {
        Format::Json => render::json(&json!({"opened": render::entries(&opened), "closed": render::entries(&closed)})),
        Format::Table if rows.is_empty() => format!("No connection{place} would be opened or closed.\n"),
        Format::Table => table::render(["CHANGE", "SOURCE", "DESTINATION", "PORTS"], &rows),
    })?;
    if rows.is_empty() { Ok(()) } else { Err(CliError::Exit(1)) }
}
