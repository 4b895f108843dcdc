//! `volume export` and `volume import`.

use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use serde_json::json;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use trellis_atomic_file::AtomicFile;
use trellis_client::{Patch, PatchParams};
use trellis_model::k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use trellis_model::patch::Manager;
use trellis_model::storage::data_source::source_claim;
use trellis_model::storage::{self, SELECTED_NODE};
use trellis_proto::api::volumes_client::VolumesClient;
use trellis_proto::api::{ExportVolumesRequest, ImportVolumeRequest, VolumeSummary};
use trellis_proto::export::ExportReport;

use super::progress::{Progress, size};
use super::{bound_volume, call, get_volume, inspect, volume_of};
use crate::error::{CliError, about};
use crate::kinds::Kind;
use crate::session::Session;
use crate::{output, platform};

const CHUNK_BYTES: usize = 256 << 10;
/// How an export begins.
const EXPORT_MAGIC: &[u8] = b"trellis-volume-";
const BIND_TIMEOUT: Duration = Duration::from_secs(30);

/// What an export does with a file that has its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Existing {
    Keep,
    Replace,
}

fn is_standard_stream(path: &Path) -> bool {
    path == Path::new("-")
}

pub(super) async fn export(session: &Session, claim: &str, path: &Path, existing: Existing) -> Result<(), CliError> {
    if is_standard_stream(path) && io::stdout().is_terminal() {
        return Err(CliError::Usage("refusing to write an archive to a terminal".into()));
    }
    let volume = bound_volume(session, claim).await?;
    // Only a file leaves something to remove. A blocked write to a pipe would never notice SIGTERM.
    let stop = if is_standard_stream(path) || path.metadata().is_ok_and(|found| !found.is_file()) {
        tokio::signal::ctrl_c().map(drop).left_future()
    } else {
        crate::platform::stop_requested().map_err(CliError::local)?.right_future()
    };
    let mut destination = Destination::open(path, existing).map_err(about(path))?;
    let summary = tokio::select! {
        summary = download(session, claim, volume, &mut destination) => summary?,
        () = stop => return Err(CliError::local("interrupted")),
    };
    destination.finish().map_err(about(path))?;
    if is_standard_stream(path) {
        return Ok(());
    }
    output::print(&format!("persistentvolumeclaim/{claim} exported to {} ({})\n", path.display(), describe(&summary)))
}

async fn download(
    session: &Session,
    claim: &str,
    volume: String,
    to: &mut Destination,
) -> Result<VolumeSummary, CliError> {
    let estimate = match io::stderr().is_terminal() {
        true => inspect(session, &volume).await.map_or(0, |usage| usage.used_bytes),
        false => 0,
    };
    let progress = Progress::new(claim, estimate);
    let request = ExportVolumesRequest { volumes: vec![volume] };
    let mut chunks = call(session, request, |mut client, request| async move { client.export(request).await }).await?;
    let (mut summary, mut received) = (None, 0);
    while let Some(chunk) = chunks.message().await? {
        output::at_the_readers_pace(|| to.write_all(&chunk.data)).map_err(about(&to.path))?;
        received += chunk.data.len() as u64;
        progress.set(received);
        summary = chunk.end;
    }
    progress.clear();
    super::report::print(&ExportReport::from_trailers(&mut chunks).await);
    summary.filter(|end| end.archive_bytes == received).ok_or_else(|| CliError::local("the export ended early"))
}

/// A regular file is replaced only by a complete archive.
struct Destination {
    output: Output,
    path: PathBuf,
}

enum Output {
    /// Standard output, a pipe or a device.
    Direct(File),
    File(AtomicFile, Existing),
}

impl Destination {
    fn open(path: &Path, mut existing: Existing) -> io::Result<Self> {
        let direct = |file| Ok(Self { output: Output::Direct(file), path: path.to_owned() });
        if is_standard_stream(path) {
            trellis_atomic_file::make_private(io::stdout())?;
            return direct(crate::platform::duplicate(io::stdout())?);
        }
        match path.metadata() {
            Ok(found) if !found.is_file() => return direct(OpenOptions::new().write(true).open(path)?),
            // An empty file, as from `mktemp`, has nothing to lose.
            Ok(found) if found.len() == 0 => existing = Existing::Replace,
            Ok(_) if existing == Existing::Keep => {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "the file exists; pass --force to replace it",
                ));
            }
            _ => {}
        }
        let path = path.canonicalize().or_else(|_| std::path::absolute(path))?;
        let temporary = path.with_file_name(format!(".trellis-export-{}", trellis_proto::client::request_id()));
        Ok(Self { output: Output::File(AtomicFile::create(temporary, 0o600)?, existing), path })
    }

    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        match &mut self.output {
            Output::Direct(file) => file.write_all(bytes),
            Output::File(file, _) => file.write_all(bytes),
        }
    }

    fn finish(self) -> io::Result<()> {
        match self.output {
            Output::Direct(_) => Ok(()),
            Output::File(file, Existing::Keep) => file.persist_new(&self.path),
            Output::File(file, Existing::Replace) => file.persist(&self.path),
        }
    }
}

pub(super) async fn import(
    session: &Session,
    claim: &str,
    path: &Path,
    replace: bool,
    node: Option<String>,
) -> Result<(), CliError> {
    let (mut input, total): (Box<dyn Read + Send>, u64) = if is_standard_stream(path) {
        (Box::new(io::stdin()), 0)
    } else {
        let file = File::open(path).map_err(about(path))?;
        let metadata = file.metadata().map_err(about(path))?;
        if metadata.is_dir() {
            return Err(about(path)(io::Error::from(io::ErrorKind::IsADirectory)));
        }
        (Box::new(file), metadata.len())
    };
    let mut head = Vec::new();
    let read = Read::take(&mut input, EXPORT_MAGIC.len() as u64).read_to_end(&mut head);
    read.map_err(about(path))?;
    let has_checksum = head == EXPORT_MAGIC;
    let input = io::Cursor::new(head).chain(input);
    refuse_pending_clone(session, claim).await?;
    let (volume, node) = match (volume_of(session, claim).await?, node) {
        (Some(volume), None) => (volume, String::new()),
        (Some(volume), Some(node)) => {
            if !replace {
                refuse_other_node(claim, &get_volume(session, &volume).await?, &node)?;
            }
            (volume, node)
        }
        (None, Some(node)) => (provision(session, claim, &node).await?, String::new()),
        (None, None) => {
            return Err(CliError::Usage(format!("claim {claim} has no volume yet; choose its node with --node")));
        }
    };
    let (progress, started) = (Progress::new(claim, total), Instant::now());
    let first = ImportVolumeRequest { volume, replace, node, ..ImportVolumeRequest::default() };
    let summary = upload(session, first, input, &progress).await?;
    progress.clear();
    if !has_checksum {
        eprintln!("Warning: the archive is not a Trellis export and has no checksum, so its data was not verified.");
    }
    output::print(&format!("persistentvolumeclaim/{claim} imported ({})\n", describe(&summary)))?;
    if replace {
        super::trash::print_undo(session, &[format!("{}/{claim}", session.namespace)], started).await;
    }
    Ok(())
}

/// An import to another node gives up the data on the volume's own.
fn refuse_other_node(claim: &str, volume: &PersistentVolume, node: &str) -> Result<(), CliError> {
    match storage::provisioned_on(volume) {
        Some(own) if own != node => Err(CliError::Local(format!(
            "the data of claim {claim} is on node {own}; if that is lost, pass --replace to give the data up"
        ))),
        _ => Ok(()),
    }
}

/// Provisioning such a claim would copy its source, or wait for one that is gone.
pub(super) async fn refuse_pending_clone(session: &Session, claim: &str) -> Result<(), CliError> {
    match session.get_typed(&session.namespace, claim).await {
        Ok(object) if is_pending_clone(&object) => Err(CliError::Local(format!(
            "claim {claim} is waiting for a copy of its data source, and cannot take other data; recreate the claim \
             without dataSource and dataSourceRef, and repeat this command"
        ))),
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

fn is_pending_clone(claim: &PersistentVolumeClaim) -> bool {
    storage::volume_name(claim).is_none() && source_claim(claim) != Ok(None)
}

/// Has the claim's volume created on `node`.
pub(super) async fn provision(session: &Session, claim: &str, node: &str) -> Result<String, CliError> {
    session.get(Kind::NODE, "", node).await?;
    let patch = json!({"metadata": {"annotations": {SELECTED_NODE: node}}});
    let claims = session.api(Kind::CLAIM, &session.namespace)?;
    session.run_and_warn(claims.patch(claim, &PatchParams::apply(Manager::TRELLIS), &Patch::Merge(patch))).await?;
    let bound = async {
        loop {
            if let Some(volume) = volume_of(session, claim).await? {
                return Ok(volume);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let late = |_| CliError::Timeout(format!("waiting for a volume on node {node}; see `trellis why pvc/{claim}`"));
    tokio::time::timeout(BIND_TIMEOUT, bound).await.map_err(late)?
}

/// Imports the archive in `input` as `first` describes.
async fn upload(
    session: &Session,
    first: ImportVolumeRequest,
    input: impl Read + Send + 'static,
    progress: &Progress,
) -> Result<VolumeSummary, CliError> {
    let mut client = VolumesClient::new(session.conn()?.for_bulk().chan());
    let chunk = |data: Vec<u8>| ImportVolumeRequest { data: data.into(), ..ImportVolumeRequest::default() };
    send_archive(first, chunk, input, progress, |messages| async move { client.import(messages).await }).await
}

/// Streams `first`, and then `input` in messages made by `chunk`, to `call`.
pub(crate) async fn send_archive<M: Send + 'static, R, F: Future<Output = tonic::Result<tonic::Response<R>>>>(
    first: M,
    chunk: fn(Vec<u8>) -> M,
    input: impl Read + Send + 'static,
    progress: &Progress,
    call: impl FnOnce(ReceiverStream<M>) -> F,
) -> Result<R, CliError> {
    platform::retain_freed_buffers();
    let (sender, messages) = mpsc::channel(4);
    sender.send(first).await.map_err(CliError::local)?;
    let progress = progress.clone();
    let reader = tokio::task::spawn_blocking(move || send_all(input, chunk, &sender, &progress));
    let read = async {
        let result = reader.await.map_err(CliError::local)?;
        result.map_err(|error| CliError::Local(format!("cannot read the archive: {error}")))
    };
    let reply = async { call(ReceiverStream::new(messages)).await.map_err(CliError::from) };
    let ((), reply) = tokio::try_join!(read, reply)?;
    Ok(reply.into_inner())
}

/// Stops without an error when the server does, which then gives the reason.
fn send_all<M>(
    mut input: impl Read,
    chunk: fn(Vec<u8>) -> M,
    sender: &mpsc::Sender<M>,
    progress: &Progress,
) -> io::Result<()> {
    loop {
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        let bytes = input.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut data)?;
        if bytes == 0 || sender.blocking_send(chunk(data)).is_err() {
            return Ok(());
        }
        progress.advance(bytes as u64);
    }
}

fn describe(summary: &VolumeSummary) -> String {
    format!("{} entries, {}", summary.entries, size(summary.archive_bytes))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn an_export_replaces_a_file_with_data_only_if_forced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("db.tar");
        let export = |content: &str, existing| {
            let mut destination = Destination::open(&path, existing)?;
            destination.write_all(content.as_bytes())?;
            destination.finish()
        };
        let slow = Destination::open(&path, Existing::Keep).unwrap();
        export("", Existing::Keep).unwrap();
        export("first", Existing::Keep).unwrap();
        assert_eq!(export("second", Existing::Keep).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(slow.finish().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "first");
        export("third", Existing::Replace).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "third");
    }

    #[test]
    fn an_import_without_replace_stays_on_the_volumes_node() {
        let annotations = json!({storage::PROVISIONED_BY: storage::LOCAL_PROVISIONER, SELECTED_NODE: "n1"});
        let volume = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
        refuse_other_node("db", &volume, "n1").unwrap();
        assert!(refuse_other_node("db", &volume, "n2").unwrap_err().to_string().contains("--replace"));
    }

    #[test]
    fn only_an_unbound_claim_with_a_source_is_a_pending_clone() {
        let source = json!({"kind": "PersistentVolumeClaim", "name": "data"});
        for (spec, expected) in [
            (json!({}), false),
            (json!({"dataSource": source}), true),
            (json!({"dataSourceRef": source}), true),
            (json!({"dataSource": source, "volumeName": "pv"}), false),
        ] {
            let claim: PersistentVolumeClaim = serde_json::from_value(json!({"spec": spec})).unwrap();
            assert_eq!(is_pending_clone(&claim), expected, "{spec}");
        }
    }
}
