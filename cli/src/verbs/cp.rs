//! `cp`: files into a container and out of it, by the `tar` that its image has.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Component, MAIN_SEPARATOR, Path, PathBuf};
use std::{fs, thread};

use tar::{Archive, Builder, EntryType};
use trellis_client::k8s_openapi::api::core::v1::Pod;
use trellis_proto::STREAM_CHUNK_BYTES;
use trellis_proto::api::ExecStart;

use super::exec::{self, Input};
use super::{container, pod_of};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::session::Session;
use crate::{output, platform};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis cp page.html web-1:/srv/                 # into an existing directory
  trellis cp site/. web-1:/srv                     # the contents of a directory
  trellis cp web-1:/var/log/app ./logs             # ./logs gets the contents of app
  trellis cp -c sidecar conf staging/web-1:/etc/app";

/// Arguments of `cp`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Source: a local path, or [NAMESPACE/]POD:PATH
    #[arg(value_name = "FROM")]
    from: String,
    /// Destination: a local path, or [NAMESPACE/]POD:PATH
    #[arg(value_name = "TO")]
    to: String,
    /// Container name [default: the Pod's default container]
    #[arg(short, long)]
    container: Option<String>,
    /// Do not preserve ownership and permissions in the container
    #[arg(long)]
    no_preserve: bool,
    /// How often to resume an interrupted copy from a container; negative means without limit
    #[arg(long, default_value = "0", allow_negative_numbers = true)]
    retries: i64,
}

/// A place in a container.
#[derive(Debug, PartialEq, Eq)]
struct Place<'a> {
    namespace: Option<&'a str>,
    pod: &'a str,
    path: &'a str,
}

/// `POD:PATH`, `NAMESPACE/POD:PATH`; None: a path here.
fn place(text: &str) -> Option<Place<'_>> {
    let has_drive = matches!(Path::new(text).components().next(), Some(Component::Prefix(_)));
    let (pod, path) = text.split_once(':').filter(|(pod, _)| !has_drive && !pod.starts_with(['.', '/']))?;
    let (namespace, pod) = pod.split_once('/').map_or((None, pod), |(namespace, pod)| (Some(namespace), pod));
    (!pod.is_empty() && !pod.contains('/') && !path.is_empty()).then_some(Place { namespace, pod, path })
}

/// Copies one way or the other.
pub(crate) async fn run(mut session: Session, args: Args) -> Result<(), CliError> {
    let (from, to) = (place(&args.from), place(&args.to));
    let there = match (&from, &to) {
        (Some(place), None) | (None, Some(place)) => place,
        _ => return Err(CliError::Usage("exactly one of the source and the destination must be POD:PATH".into())),
    };
    if let Some(namespace) = there.namespace {
        session.namespace = namespace.to_owned();
    }
    let pod = pod_of(&session, Kind::POD, there.pod).await?;
    let container = container::meant(&pod, args.container.as_deref())?;
    let remote = Remote { session: &session, pod: &pod, container };
    match from {
        Some(place) => remote.fetch(place.path, Path::new(&args.to), args.retries).await,
        None => remote.send(&args.from, there.path, args.no_preserve).await,
    }
}

struct Remote<'a> {
    session: &'a Session,
    pod: &'a Pod,
    container: String,
}

impl Remote<'_> {
    async fn call(
        &self,
        command: &[&str],
        input: Option<Input>,
        output: &mut dyn FnMut(&[u8]) -> Result<(), CliError>,
    ) -> Result<i32, CliError> {
        let start = ExecStart {
            container: self.container.clone(),
            command: command.iter().map(|word| (*word).to_owned()).collect(),
            stdin: input.is_some(),
            ..exec::start_in(self.pod)
        };
        exec::converse(self.session, start, input, output).await
    }

    async fn send(&self, from: &str, to: &str, no_preserve: bool) -> Result<(), CliError> {
        let failed = |e: io::Error| CliError::Local(format!("{from}: {e}"));
        fs::symlink_metadata(from).map_err(failed)?;
        // Without `test` in the image, only a trailing slash marks a directory.
        let is_dir = match self.call(&["test", "-d", to], None, &mut |_| Ok(())).await {
            Ok(code @ (0 | 1)) => code == 0,
            Err(e) if e.is_unreachable() => return Err(e),
            _ => to.ends_with('/'),
        };
        let (dir, name) = placement(&from.replace(MAIN_SEPARATOR, "/"), to, is_dir);
        let (reader, writer) = io::pipe().map_err(CliError::local)?;
        let source = PathBuf::from(from);
        let packing = thread::spawn(move || pack(&source, name.as_deref(), writer));
        let dir = dir.to_string_lossy();
        let mut tar = vec!["tar", "-xmf", "-", "-C", &dir];
        if no_preserve {
            tar.extend(["--no-same-permissions", "--no-same-owner"]);
        }
        let code = self.call(&tar, Some(Box::new(reader)), &mut output::write).await?;
        let packed = output::at_the_readers_pace(|| packing.join());
        match packed.unwrap_or_else(|_| Err(io::Error::other("cannot create the archive"))) {
            // A broken pipe only means that tar exited, and its exit code says more.
            Err(e) if e.kind() != io::ErrorKind::BrokenPipe => Err(failed(e)),
            _ => ended(code),
        }
    }

    async fn fetch(&self, from: &str, to: &Path, retries: i64) -> Result<(), CliError> {
        // A trailing slash or dot also follows a symbolic link to a directory.
        let (dir, name) = if from.ends_with('/') { (PathBuf::from(from), None) } else { split(from) };
        let (reader, mut writer) = io::pipe().map_err(CliError::local)?;
        let unpacking = thread::spawn({
            let (to, is_named) = (to.components().collect::<PathBuf>(), name.is_some());
            move || unpack(reader, &to, is_named)
        });
        // The "./" keeps a name from being read as a flag.
        let name = name.map_or_else(|| ".".to_owned(), |name| format!("./{}", name.display()));
        let dir = dir.to_string_lossy();
        let (mut received, mut attempts) = (0, 0);
        let code = loop {
            let offset = format!("+{}", received + 1);
            let command = match received {
                0 => vec!["tar", "-cf", "-", "-C", &dir, &name],
                _ => vec!["sh", "-c", r#"tar -cf - -C "$1" "$2" | tail -c "$3""#, "sh", &dir, &name, &offset],
            };
            let mut pass = |data: &[u8]| {
                received += data.len();
                // The unpacking thread reports why it stopped.
                output::at_the_readers_pace(|| writer.write_all(data)).map_err(|_| CliError::Exit(1))
            };
            let result = self.call(&command, None, &mut pass).await;
            // Once data flows, a call fails locally only if its connection breaks.
            let is_interrupted = |e: &CliError| e.is_unreachable() || (received > 0 && matches!(e, CliError::Local(_)));
            match result {
                Err(e) if is_interrupted(&e) && (retries < 0 || attempts < retries) => {
                    attempts += 1;
                    eprintln!("Resuming copy at {received} bytes, retry {attempts}");
                    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                }
                result => break result,
            }
        };
        drop(writer);
        let unpacked = output::at_the_readers_pace(|| unpacking.join());
        let unpacked = unpacked.unwrap_or_else(|_| Err(io::Error::other("cannot extract the archive")));
        match (code, unpacked) {
            // Its archive is then cut short.
            (Ok(code), _) if code != 0 => ended(code),
            (Ok(_) | Err(CliError::Exit(_)), Err(e)) => Err(CliError::Local(format!("{}: {e}", to.display()))),
            (code, _) => ended(code?),
        }
    }
}

fn ended(code: i32) -> Result<(), CliError> {
    match code {
        0 => Ok(()),
        126 | 127 => Err(CliError::Local("cp needs tar in the container's image".into())),
        code => Err(CliError::Local(format!("tar in the container failed with exit code {code}"))),
    }
}

/// Splits a path into its parent and its name. A path that ends in `.` or `..`, or the root, has no name: it stands
/// for the directory's contents.
fn split(text: &str) -> (PathBuf, Option<PathBuf>) {
    let path = Path::new(text);
    match (path.parent(), path.file_name()) {
        // Path ignores a trailing "/.".
        (Some(parent), Some(name)) if !text.trim_end_matches('/').ends_with("/.") => {
            let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
            (parent.to_owned(), Some(PathBuf::from(name)))
        }
        _ => (path.to_owned(), None),
    }
}

/// The remote directory to extract in, and the name that the source gets there; `None` sends only its contents.
fn placement(from: &str, to: &str, to_is_dir: bool) -> (PathBuf, Option<PathBuf>) {
    match split(to) {
        (parent, Some(name)) if !to_is_dir => (parent, Some(name)),
        _ => (PathBuf::from(to), split(from).1),
    }
}

fn pack(from: &Path, name: Option<&Path>, to: impl Write) -> io::Result<()> {
    let mut archive = Builder::new(BufWriter::with_capacity(STREAM_CHUNK_BYTES, to));
    archive.follow_symlinks(false);
    // Not every tar can extract sparse entries.
    archive.sparse(false);
    let mut add = |path: &Path, name: &Path| match fs::symlink_metadata(path)?.is_dir() {
        true => archive.append_dir_all(name, path),
        false => archive.append_path_with_name(path, name),
    };
    match name {
        Some(name) => add(from, name)?,
        // No entry for the directory itself, so the destination keeps its owner and mode.
        None => from.read_dir()?.try_for_each(|e| e.and_then(|e| add(&e.path(), e.file_name().as_ref())))?,
    }
    archive.into_inner()?.flush()
}

/// Extracts an archive whose top entry becomes `to`; a single file goes into `to` if that is a directory. Symbolic
/// links are skipped, because later entries could be written through them.
fn unpack(from: impl Read, to: &Path, is_named: bool) -> io::Result<()> {
    let place = |path: &Path| {
        if cfg!(windows) && path.to_string_lossy().contains('\\') {
            return Err(invalid_name(path.as_os_str()));
        }
        let parts: Vec<&OsStr> = path
            .components()
            .filter(|part| *part != Component::CurDir)
            .map(|part| match part {
                Component::Normal(name) => Ok(name),
                _ => Err(io::Error::other(format!("the archive entry {} is outside the destination", path.display()))),
            })
            .collect::<Result<_, _>>()?;
        // Joined with nothing, it would be a folder's.
        parts.into_iter().skip(usize::from(is_named)).try_fold(to.to_owned(), child)
    };
    let mut archive = Archive::new(BufReader::with_capacity(STREAM_CHUNK_BYTES, from));
    let mut written = Written::default();
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let mut at = place(&path)?;
        match entry.header().entry_type() {
            EntryType::Directory => fs::create_dir_all(&at)?,
            EntryType::Link => {
                let other = entry.link_name()?.ok_or_else(|| io::Error::other("a hard link has no target"))?;
                let other = place(&other)?;
                written.add(&at, |partial| {
                    // Unlike the copy, this follows no link that is already there.
                    fs::File::create_new(partial)?;
                    fs::copy(other, partial).map(drop)
                })?;
            }
            kind if kind.is_file() => {
                if at == to && to.is_dir() {
                    at = path.file_name().into_iter().try_fold(at, child)?;
                }
                written.add(&at, |partial| entry.unpack(partial).map(drop))?;
            }
            _ if at == to => {
                let source = output::escaped(&path.to_string_lossy());
                return Err(io::Error::other(format!(
                    "{source} is not a regular file or directory; nothing was copied"
                )));
            }
            _ => eprintln!(
                "Warning: skipping {}: not a regular file or directory",
                output::escaped(&path.to_string_lossy())
            ),
        }
    }
    // tar pads the archive, and the sender fails if nobody reads the padding.
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

/// Gives a replacement the owner and permissions of the file at `path`, if there is one.
#[cfg(unix)]
fn keep_access(path: &Path, replacement: &Path) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    let Some(existing) = path.symlink_metadata().ok().filter(fs::Metadata::is_file) else { return Ok(()) };
    // Only root may give a file away.
    let _ = chown(replacement, Some(existing.uid()), None);
    let has_same_group = chown(replacement, None, Some(existing.gid())).is_ok();
    let mask = if has_same_group { 0o777 } else { 0o707 };
    fs::set_permissions(replacement, fs::Permissions::from_mode(existing.mode() & mask))
}

/// The tar library's own message has only the temporary name, and not the cause.
fn cannot_write(path: &Path, error: &io::Error) -> io::Error {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    io::Error::new(error.kind(), output::escaped(&format!("cannot write {}: {cause}", path.display())))
}

/// The files that a copy has written.
#[derive(Default)]
struct Written {
    /// Their names, by their canonical paths.
    resolved: HashMap<PathBuf, PathBuf>,
    /// Resolving takes a system call for each component, so it waits until a name turns out to exist.
    unresolved: Vec<PathBuf>,
    /// The directory of the last file.
    directory: Option<PathBuf>,
}

impl Written {
    /// An existing file is replaced only once `create` has succeeded, and never if this copy wrote it under another name.
    fn add(&mut self, path: &Path, create: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
        if path.symlink_metadata().is_ok_and(|existing| !existing.is_symlink()) {
            self.refuse_second_name(path)?;
        }
        let directory = path.parent().unwrap_or(path);
        if self.directory.as_deref() != Some(directory) {
            fs::create_dir_all(directory)?;
            self.directory = Some(directory.to_owned());
        }
        // Only a name: the tar library would delete a file that is there, and create another.
        let name = tempfile::Builder::new().prefix(".trellis-cp-").rand_bytes(12).make_in(directory, |_| Ok(()))?;
        let mut partial = name.into_temp_path();
        let replace = || {
            create(&partial)?;
            #[cfg(unix)]
            keep_access(path, &partial)?;
            fs::rename(&partial, path)
        };
        replace().map_err(|error| cannot_write(path, &error))?;
        partial.disable_cleanup(true);
        self.unresolved.push(path.to_owned());
        Ok(())
    }

    fn refuse_second_name(&mut self, path: &Path) -> io::Result<()> {
        for name in self.unresolved.drain(..) {
            // A file that was moved meanwhile cannot be overwritten.
            if let Ok(canonical) = fs::canonicalize(&name) {
                self.resolved.insert(canonical, name);
            }
        }
        let earlier = fs::canonicalize(path).ok().and_then(|existing| self.resolved.get(&existing));
        match earlier {
            Some(earlier) if earlier != path => {
                Err(io::Error::other(format!("{earlier:?} and {path:?} are one file on this file system")))
            }
            _ => Ok(()),
        }
    }
}

fn child(directory: PathBuf, name: &OsStr) -> io::Result<PathBuf> {
    if platform::is_file_name(name) { Ok(directory.join(name)) } else { Err(invalid_name(name)) }
}

fn invalid_name(name: &OsStr) -> io::Error {
    io::Error::other(format!("{} is not a valid file name on Windows", name.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn places_in_containers() {
        let of = |namespace, pod, path| Some(Place { namespace, pod, path });
        for (text, want) in [
            ("web-1:/srv", of(None, "web-1", "/srv")),
            ("a/web-1:x:y", of(Some("a"), "web-1", "x:y")),
            ("./a:b", None),
            ("/a:b", None),
            ("a/b/c:d", None),
            ("web-1:", None),
            ("page.html", None),
        ] {
            assert_eq!(place(text), want, "{text}");
        }
    }

    #[test]
    fn a_folder_comes_out_as_it_went_in_under_another_name() {
        let temporary = tempfile::tempdir().unwrap();
        let at = |path: &str| temporary.path().join(path);
        fs::create_dir_all(at("from/sub")).unwrap();
        fs::write(at("from/sub/a"), "x").unwrap();
        std::os::unix::fs::symlink("/etc", at("from/link")).unwrap();
        let packed = |from: &str, name: &str| {
            let mut archive = Vec::new();
            pack(&at(from), (name != ".").then_some(Path::new(name)), &mut archive).unwrap();
            archive
        };
        unpack(&*packed("from", "name"), &at("to"), true).unwrap();
        assert_eq!(fs::read_to_string(at("to/sub/a")).unwrap(), "x");
        assert!(!at("to/link").exists(), "links are left out");
        unpack(&*packed("from/sub/a", "a"), &at("b"), true).unwrap();
        assert_eq!(fs::read_to_string(at("b")).unwrap(), "x");
        unpack(&*packed("from/sub/a", "a"), &at("new/dir/c"), true).unwrap();
        unpack(&*packed("from/sub/a", "a"), &at("new"), true).unwrap();
        unpack(&*packed("from", "name"), &at("new"), true).unwrap();
        assert!(["new/dir/c", "new/a", "new/sub/a"].iter().all(|path| at(path).is_file()));
        unpack(&*packed("from", "."), &at("root"), false).unwrap();
        assert_eq!(fs::read_to_string(at("root/sub/a")).unwrap(), "x");
    }

    fn archive_of(files: &[(&str, &str)]) -> Vec<u8> {
        let mut archive = Builder::new(Vec::new());
        for (name, content) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, name, content.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn an_interrupted_copy_keeps_the_existing_file() {
        let temporary = tempfile::tempdir().unwrap();
        let to = temporary.path().join("kept");
        fs::write(&to, "old").unwrap();
        let archive = archive_of(&[("file", "new content")]);
        assert!(unpack(&archive[..512 + 3], &to, true).is_err());
        assert_eq!(fs::read_to_string(&to).unwrap(), "old");
        assert_eq!(fs::read_dir(temporary.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_replaced_file_keeps_its_owner_and_permissions() {
        use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

        let to = tempfile::tempdir().unwrap();
        for (before, after) in [(0o600, 0o600), (0o4750, 0o750)] {
            let file = to.path().join("file");
            fs::write(&file, "old").unwrap();
            // Without root, the owner stays the test's user.
            let _ = chown(&file, Some(1234), Some(1234));
            fs::set_permissions(&file, fs::Permissions::from_mode(before)).unwrap();
            let old = file.metadata().unwrap();
            unpack(&*archive_of(&[("file", "new")]), &file, true).unwrap();
            let new = file.metadata().unwrap();
            assert_eq!((new.uid(), new.gid(), new.mode() & 0o7777), (old.uid(), old.gid(), after));
            assert_eq!(fs::read_to_string(&file).unwrap(), "new");
        }
    }

    #[test]
    fn an_error_names_the_file_and_the_cause() {
        let to = tempfile::tempdir().unwrap();
        fs::create_dir(to.path().join("directory")).unwrap();
        for (name, length, cause) in
            [("directory", 1024, "Is a directory"), ("cut", 514, "failed to write entire file")]
        {
            let error = unpack(&archive_of(&[(name, "text")])[..length], to.path(), false).unwrap_err().to_string();
            assert!(error.starts_with(&format!("cannot write {}/{name}: {cause}", to.path().display())), "{error}");
        }
    }

    #[test]
    fn a_source_that_would_be_skipped_is_an_error() {
        let mut archive = Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(EntryType::Symlink);
        header.set_size(0);
        archive.append_link(&mut header, "link", "target").unwrap();
        let to = tempfile::tempdir().unwrap();
        let error = unpack(&*archive.into_inner().unwrap(), &to.path().join("copy"), true).unwrap_err();
        assert!(error.to_string().ends_with("nothing was copied"), "{error}");
    }

    #[test]
    fn a_copy_replaces_files_and_leaves_no_temporary_ones() {
        let to = tempfile::tempdir().unwrap();
        fs::write(to.path().join("b"), "old").unwrap();
        let files = [("a", "1"), ("sub/a", "2"), ("b", "3"), ("a", "4")];
        unpack(&*archive_of(&files), to.path(), false).unwrap();
        for (name, content) in &files[1..] {
            assert_eq!(fs::read_to_string(to.path().join(name)).unwrap(), *content);
        }
        assert_eq!(fs::read_dir(to.path()).unwrap().count(), 3);
    }

    /// The link stands in for a file system that ignores case.
    #[test]
    fn two_names_for_one_local_file_are_refused() {
        let to = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("Dir", to.path().join("dir")).unwrap();
        let archive = archive_of(&[("Dir/x", "first"), ("dir/x", "second")]);
        let error = unpack(&*archive, to.path(), false).unwrap_err();
        assert!(error.to_string().contains("are one file"), "{error}");
        assert_eq!(fs::read_to_string(to.path().join("Dir/x")).unwrap(), "first");
    }

    #[test]
    fn nothing_is_written_outside() {
        let temporary = tempfile::tempdir().unwrap();
        let mut header = tar::Header::new_gnu();
        // The library writes no such names.
        header.as_old_mut().name[..11].copy_from_slice(b"a/../../out");
        header.set_size(0);
        header.set_cksum();
        let mut archive = Builder::new(Vec::new());
        archive.append(&header, io::empty()).unwrap();
        let archive = archive.into_inner().unwrap();
        assert!(unpack(&*archive, &temporary.path().join("to"), true).is_err());
        assert!(!temporary.path().join("out").exists());
    }

    #[test]
    fn a_source_goes_where_kubectl_puts_it() {
        for (from, to, to_is_dir, dir, name) in [
            ("a", "/srv", true, "/srv", Some("a")),
            ("x/a/", "/srv/", true, "/srv", Some("a")),
            ("a", "/srv/b", false, "/srv", Some("b")),
            ("a", "/srv/b/", false, "/srv", Some("b")),
            ("a", "b", false, ".", Some("b")),
            ("a", "/", false, "/", Some("a")),
            ("a/.", "/srv", true, "/srv", None),
            (".", "/srv", true, "/srv", None),
            ("a/.", "/www", false, "/", Some("www")),
        ] {
            assert_eq!(placement(from, to, to_is_dir), (dir.into(), name.map(PathBuf::from)), "{from} {to}");
        }
    }
}
