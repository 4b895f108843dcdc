//! `image`: images on nodes, without a registry.

mod archive;
mod catalog;
mod concatenation;
mod locations;
mod prune;

use std::io::Read;
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;
use tokio::sync::Semaphore;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use trellis_proto::api::{Image, ImportRequest, ListImagesRequest, RemoveImageRequest, images_client::ImagesClient};
use trellis_proto::status::retryable;

use archive::Archive;

use super::Failures;
use super::volume::progress::{Progress, REDRAW_PERIOD};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, Format, table};
use crate::session::{Query, Session, identity};
use crate::yaml;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis image import app.tar db.tar
  docker save app:1 | trellis image import - --node n1
  trellis image list --by-image
  trellis image remove app:1 --all-nodes
  trellis image prune --dry-run";

/// Pieces of a file on their way.
const QUEUE: usize = 4;
const CHUNK_BYTES: usize = 1 << 20;
/// Nodes that an archive is sent to at a time.
const AT_ONCE: usize = 4;
/// Tries to send it to a node whose connection broke; after the first it goes alone.
const TRIES: usize = 3;

/// Tar archives are made of blocks of this size.
const TAR_BLOCK: usize = 512;

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// Import OCI or Docker archives (tar; plain, gzip or zstd) to nodes
    Import {
        /// Archive files, or - for stdin
        #[arg(required = true)]
        file: Vec<String>,
        /// Node name (repeatable) [default: all nodes]
        #[arg(long)]
        node: Vec<String>,
        /// Every node, also those that are down or join later; this is the default
        #[arg(long, conflicts_with = "node")]
        all_nodes: bool,
    },
    /// Remove images that no Pod refers to
    Remove {
        /// Image names or IDs
        #[arg(required = true)]
        image: Vec<String>,
        /// Node name (repeatable)
        #[arg(long, required_unless_present = "all_nodes")]
        node: Vec<String>,
        /// Every node that has them
        #[arg(long, conflicts_with = "node")]
        all_nodes: bool,
    },
    /// List the images of nodes
    List {
        /// Node name (repeatable) [default: all nodes]
        #[arg(long)]
        node: Vec<String>,
        /// One row for each image, with the nodes that have it
        #[arg(long)]
        by_image: bool,
        /// Output format
        #[arg(short, long, value_enum)]
        output: Option<Format>,
    },
    /// Remove the images that no Pod or workload uses
    Prune(prune::Args),
}

/// Imports, removes, lists or prunes.
pub(crate) async fn run(session: Session, action: Action) -> Result<(), CliError> {
    match action {
        Action::Import { file, node, all_nodes } => {
            let all_nodes = all_nodes || node.is_empty();
            let nodes = if all_nodes { node_names(&session).await? } else { node };
            import_all(&session, &file, &nodes, all_nodes).await
        }
        Action::Remove { image, node, all_nodes } => {
            let nodes = if all_nodes { node_names(&session).await? } else { node };
            remove(&session, &image, &nodes, all_nodes).await
        }
        Action::List { node, by_image, output } => {
            let nodes = if node.is_empty() { node_names(&session).await? } else { node };
            list(&session, nodes, by_image, output).await
        }
        Action::Prune(args) => prune::run(&session, args).await,
    }
}

async fn node_names(session: &Session) -> Result<Vec<String>, CliError> {
    let (nodes, _) = session.list(Kind::NODE, &Query::default()).await?;
    if nodes.is_empty() {
        return Err(CliError::Local("the cluster has no nodes yet".into()));
    }
    Ok(nodes.iter().map(|n| identity(n).1.to_owned()).collect())
}

/// Checks all files before it sends any. One that a node refuses does not stop the others.
async fn import_all(session: &Session, files: &[String], nodes: &[String], all_nodes: bool) -> Result<(), CliError> {
    if files.iter().filter(|file| *file == "-").count() > 1 {
        return Err(CliError::Usage("stdin can be imported only once".into()));
    }
    let archives = files.iter().map(|file| Archive::open(file, nodes.len())).collect::<Result<Vec<_>, _>>()?;
    let mut failures = Failures::new();
    for (file, archive) in files.iter().zip(archives) {
        let Imported { images, mut failed } = import(session, &archive, nodes).await?;
        if !all_nodes {
            catalog::warn_of_other_versions(session, &images).await;
        }
        let mut later = catalog::publish(session, images, all_nodes).await?;
        // A node that has refused the archive may not be able to store a copy either.
        later.retain(|node| failed.iter().all(|(other, error)| other != node || is_unreachable(error)));
        failed.retain(|(node, _)| !later.contains(node));
        for node in later {
            output::print(&format!(
                "node {node} cannot be reached, and will get {} later from another node\n",
                archive.name
            ))?;
        }
        for (node, error) in failed {
            let which = if files.len() > 1 { format!("{file} on ") } else { String::new() };
            failures.add_of(&error, Some(&format!("{which}node {node}")));
        }
    }
    failures.end()
}

/// Imports an archive to one node, without telling the cluster about it.
pub(super) async fn import_file(
    session: &Session,
    name: &str,
    file: std::fs::File,
    node: &str,
) -> Result<(), CliError> {
    let archive = Archive::of_file(name, file).map_err(CliError::local)?;
    import_in_turn(session, &archive, node, &Semaphore::new(AT_ONCE), &Sent::default()).await.map(drop)
}

fn is_unreachable(error: &CliError) -> bool {
    let CliError::Server(status) = error else { return false };
    trellis_proto::status::details(status).is_some_and(|details| details.reason == "ServiceUnavailable")
}

#[derive(Default)]
struct Imported {
    images: Vec<Image>,
    /// The nodes that did not take the archive.
    failed: Vec<(String, CliError)>,
}

/// A count of the bytes sent.
type Sent = std::sync::Arc<AtomicU64>;

async fn import(session: &Session, archive: &Archive, nodes: &[String]) -> Result<Imported, CliError> {
    session.conn()?;
    let progress = Progress::new(&archive.name, archive.size.unwrap_or(0).saturating_mul(nodes.len() as u64));
    let sent = Sent::default();
    let mut tasks = JoinSet::new();
    let turns = std::sync::Arc::new(Semaphore::new(AT_ONCE));
    for node in nodes.iter().cloned() {
        let (session, archive, turns, sent) = (session.clone(), archive.clone(), turns.clone(), sent.clone());
        tasks.spawn(async move {
            let result = import_in_turn(&session, &archive, &node, &turns, &sent).await;
            (node, result)
        });
    }
    let mut imported = Imported::default();
    let mut looks = tokio::time::interval(REDRAW_PERIOD);
    loop {
        let done = tokio::select! {
            done = tasks.join_next() => done,
            _ = looks.tick() => {
                progress.set(sent.load(Ordering::Relaxed));
                continue;
            }
        };
        progress.clear();
        let Some(done) = done else { break };
        match done.map_err(CliError::local)? {
            (node, Ok(images)) => {
                for i in images {
                    let name = if i.names.is_empty() { i.id.clone() } else { i.names.join(", ") };
                    output::print(&format!("{name} imported to node {node}\n"))?;
                    imported.images.push(Image { node: node.clone(), ..i });
                }
            }
            (node, Err(error)) => imported.failed.push((node, error)),
        }
    }
    Ok(imported)
}

/// The member that takes the archive asks now and then whether we live, and our answer waits behind what was sent
/// before it. Where several at a time made that too long for a slow line or machine, one alone comes through.
async fn import_in_turn(
    session: &Session,
    archive: &Archive,
    node: &str,
    turns: &Semaphore,
    sent: &Sent,
) -> Result<Vec<Image>, CliError> {
    let (mut share, mut tries) = (1, 1);
    loop {
        // Never closed.
        let _turn = turns.acquire_many(share).await.ok();
        let own = Sent::default();
        let why = match import_to(session, archive, node, [sent.clone(), own.clone()]).await {
            Err(CliError::Server(why)) => why,
            done => return done,
        };
        // What a member says itself has details: that a node is out of its reach, for one.
        if tries == TRIES || archive.size.is_none() || !retryable(&why) || !why.details().is_empty() {
            return Err(CliError::Server(why));
        }
        sent.fetch_sub(own.load(Ordering::Relaxed), Ordering::Relaxed);
        (share, tries) = (AT_ONCE as u32, tries + 1);
    }
}

async fn import_to(session: &Session, archive: &Archive, node: &str, sent: [Sent; 2]) -> Result<Vec<Image>, CliError> {
    // A stream cannot be sent twice: this call finds a member that answers, and whether there is such a node.
    session.get(Kind::NODE, "", node).await?;
    let input = archive.reader();
    let (tx, rx) = mpsc::channel(QUEUE);
    let first = ImportRequest { node: node.to_owned(), ..Default::default() };
    tx.send(first).await.map_err(CliError::local)?;
    let origin = archive.name.clone();
    let reader = tokio::task::spawn_blocking(move || {
        pump(input, &tx, &sent).map_err(|e| CliError::Local(format!("{origin}: {e}")))
    });
    let reply = session.conn()?.for_bulk().images().import(ReceiverStream::new(rx)).await;
    match reply {
        Ok(r) => {
            reader.await.map_err(CliError::local)??;
            crate::session::warn(&r.get_ref().warnings);
            Ok(r.into_inner().images)
        }
        Err(s) => match without_temporary_name(s.message()) {
            Some(why) if s.code() == tonic::Code::InvalidArgument => {
                Err(tonic::Status::invalid_argument(format!("{}: {why}", archive.name)).into())
            }
            _ => Err(s.into()),
        },
    }
}

/// Reads the first block and refuses what cannot be an image's archive: before megabytes are sent to
/// every node, and with a better reason than what a node would make of the bytes.
fn checked(input: &mut impl Read, name: &str) -> Result<Vec<u8>, CliError> {
    let mut first = Vec::with_capacity(TAR_BLOCK);
    input.take(TAR_BLOCK as u64).read_to_end(&mut first).map_err(|e| CliError::Local(format!("{name}: {e}")))?;
    let what = match first.as_slice() {
        [] => "it is empty",
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] => return Ok(first),
        block if is_tar(block) => return Ok(first),
        _ => "it is neither a tar archive nor one compressed with gzip or zstd",
    };
    Err(CliError::Local(format!(
        "{name}: not an image archive: {what}; create one with `docker save -o app.tar app:1`, or \
         `skopeo copy … oci-archive:app.tar`"
    )))
}

/// Is this a header whose checksum holds? An archive without entries begins with zeros.
fn is_tar(block: &[u8]) -> bool {
    const CHECKSUM: std::ops::Range<usize> = 148..156;
    if block.len() < TAR_BLOCK {
        return false;
    }
    let sum: u32 = block
        .iter()
        .enumerate()
        .map(|(i, b)| if CHECKSUM.contains(&i) { u32::from(b' ') } else { u32::from(*b) })
        .sum();
    let digits = String::from_utf8_lossy(&block[CHECKSUM]);
    u32::from_str_radix(digits.trim_matches(['\0', ' ']), 8) == Ok(sum)
}

/// A node's errors start with the random name of its copy of the archive.
fn without_temporary_name(message: &str) -> Option<&str> {
    let (path, why) = message.split_once(": ")?;
    let stem = path.trim_matches('"').rsplit('/').next()?.strip_suffix(".tar")?;
    (stem.len() == 32 && stem.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(why)
}

/// Sends what is read through it.
struct Upload<'a> {
    input: Box<dyn Read + Send>,
    tx: &'a mpsc::Sender<ImportRequest>,
    sent: &'a [Sent],
}

impl Read for Upload<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        let n = self.input.read(buffer)?;
        let piece = ImportRequest { node: String::new(), data: buffer[..n].to_vec().into() };
        // The channel closes when the server has answered.
        if n == 0 || self.tx.blocking_send(piece).is_err() {
            return Ok(0);
        }
        for count in self.sent {
            count.fetch_add(n as u64, Ordering::Relaxed);
        }
        Ok(n)
    }
}

fn pump(input: Box<dyn Read + Send>, tx: &mpsc::Sender<ImportRequest>, sent: &[Sent]) -> std::io::Result<()> {
    let mut upload = std::io::BufReader::with_capacity(CHUNK_BYTES, Upload { input, tx, sent });
    // The node reports a damaged archive.
    let has_second = concatenation::has_second_archive(&mut upload).unwrap_or(false);
    std::io::copy(&mut upload, &mut std::io::sink())?;
    if has_second {
        return Err(std::io::Error::other(
            "several archives are concatenated, and only the first was imported; import each one separately",
        ));
    }
    Ok(())
}

/// Of every node, an image must be somewhere; of one that is named, there.
async fn remove(session: &Session, images: &[String], nodes: &[String], anywhere: bool) -> Result<(), CliError> {
    let mut failures = Failures::new();
    let conn = session.conn()?;
    for image in images {
        let mut missing = None;
        let mut found = false;
        let mut removed = std::collections::BTreeSet::new();
        let full_name = trellis_model::images::full_name(image);
        for node in nodes {
            let request = RemoveImageRequest { node: node.clone(), image: image.clone() };
            let reply = conn.call(|c| async { ImagesClient::new(c).remove(request.clone()).await }).await;
            match reply {
                Ok(r) => {
                    found = true;
                    if let Some(gone) = &r.get_ref().image {
                        let name = gone.names.contains(&full_name).then_some(full_name.as_str());
                        removed.insert((gone.id.clone(), name));
                    }
                    let names = r.into_inner().image.map(|i| i.names.join(", ")).filter(|names| !names.is_empty());
                    output::print(&format!("{} removed from node {node}\n", names.unwrap_or_else(|| image.clone())))?;
                }
                Err(e) if anywhere && e.code() == tonic::Code::NotFound => missing = Some(e),
                Err(e) => {
                    found = true;
                    failures.add_of(&e.into(), Some(&format!("node {node}")));
                }
            }
        }
        for (id, name) in removed.iter().filter(|_| anywhere) {
            catalog::withdraw(session, id, *name).await?;
        }
        if let Some(e) = missing.filter(|_| !found) {
            failures.add(&e.into());
        }
    }
    failures.end()
}

async fn list(session: &Session, nodes: Vec<String>, by_image: bool, format: Option<Format>) -> Result<(), CliError> {
    let mut failures = Failures::new();
    let (mut images, conn) = (Vec::new(), session.conn()?);
    for node in nodes {
        let request = ListImagesRequest { node: node.clone() };
        let reply = conn.call(|c| async { ImagesClient::new(c).list(request.clone()).await }).await;
        match reply {
            Ok(r) => images.extend(r.into_inner().images.into_iter().map(|mut i| {
                if i.node.is_empty() {
                    i.node.clone_from(&node);
                }
                i
            })),
            Err(e) => failures.add_of(&e.into(), Some(&format!("node {node}"))),
        }
    }
    images.sort_by(|a, b| (&a.node, &a.names).cmp(&(&b.node, &b.names)));
    let text = match by_image {
        true => locations::shown(&images, &locations::spares(session).await?, format),
        false => shown(&images, format),
    };
    output::print(&text)?;
    failures.end()
}

fn shown(images: &[Image], format: Option<Format>) -> String {
    let values = || {
        let items: Vec<_> = images
            .iter()
            .map(|i| json!({"node": i.node, "names": i.names, "id": i.id, "digest": i.digest, "sizeBytes": i.size_bytes}))
            .collect();
        json!({"images": items})
    };
    match format {
        Some(Format::Json) => output::json_text(&values()),
        Some(Format::Yaml) => yaml::write(&values()),
        Some(Format::Name) => images.iter().flat_map(|i| i.names.iter().map(|n| format!("{n}\n"))).collect(),
        _ => {
            let wide = format == Some(Format::Wide);
            let rows: Vec<Vec<String>> = images
                .iter()
                .map(|i| {
                    let names = if i.names.is_empty() { "<none>".to_owned() } else { i.names.join(",") };
                    let id = if wide { i.id.clone() } else { short(&i.id) };
                    let mut row = vec![i.node.clone(), names, id, size(i.size_bytes)];
                    if wide {
                        row.push(i.digest.clone());
                    }
                    row
                })
                .collect();
            let mut headers = vec!["NODE", "IMAGE", "ID", "SIZE"];
            if wide {
                headers.push("DIGEST");
            }
            table::render(headers, &rows)
        }
    }
}

fn short(id: &str) -> String {
    id.strip_prefix("sha256:").unwrap_or(id).chars().take(12).collect()
}

/// Decimal units with one digit, as container tools show sizes.
fn size(bytes: u64) -> String {
    let mut tenths = u128::from(bytes) * 10;
    for unit in ["B", "kB", "MB", "GB"] {
        if tenths < 10_000 {
            return match unit {
                "B" => format!("{bytes}B"),
                u => format!("{}.{}{u}", tenths / 10, tenths % 10),
            };
        }
        tenths /= 1000;
    }
    format!("{}.{}TB", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_no_archive_is_refused_in_words() {
        let mut header = [0_u8; TAR_BLOCK];
        header[..5].copy_from_slice(b"a.txt");
        let sum: u32 = header.iter().map(|b| u32::from(*b)).sum::<u32>() + 8 * 32;
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        assert_eq!(checked(&mut &header[..], "x").ok().as_deref(), Some(&header[..]));
        for compressed in [&[0x1f, 0x8b, 8][..], &[0x28, 0xb5, 0x2f, 0xfd, 4]] {
            assert!(checked(&mut &*compressed, "x").is_ok(), "gzip and zstd are looked into by the node");
        }
        header[0] = b'b';
        for (bytes, why) in [(&header[..], "neither a tar"), (b"", "it is empty"), (b"\xff\xfe hello", "neither a tar")]
        {
            let told = checked(&mut &*bytes, "notes.txt").map_err(|e| e.to_string());
            assert!(told.as_ref().is_err_and(|t| t.contains(why) && t.contains("notes.txt")), "{told:?}");
        }
    }

    #[test]
    fn exact() {
        let image = Image {
            node: "n1".into(),
            names: vec!["docker.io/library/nginx:1.27".into()],
            id: "sha256:0123456789abcdef".into(),
            digest: "sha256:ff".into(),
            size_bytes: 12_345_678,
        };
        assert_eq!(
            shown(std::slice::from_ref(&image), None),
            "NODE   IMAGE                          ID             SIZE\n\
             n1     docker.io/library/nginx:1.27   0123456789ab   12.3MB\n"
        );
        assert_eq!(shown(&[image], Some(Format::Name)), "docker.io/library/nginx:1.27\n");
        assert_eq!((size(999), size(1000), size(2_500_000_000)), ("999B".into(), "1.0kB".into(), "2.5GB".into()));
    }
}
