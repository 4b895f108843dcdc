//! `cluster backup`: streams the store and the cluster's keys from a member into an encrypted file.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use tonic::{Code, Status};
use trellis_proto::api::{BackupRequest, recovery_client::RecoveryClient};
use trellis_proto::recovery::Manifest;

use super::archive::{Cost, Writer};
use super::prompt;
use crate::cli::Global;
use crate::error::CliError;
use crate::output;
use crate::session::Session;

/// Arguments of `cluster backup`.
#[derive(clap::Args, Debug)]
#[command(after_help = "The passphrase is read from TRELLIS_BACKUP_PASSPHRASE, or else from the terminal.")]
pub struct Args {
    /// File to write
    file: PathBuf,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// Back up one member's local state, which works without quorum but may lack recent writes
    #[arg(long)]
    stale: bool,
}

/// A file that is deleted unless it gets its final name.
pub struct Partial {
    pub file: File,
    path: PathBuf,
    target: PathBuf,
}

impl Partial {
    /// Creates a private file next to `target`.
    pub fn create(target: &Path) -> io::Result<Self> {
        let mut path = target.as_os_str().to_owned();
        path.push(format!(".{}.partial", std::process::id()));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Self { file, path: path.into(), target: target.to_owned() })
    }

    pub fn persist(self) -> io::Result<()> {
        self.file.sync_all()?;
        fs::rename(&self.path, &self.target)?;
        let parent = self.target.parent().filter(|parent| !parent.as_os_str().is_empty());
        File::open(parent.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // After `persist` there is nothing to remove.
        drop(fs::remove_file(&self.path));
    }
}

/// Turns an error into one that names the file.
pub fn about<E: std::fmt::Display>(path: &Path) -> impl Fn(E) -> CliError {
    move |error| CliError::Local(format!("{}: {error}", path.display()))
}

/// Explains the answer of a member that does not have the Recovery service.
pub fn explain(status: Status) -> CliError {
    if status.code() == Code::Unimplemented {
        return CliError::Local("this member's release does not support the command; upgrade the control plane".into());
    }
    status.into()
}

/// Makes the backup.
pub async fn run(global: &Global, args: &Args) -> Result<(), CliError> {
    match fs::symlink_metadata(&args.file) {
        Ok(found) if !found.is_file() => return Err(about(&args.file)("not a regular file")),
        Ok(_) if !args.force => return Err(about(&args.file)("the file exists; pass --force to replace it")),
        _ => {}
    }
    let session = Session::open(global);
    session.conn()?;
    let passphrase = prompt::new_passphrase()?;
    let partial = Partial::create(&args.file).map_err(about(&args.file))?;
    let manifest = tokio::select! {
        written = download(&session, args, &passphrase, &partial.file) => written?,
        _ = tokio::signal::ctrl_c() => return Err(CliError::Local("interrupted; nothing was written".into())),
    };
    partial.persist().map_err(about(&args.file))?;
    output::print(&format!(
        "backed up {} objects of cluster {:?} at revision {} to {}\n",
        manifest.objects,
        manifest.cluster_name,
        manifest.revision,
        args.file.display()
    ))
}

async fn download(session: &Session, args: &Args, passphrase: &[u8], file: &File) -> Result<Manifest, CliError> {
    let request = BackupRequest { stale: args.stale };
    let conn = session.conn()?.for_bulk();
    let call = conn.call(|chan| async move { RecoveryClient::new(chan).backup(request).await }).await;
    let mut chunks = call.map_err(explain)?.into_inner();
    let json = chunks.message().await?.unwrap_or_default().manifest;
    let manifest =
        serde_json::from_slice(&json).map_err(|e| Status::internal(format!("the backup's manifest: {e}")))?;
    // Deriving the key takes long enough for the connection's keepalive to fail.
    let writer = output::at_the_readers_pace(|| Writer::new(file, passphrase, Cost::DEFAULT, &json));
    let mut writer = writer.map_err(about(&args.file))?;
    while let Some(chunk) = chunks.message().await? {
        output::at_the_readers_pace(|| writer.write(&chunk.data)).map_err(about(&args.file))?;
    }
    writer.finish().map_err(about(&args.file))?;
    Ok(manifest)
}
