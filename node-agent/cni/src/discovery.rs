//! Puts the node's list and plugins where Multus looks for them.
//!
//! Multus, like the meshes' installers, takes the first list by name as the Pod network, even one of Podman. A link to
//! the right list therefore goes directly before such a list. Its daemon finds plugins only in the first directory,
//! from a container where a link would dangle, so the others get a wrapper there.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use crate::config::{self, List, Plugin};

/// It replaces the extension of the other network's list, and `-` sorts before `.`.
const LINK_SUFFIX: &str = "-trellis-link";
const LIST_EXTENSIONS: [&str; 2] = ["conf", "conflist"];
const WRAPPER_HEADER: &str = "#!/bin/sh\n# Written by Trellis for Multus.\n";

/// Pods start concurrently.
static EXCLUSIVE: Mutex<()> = Mutex::new(());

pub(crate) fn is_list_link(file: &Path) -> bool {
    file.file_stem().is_some_and(|stem| stem.to_string_lossy().ends_with(LINK_SUFFIX)) && file.is_symlink()
}

/// A link outlasts the list that made it necessary, because a running Multus may refer to it.
pub(crate) fn link_list(dir: &Path) -> io::Result<()> {
    let _held = EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner);
    let (mut links, files): (Vec<_>, Vec<_>) =
        config::files(dir, &LIST_EXTENSIONS)?.into_iter().partition(|file| is_list_link(file));
    let readable = files.iter().filter_map(|file| List::load(file).ok());
    let lists: Vec<List> = readable.filter(|list| !list.plugins.iter().any(Plugin::is_multus)).collect();
    let Some(own) = lists.iter().find(|list| !list.is_foreign()) else { return Ok(()) };
    if let Some(foreign) = lists.first().filter(|list| list.is_foreign()) {
        let stem = foreign.file.file_stem().unwrap_or_default().to_string_lossy();
        links.push(dir.join(format!("{stem}{LINK_SUFFIX}.conflist")));
    }
    let target = Path::new(own.file.file_name().unwrap_or_default());
    for link in links {
        if fs::read_link(&link).is_ok_and(|current| current != target) {
            fs::remove_file(&link)?;
        }
        // The extension says how a file is parsed.
        let link = link.with_extension(target.extension().unwrap_or_default());
        if !link.is_symlink() {
            symlink(target, link)?;
        }
    }
    Ok(())
}

pub(crate) fn unlink_list(dir: &Path) -> io::Result<()> {
    config::files(dir, &LIST_EXTENSIONS)?.into_iter().filter(|file| is_list_link(file)).try_for_each(fs::remove_file)
}

/// Gives `dir` a wrapper for each plugin that only `others` have, and removes its other wrappers.
pub(crate) fn sync_wrappers(dir: &Path, others: &[PathBuf]) -> io::Result<()> {
    let _held = EXCLUSIVE.lock().unwrap_or_else(PoisonError::into_inner);
    for entry in regular_files(dir).filter(|entry| is_wrapper(&entry.path())) {
        let plugin = others.iter().map(|other| other.join(entry.file_name())).find(|plugin| plugin.is_file());
        if plugin.map(|plugin| wrapper(&plugin)).transpose()? != Some(fs::read_to_string(entry.path())?) {
            fs::remove_file(entry.path())?;
        }
    }
    for plugin in others.iter().flat_map(|other| regular_files(other)) {
        let path = dir.join(plugin.file_name());
        if fs::symlink_metadata(&path).is_err() {
            trellis_atomic_file::write(&path, wrapper(&plugin.path())?.as_bytes(), 0o755)?;
        }
    }
    Ok(())
}

fn regular_files(dir: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_file())
}

fn wrapper(plugin: &Path) -> io::Result<String> {
    let path = plugin.to_string_lossy();
    let word = shlex::try_quote(&path).map_err(io::Error::other)?;
    Ok(format!("{WRAPPER_HEADER}exec {word} \"$@\"\n"))
}

fn is_wrapper(path: &Path) -> bool {
    let mut start = [0; WRAPPER_HEADER.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut start)).is_ok() && start == WRAPPER_HEADER.as_bytes()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_first_list_after_that_of_multus_is_never_another_networks() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path();
        let write = |name: &str, kind: &str| {
            let list = serde_json::json!({"cniVersion": "0.4.0", "name": name, "plugins": [{"type": kind}]});
            fs::write(dir.join(format!("{name}.conflist")), list.to_string()).unwrap();
        };
        let default_network = || {
            link_list(dir).unwrap();
            List::load(&config::files(dir, &LIST_EXTENSIONS).unwrap()[1]).unwrap().name
        };
        write("00-multus", "multus");
        write("zz-trellis", "trellis");
        write("87-podman", "bridge");
        assert_eq!(default_network(), "zz-trellis");
        write("10-flannel", "flannel");
        write("90-own", "trellis");
        assert_eq!(default_network(), "90-own");

        for name in ["00-multus.conflist", "90-own.conflist"] {
            fs::remove_file(dir.join(name)).unwrap();
        }
        assert_eq!(config::active(dir).unwrap().unwrap().name, "zz-trellis", "the links dangle");
        unlink_list(dir).unwrap();
        assert_eq!(fs::read_dir(dir).unwrap().count(), 3);
    }

    #[test]
    fn wrappers_never_replace_or_remove_a_plugin() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (dir, name) in [(&first, "tuning"), (&second, "tuning"), (&second, "macvlan")] {
            fs::write(dir.path().join(name), "program").unwrap();
        }
        let read = |name| fs::read_to_string(first.path().join(name)).unwrap_or_default();
        sync_wrappers(first.path(), &[second.path().to_owned()]).unwrap();
        assert!(read("macvlan").ends_with(&format!("exec {}/macvlan \"$@\"\n", second.path().display())));
        sync_wrappers(first.path(), &[]).unwrap();
        assert_eq!(["tuning", "macvlan"].map(read), ["program", ""]);
    }
}
