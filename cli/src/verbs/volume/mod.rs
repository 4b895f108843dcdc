//! `volume`: the contents and the location of provisioned volumes.

mod abandon;
mod contents;
pub mod progress;
pub mod relocate;
pub(crate) mod report;
pub mod trash;

use std::path::PathBuf;
use std::time::Duration;

use tonic::{Response, Status};
use trellis_client::object::{Parts, text};
use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use trellis_proto::api::volumes_client::VolumesClient;
use trellis_proto::api::{InspectVolumeRequest, VolumeUsage};
use trellis_proto::client::Chan;

use self::contents::Existing;
pub(crate) use self::contents::send_archive;
use crate::duration;
use crate::error::CliError;
use crate::session::Session;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis volume export data-db-0 db.tar
  trellis volume import data-db-0 db.tar --replace
  trellis volume move data-db-0 --to n2
  trellis volume abandon data-db-2
  trellis volume trash -A
  trellis volume undelete data-db-0 --replace
  trellis volume purge data-db-0";

/// The server may have to walk a volume with millions of files.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// Save a volume as a tar archive; its Pods are frozen while the last changes are copied
    Export {
        /// PersistentVolumeClaim name
        claim: String,
        /// Archive file, or - for stdout
        file: PathBuf,
        /// Replace the file if it exists
        #[arg(long)]
        force: bool,
    },
    /// Fill a volume from a tar archive
    Import {
        /// PersistentVolumeClaim name
        claim: String,
        /// Archive file, or - for stdin
        file: PathBuf,
        /// Overwrite a volume that holds data or is in use; its containers are killed and restart
        #[arg(long)]
        replace: bool,
        /// Node for a claim that has no volume yet, or with --replace for one whose node is lost
        #[arg(long)]
        node: Option<String>,
    },
    /// Move a volume and its Pods to another node; the Pods are stopped while the last changes are copied
    Move {
        /// PersistentVolumeClaim name
        claim: String,
        /// Target node [default: the scheduler's choice]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Delete Pods that have no controller, ignore disruption budgets, and overwrite retained data on the --to node
        #[arg(long)]
        force: bool,
        /// Only check that the move can work
        #[arg(long)]
        dry_run: bool,
        /// Return once the move has started
        #[arg(long)]
        no_wait: bool,
        /// How long to wait; 0 means no limit. The move continues afterwards
        #[arg(long, value_parser = duration::limit, default_value = "0", allow_hyphen_values = true)]
        timeout: Duration,
        /// Cancel the move in progress; the volume stays on its node
        #[arg(long, conflicts_with_all = ["to", "force", "dry_run", "no_wait"])]
        cancel: bool,
    },
    /// Give up a volume whose node or data is lost, so that its Pods start on an empty one
    Abandon {
        /// PersistentVolumeClaim name
        claim: String,
        /// Node for the empty volume [default: the scheduler's choice]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// List the deleted and replaced data that nodes still have
    Trash(trash::ListArgs),
    /// Bring data back from the trash, as a bound claim
    Undelete(trash::UndeleteArgs),
    /// Delete data in the trash for good
    Purge(trash::PurgeArgs),
}

pub(crate) async fn run(session: Session, action: Action) -> Result<(), CliError> {
    match action {
        Action::Export { claim, file, force } => {
            let existing = if force { Existing::Replace } else { Existing::Keep };
            contents::export(&session, claim_name(&claim), &file, existing).await
        }
        Action::Import { claim, file, replace, node } => {
            contents::import(&session, claim_name(&claim), &file, replace, node).await
        }
        Action::Move { claim, cancel: true, .. } => relocate::cancel(&session, claim_name(&claim)).await,
        Action::Move { claim, to, force, dry_run, no_wait, timeout, cancel: false } => {
            let deadline = (!timeout.is_zero()).then(|| tokio::time::Instant::now() + timeout);
            let options = relocate::Options { to, force, dry_run, wait: !no_wait, deadline };
            let volume = bound_volume(&session, claim_name(&claim)).await?;
            relocate::run(&session, &volume, &options).await
        }
        Action::Trash(args) => trash::list(&session, &args).await,
        Action::Undelete(args) => trash::undelete(&session, &args).await,
        Action::Purge(args) => trash::purge(&session, &args).await,
        Action::Abandon { claim, to, yes } => abandon::run(&session, claim_name(&claim), to, yes).await,
    }
}

/// Accepts the forms that `get` prints and takes.
fn claim_name(argument: &str) -> &str {
    let prefixes = ["pvc/", "persistentvolumeclaim/", "persistentvolumeclaims/"];
    prefixes.iter().find_map(|prefix| argument.strip_prefix(prefix)).unwrap_or(argument)
}

/// The name of the claim's volume, if it is bound.
async fn volume_of(session: &Session, claim: &str) -> Result<Option<String>, CliError> {
    let claim: PersistentVolumeClaim = session.get_typed(&session.namespace, claim).await?;
    // An unbound claim may name a volume that belongs to another.
    Ok(claim.spec().volume_name.clone().filter(|_| text(&claim.status().phase) == "Bound"))
}

async fn bound_volume(session: &Session, claim: &str) -> Result<String, CliError> {
    let unbound = || CliError::Local(format!("claim {claim} has no volume; see `trellis why pvc/{claim}`"));
    volume_of(session, claim).await?.ok_or_else(unbound)
}

async fn get_volume(session: &Session, name: &str) -> Result<PersistentVolume, CliError> {
    session.get_typed("", name).await
}

/// `persistentvolumeclaim/NAME`, or the volume's own name if it has no claim.
fn label(volume: &PersistentVolume) -> String {
    match volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.name.as_ref()) {
        Some(claim) => format!("persistentvolumeclaim/{claim}"),
        None => format!("persistentvolume/{}", volume.metadata.name.as_deref().unwrap_or_default()),
    }
}

/// Asks the volume's node about it.
pub(crate) async fn inspect(session: &Session, volume: &str) -> Result<VolumeUsage, CliError> {
    let request = InspectVolumeRequest { volume: volume.to_owned() };
    call(session, request, |mut client, request| async move { client.inspect(request).await }).await
}

/// Makes a call that is safe to repeat on another member.
async fn call<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
    session: &Session,
    request: R,
    method: impl Fn(VolumesClient<Chan>, R) -> F,
) -> Result<T, CliError> {
    let connection = session.conn()?.for_bulk();
    let reply = connection.call_within(CALL_TIMEOUT, |chan| method(VolumesClient::new(chan), request.clone())).await;
    Ok(reply?.into_inner())
}
