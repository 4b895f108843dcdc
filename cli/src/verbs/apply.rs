//! `apply`: creates objects or merges changes into them.

mod prune;

use std::collections::BTreeMap;

use prune::Prune;
use trellis_model::selector::LabelSelector;

use super::write;
use crate::error::CliError;
use crate::manifest::{self, Manifest, Source};
use crate::selector::{Selector, SelectorFlag};
use crate::session::Session;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis apply -f web.yaml
  trellis apply -f manifests/ -R       # every manifest in a directory tree
  trellis apply -k overlays/staging    # a kustomization
  trellis apply -f manifests/ --prune -l app=shop    # and delete what they no longer have
  trellis apply -f web.yaml --server-side
  cat web.yaml | trellis apply -f -";

/// Arguments of `apply`.
#[derive(clap::Args, Debug)]
#[command(group(clap::ArgGroup::new("scope").args(["selector", "all"])))]
pub(crate) struct Args {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    options: write::Options,
    /// Apply only the manifests with these labels, such as app=shop
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Then delete the applied objects that match -l and are in no manifest
    #[arg(long, requires = "scope")]
    prune: bool,
    /// Prune applied objects whatever their labels
    #[arg(long, requires = "prune")]
    all: bool,
    /// Prune this kind, such as core/v1/ConfigMap, instead of the usual ones (repeatable)
    #[arg(long, value_name = "GROUP/VERSION/KIND", requires = "prune")]
    prune_allowlist: Vec<String>,
    /// Merge by the owners of fields, and fail if another manager owns a field that would change
    #[arg(long, conflicts_with_all = ["prune", "save_config"])]
    server_side: bool,
    /// With --server-side: take such fields over
    #[arg(long, requires = "server_side")]
    force_conflicts: bool,
}

impl Args {
    fn action(&self) -> write::Action {
        if !self.server_side {
            return write::Action::APPLY;
        }
        let operation = write::Operation::ServerSideApply { force: self.force_conflicts };
        write::Action { operation, manager: "kubectl", done: Some("serverside-applied") }
    }
}

/// Applies every manifest.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let mut loaded = manifest::load("apply", &args.source, &session, args.options.validate).await?;
    let blank = || CliError::Usage("the selector is empty; use --all to prune whatever the labels are".into());
    let selector = args.selector.as_ref().map(|flag| flag.get().ok_or_else(blank)).transpose()?;
    let mut prune = None;
    if args.prune {
        let kinds = session.kinds().await?;
        prune =
            Some(Prune::new(kinds, &args.prune_allowlist, selector.map_or("", Selector::as_str), &loaded.manifests)?);
    }
    if let Some(selector) = selector {
        select(&mut loaded.manifests, selector)?;
        if loaded.manifests.is_empty() && loaded.unusable.is_empty() {
            return Err(CliError::Local(format!("no objects passed to apply: none matches {:?}", selector.as_str())));
        }
    }
    let prune = prune.map(|prune| prune.within(&loaded.manifests));
    // After an error nothing is pruned, because a document that could not be read may name any object.
    write::all(&session, loaded, args.action(), &args.options).await?;
    match prune {
        Some(prune) => prune.run(&session, &args.options).await,
        None => Ok(()),
    }
}

fn select(manifests: &mut Vec<Manifest>, selector: &Selector) -> Result<(), CliError> {
    let text = selector.as_str();
    let selector = LabelSelector::parse(text).map_err(|error| CliError::Usage(format!("-l {text:?}: {error}")))?;
    manifests.retain(|manifest| {
        let all = manifest.object["metadata"]["labels"].as_object().into_iter().flatten();
        let labels: BTreeMap<_, _> =
            all.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect();
        selector.matches(&labels)
    });
    Ok(())
}
