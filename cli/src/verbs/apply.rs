//! `apply`: creates objects or merges changes into them.

use super::write;
use crate::error::CliError;
use crate::global::Global;
use crate::manifest::{self, Source};
use crate::session::{Session, Write};

pub const EXAMPLES: &str = "Examples:
  trellis apply -f web.yaml
  trellis apply -f manifests/ -R       # every manifest in a directory tree
  trellis apply -k overlays/staging    # a kustomization
  cat web.yaml | trellis apply -f -";

/// Arguments of `apply`.
#[derive(clap::Args, Debug)]
pub struct Args {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    options: write::Options,
}

/// Applies every manifest.
pub async fn run(global: &Global, args: Args) -> Result<(), CliError> {
    let session = Session::open(global);
    let loaded = manifest::load("apply", &args.source, &session, args.options.validate).await?;
    write::all(&session, loaded, Write::Apply, &args.options, None).await
}
