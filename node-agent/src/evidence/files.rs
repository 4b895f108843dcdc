//! Describes a container's program, mounts and other paths.

use std::io::Read;
use std::path::Path;

use rustix::fs::FileType;
use trellis_proto::evidence::{FileKind, Files, PathFacts, Program, ProgramFormat};

use super::header::{self, HEADER_BYTES, Header};
use super::view::{Lookup, Node, Permission, Scope, View};
use super::{Layout, clipped};

const MAX_MOUNTS: usize = 64;
const MAX_ENTRIES: usize = 16;
const MAX_SEARCHED_DIRECTORIES: usize = 64;
/// A script, its interpreter, and that one's loader.
const MAX_INTERPRETERS: usize = 2;
const USUAL_DIRECTORIES: [&str; 8] =
    ["/bin", "/usr/bin", "/usr/local/bin", "/sbin", "/usr/sbin", "/usr/local/sbin", "/app", "/"];

/// Blocking. `None` if the image was removed.
pub(crate) fn inspect(layout: &Layout, paths: &[String]) -> Option<Files> {
    let view = View::open(layout)?;
    let mut files = layout.released.as_deref().cloned().unwrap_or_else(|| overview(&view));
    files.paths = paths.iter().map(|path| describe(&view, Path::new(path))).collect();
    let executables = paths.iter().filter(|path| path.contains('/') && executable(&view, Path::new(path)).is_some());
    files.programs = executables.map(|path| program(&view, path, 0)).collect();
    Some(files)
}

/// Whether the container's command is text without a `#!` line, which only a shell runs. Blocking.
pub(crate) fn is_script_without_interpreter(layout: &Layout) -> bool {
    let Some(view) = View::open(layout) else { return false };
    let file = search(&view, &layout.program);
    read_header(&view, Path::new(&file.path)).is_some_and(|header| header.format == ProgramFormat::Text)
}

fn overview(view: &View<'_>) -> Files {
    let layout = view.layout;
    let helpers = layout.helpers.iter().map(|(field, name)| ((*field).to_owned(), program(view, name, 0)));
    let volumes = layout.mounts.iter().filter(|mount| !mount.volume.is_empty());
    Files {
        uid: layout.user.uid,
        gid: layout.user.gid,
        groups: layout.user.groups.clone(),
        capabilities: layout.user.capabilities.clone(),
        working_directory: clipped(&layout.working_directory.to_string_lossy()),
        program: Some(program(view, &layout.program, 0)),
        helpers: helpers.collect(),
        mounts: volumes.take(MAX_MOUNTS).map(|mount| mount_point(view, &mount.destination)).collect(),
        ..Files::default()
    }
}

fn mount_point(view: &View<'_>, path: &Path) -> PathFacts {
    let mut facts = describe(view, path);
    if let Lookup::Found(covered) = view.lookup(path, Scope::Image) {
        facts.covered_entries = view.entries(&covered, Scope::Image, "", MAX_ENTRIES);
    }
    facts
}

fn describe(view: &View<'_>, path: &Path) -> PathFacts {
    let (mut facts, place) = match view.lookup(path, Scope::Container) {
        Lookup::Found(node) => (attributes(view, &node, kind_of(&node), ""), node.path),
        Lookup::Missing { ancestor, rest } => {
            (attributes(view, &ancestor, FileKind::Missing, &first_name(&rest)), ancestor.path)
        }
        Lookup::Denied(directory) => {
            let facts = attributes(view, &directory, FileKind::Unspecified, "");
            (PathFacts { may_read: false, may_write: false, ..facts }, directory.path)
        }
        Lookup::Unknown(place) => (remembered(view, &place).unwrap_or_default(), place),
    };
    facts.path = path.to_string_lossy().chars().take(1024).collect();
    let Some((mount, _)) = view.mount_of(&place) else {
        let absolute = view.layout.working_directory.join(path);
        let is_image_volume =
            view.layout.writable.iter().any(|dir| place.starts_with(dir) || absolute.starts_with(dir));
        facts.read_only = view.layout.read_only_root && !is_image_volume;
        return facts;
    };
    facts.read_only = mount.read_only;
    if !mount.volume.is_empty() {
        facts.volume.clone_from(&mount.volume);
        facts.mount_path = mount.destination.to_string_lossy().into_owned();
        facts.hidden = match (facts.kind(), view.lookup(path, Scope::Image)) {
            (FileKind::Missing, Lookup::Found(_)) => true,
            (FileKind::Directory, Lookup::Found(covered)) => !covered.is_directory(),
            _ => false,
        };
    }
    facts
}

/// What the last listing of a released volume proves about a path in it.
fn remembered(view: &View<'_>, place: &Path) -> Option<PathFacts> {
    let (mount, inside) = view.mount_of(place)?;
    let root = view.layout.released.as_ref()?.mounts.iter().find(|root| Path::new(&root.path) == mount.destination)?;
    let name = first_name(inside);
    if name.is_empty() {
        return Some(root.clone());
    }
    let is_complete = root.may_read && root.entries.len() < MAX_ENTRIES && !name.starts_with("..");
    let is_missing = is_complete && !root.entries.contains(&name);
    is_missing.then(|| PathFacts { kind: FileKind::Missing.into(), covered_entries: Vec::new(), ..root.clone() })
}

fn first_name(path: &Path) -> String {
    path.iter().next().unwrap_or_default().to_string_lossy().into_owned()
}

fn kind_of(node: &Node) -> FileKind {
    match node.kind {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Directory,
        _ => FileKind::Special,
    }
}

fn attributes(view: &View<'_>, node: &Node, kind: FileKind, missing_name: &str) -> PathFacts {
    PathFacts {
        kind: kind.into(),
        resolved: node.path.to_string_lossy().into_owned(),
        owner: node.owner,
        group: node.group,
        mode: node.mode,
        may_read: view.allows(node, Permission::Read),
        may_write: view.allows(node, Permission::Write),
        may_execute: view.allows(node, Permission::Execute),
        entries: view.entries(node, Scope::Container, missing_name, MAX_ENTRIES),
        ..PathFacts::default()
    }
}

fn executable(view: &View<'_>, path: &Path) -> Option<Node> {
    let Lookup::Found(node) = view.lookup(path, Scope::Container) else { return None };
    (node.kind == FileType::RegularFile && view.allows(&node, Permission::Execute)).then_some(node)
}

/// The file that a command name stands for or, failing that, the candidate that best explains why there is none.
fn search(view: &View<'_>, name: &str) -> PathFacts {
    if name.contains('/') {
        return describe(view, Path::new(name));
    }
    let directories = view.layout.search_path.split(':');
    let is_complete = directories.clone().count() <= MAX_SEARCHED_DIRECTORIES;
    let paths: Vec<_> = directories.take(MAX_SEARCHED_DIRECTORIES).map(|dir| Path::new(dir).join(name)).collect();
    if let Some(path) = paths.iter().find(|path| executable(view, path).is_some()) {
        return describe(view, path);
    }
    let name = clipped(name);
    let mut entries = Vec::new();
    for path in &paths {
        let facts = describe(view, path);
        if facts.hidden || facts.kind() != FileKind::Missing {
            return facts;
        }
        let is_program = |entry: &String| executable(view, &path.with_file_name(entry)).is_some();
        entries.extend(facts.entries.into_iter().filter(is_program));
    }
    entries.sort_by_cached_key(|entry| (strsim::osa_distance(entry, &name), entry.clone()));
    entries.dedup();
    entries.truncate(MAX_ENTRIES);
    let kind = if is_complete { FileKind::Missing } else { FileKind::Unspecified };
    PathFacts { path: name, kind: kind.into(), entries, ..PathFacts::default() }
}

fn found_elsewhere(view: &View<'_>, name: &str) -> Vec<String> {
    let Some(name) = Path::new(name).file_name() else { return Vec::new() };
    let layout = view.layout;
    let volumes = layout.mounts.iter().filter(|mount| !mount.volume.is_empty()).take(MAX_MOUNTS);
    let mut directories = vec![layout.working_directory.as_path()];
    directories.extend(USUAL_DIRECTORIES.map(Path::new));
    directories.extend(volumes.map(|mount| mount.destination.as_path()));
    let mut found = Vec::new();
    for path in directories.iter().map(|directory| directory.join(name)) {
        let text = path.to_string_lossy().into_owned();
        if !found.contains(&text) && executable(view, &path).is_some() {
            found.push(text);
        }
    }
    found
}

fn read_header(view: &View<'_>, path: &Path) -> Option<Header> {
    let mut start = Vec::new();
    view.read(&executable(view, path)?)?.take(HEADER_BYTES).read_to_end(&mut start).ok()?;
    Some(header::parse(&start))
}

fn program(view: &View<'_>, name: &str, depth: usize) -> Program {
    let file = search(view, name);
    let is_missing = file.kind() == FileKind::Missing;
    let header = if is_missing { None } else { read_header(view, Path::new(&file.path)) }.unwrap_or_default();
    let interpreter = match (header.interpreter, header.through_env) {
        _ if depth == MAX_INTERPRETERS => None,
        (Some(env), Some(name)) if executable(view, Path::new(&env)).is_some() => Some(name),
        // The kernel does not search PATH.
        (Some(bare), _) if !bare.contains('/') => Some(format!("./{bare}")),
        (path, _) => path,
    };
    Program {
        name: clipped(name),
        file: Some(file),
        format: header.format.into(),
        architecture: header.architecture,
        interpreter: interpreter.map(|name| Box::new(program(view, &name, depth + 1))),
        carriage_return: header.carriage_return,
        found_elsewhere: if is_missing { found_elsewhere(view, name) } else { Vec::new() },
    }
}
