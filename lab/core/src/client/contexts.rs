//! The lab's context in the command line's configuration.

use std::{
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::unistd::{Uid, User};
use trellis_proto::client::{ClusterContext, ContextError, Contexts};
use trellis_proto::identity::Identity;
use trellis_proto::pki;

use crate::{Error, Result, base::layout::Layout};

/// The name of a lab's context.
#[must_use]
pub fn name_of(lab: &str) -> String {
    format!("lab-{lab}")
}

fn bad(path: &Path) -> impl FnOnce(ContextError) -> Error {
    let what = path.display().to_string();
    move |e| Error::Format { what, why: e.to_string() }
}

/// Reads the only (or the current) context of a lab's own file. If the caller has rotated the CA with their copy of that
/// context, the file gets the copy's credentials.
pub fn read(path: &Path) -> Result<ClusterContext> {
    let own = read_as_is(path)?;
    let Some(copy) = rotated_copy(&own) else { return Ok(own) };
    let updated: Result<(), ContextError> = Contexts::change(path, |contexts| {
        contexts.contexts.values_mut().filter(|context| context.key == own.key).for_each(|old| old.clone_from(&copy));
        Ok(())
    });
    // Only root can write the lab's file.
    drop(updated);
    Ok(copy)
}

/// A context of the caller for the same lab and administrator, from a later CA.
fn rotated_copy(own: &ClusterContext) -> Option<ClusterContext> {
    let ca_start = |context: &ClusterContext| pki::validity(&context.ca).ok().map(|(from, _)| from);
    let holder = |context: &ClusterContext| Identity::from_der(&pki::first_der(&context.certificate)?).ok();
    let files = callers_file().into_iter().chain([Contexts::default_path()]);
    let contexts = files.filter_map(|file| Contexts::load(&file).ok()).flat_map(|file| file.contexts);
    let of_labs = contexts.filter(|(name, _)| name.starts_with("lab-")).map(|(_, context)| context);
    let copies = of_labs.filter(|copy| copy.endpoints == own.endpoints && holder(copy) == holder(own));
    let newest = copies.filter(|copy| ca_start(copy) > ca_start(own)).max_by_key(ca_start)?;
    Some(ClusterContext { namespace: own.namespace.clone(), ..newest })
}

fn read_as_is(path: &Path) -> Result<ClusterContext> {
    let contexts = Contexts::load(path).map_err(bad(path))?;
    let only = contexts.contexts.values().next().filter(|_| contexts.contexts.len() == 1).cloned();
    match only {
        Some(context) => Ok(context),
        None => contexts.pick(None, path).map(|(_, c)| c.clone()).map_err(bad(path)),
    }
}

/// Puts a context into a file and makes it the current one.
pub fn add(path: &Path, name: &str, context: ClusterContext) -> Result<()> {
    change(path, |contexts| {
        contexts.current = name.to_owned();
        contexts.contexts.insert(name.to_owned(), context);
    })
}

/// Labs are made and removed side by side: each changes what the one before has stored.
fn change(path: &Path, how: impl FnOnce(&mut Contexts)) -> Result<()> {
    let changed: Result<(), ContextError> = Contexts::change(path, |contexts| {
        how(contexts);
        Ok(())
    });
    changed.map_err(bad(path))?;
    give_to_caller(path)
}

/// Under sudo the file lies in the home of the one who called it, and is theirs to read.
fn give_to_caller(path: &Path) -> Result<()> {
    let (Some(user), Some(group)) = (sudo_id("SUDO_UID"), sudo_id("SUDO_GID")) else { return Ok(()) };
    let homes = [std::env::var_os("HOME").map(PathBuf::from), home_of(user)];
    // Outside a home it is nobody's; a home of root's stays root's.
    let theirs = |h: &PathBuf| path.starts_with(h) && std::fs::metadata(h).is_ok_and(|m| m.uid() == user);
    let Some(home) = homes.into_iter().flatten().find(theirs) else { return Ok(()) };
    for place in path.ancestors().take_while(|p| *p != home) {
        std::os::unix::fs::chown(place, Some(user), Some(group)).map_err(Error::io(place.display().to_string()))?;
    }
    Ok(())
}

/// Whether it leads to a lab of that name. Any other context may have the only copy of its key.
fn is_of_lab(context: &ClusterContext, lab: &str) -> bool {
    let nodes = format!("/{lab}/nodes/");
    context.endpoints.iter().all(|endpoint| endpoint.starts_with("unix://") && endpoint.contains(&nodes))
}

/// Fails if the caller has another cluster's context under the name that this lab's would get.
pub fn refuse_foreign(lab: &str) -> Result<()> {
    callers_file().into_iter().chain([Contexts::default_path()]).try_for_each(|path| refuse_foreign_in(&path, lab))
}

fn refuse_foreign_in(path: &Path, lab: &str) -> Result<()> {
    let name = name_of(lab);
    // A file that cannot be read is not changed either.
    let existing = Contexts::load(path).ok().and_then(|mut file| file.contexts.remove(&name));
    if existing.is_none_or(|context| is_of_lab(&context, lab)) {
        return Ok(());
    }
    let what = format!("the context {name} in {} belongs to another cluster", path.display());
    Err(Error::lacking(what, "give the lab another name with --name, or delete that context"))
}

/// Takes the lab's context out of a file again. When it was the current one and another lab's
/// context is left, that one becomes current.
pub fn remove(path: &Path, lab: &str) -> Result<()> {
    let name = name_of(lab);
    if !Contexts::load(path).map_err(bad(path))?.contexts.get(&name).is_some_and(|context| is_of_lab(context, lab)) {
        return Ok(());
    }
    change(path, |contexts| {
        contexts.contexts.remove(&name);
        if contexts.current == name {
            let other = contexts.contexts.keys().find(|k| k.starts_with("lab-"));
            contexts.current = other.cloned().unwrap_or_default();
        }
    })
}

/// Makes a context the current one of who calls.
pub fn add_to_users(name: &str, context: &ClusterContext) -> Result<()> {
    if let Some(theirs) = callers_file() {
        // Some homes are not root's to write to: no reason to have no lab.
        let _ = add(&theirs, name, context.clone());
    }
    add(&Contexts::default_path(), name, context.clone())
}

/// Takes the lab's context from who calls.
pub fn remove_from_users(lab: &str) -> Result<()> {
    if let Some(theirs) = callers_file() {
        let _ = remove(&theirs, lab);
    }
    remove(&Contexts::default_path(), lab)
}

/// Gives every context that leads to the lab these endpoints.
pub(crate) fn set_endpoints(layout: &Layout, endpoints: &[String]) -> Result<()> {
    let prefix = format!("unix://{}/", layout.root.display());
    let set = |contexts: &mut Contexts| {
        for context in contexts.contexts.values_mut().filter(|context| !context.endpoints.is_empty()) {
            if context.endpoints.iter().all(|endpoint| endpoint.starts_with(&prefix)) {
                context.endpoints = endpoints.to_vec();
            }
        }
    };
    update(&layout.contexts(), &set)?;
    update_users(&set)
}

/// Replaces the caller's context of that name, if there is one. It keeps its namespace, and does not become current.
pub(crate) fn replace_in_users(name: &str, new: &ClusterContext) -> Result<()> {
    update_users(&|contexts| {
        if let Some(context) = contexts.contexts.get_mut(name) {
            *context = ClusterContext { namespace: context.namespace.clone(), ..new.clone() };
        }
    })
}

/// Makes the caller's contexts follow the `saved` one of a snapshot. Call it before that replaces the lab's own, or
/// [`read`] would prefer the credentials of a CA rotation that the restore has undone.
pub(crate) fn follow_restored(layout: &Layout, saved: &Path) -> Result<()> {
    let restored = read_as_is(saved)?;
    set_endpoints(layout, &restored.endpoints)?;
    replace_in_users(&name_of(&layout.name), &restored)
}

fn update_users(how: &dyn Fn(&mut Contexts)) -> Result<()> {
    if let Some(theirs) = callers_file() {
        let _ = update(&theirs, how);
    }
    update(&Contexts::default_path(), how)
}

/// Like [`change`], but it neither creates nor rewrites a file that stays the same.
fn update(path: &Path, how: &dyn Fn(&mut Contexts)) -> Result<()> {
    let before = Contexts::load(path).map_err(bad(path))?;
    let mut after = before.clone();
    how(&mut after);
    if after == before { Ok(()) } else { change(path, how) }
}

fn sudo_id(name: &str) -> Option<u32> {
    std::env::var(name).ok()?.parse().ok()
}

fn home_of(user: u32) -> Option<PathBuf> {
    User::from_uid(Uid::from_raw(user)).ok()?.map(|u| u.dir).filter(|home| home.is_dir())
}

/// What the caller's own `trellis` reads, where a plain `sudo` has put root's home in the place of theirs.
pub(super) fn callers_file() -> Option<PathBuf> {
    let (root, caller) = (home_of(0)?, home_of(sudo_id("SUDO_UID")?)?);
    beside_roots(&Contexts::default_path(), &root, &caller, &std::env::var("SUDO_COMMAND").ok()?)
}

/// None where root's file is meant: in a root shell, and where a file or a home was named.
fn beside_roots(file: &Path, root: &Path, caller: &Path, command: &str) -> Option<PathBuf> {
    let in_home = |home: &Path| home.join(".config/trellis/config.json");
    let program = Path::new(command.split(' ').next()?).file_name()?.to_str()?;
    let plain = ["trellis-lab", "make"].contains(&program) && file == in_home(root) && caller != root;
    plain.then(|| in_home(caller))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_context_of_another_cluster_is_neither_replaced_nor_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("config.json");
        for (endpoint, is_own) in [("unix:///labs/a/nodes/n1/run/api.sock", true), ("https://192.0.2.1:6443", false)] {
            let context = serde_json::json!({"endpoints": [endpoint], "ca": "", "certificate": "", "key": ""});
            add(&path, "lab-a", serde_json::from_value(context).unwrap()).unwrap();
            assert_eq!(refuse_foreign_in(&path, "a").is_ok(), is_own);
            remove(&path, "a").unwrap();
            assert_eq!(Contexts::load(&path).unwrap().contexts.is_empty(), is_own);
        }
    }

    #[test]
    fn a_plain_sudo_gives_its_caller_the_context_too() {
        let roots = "/root/.config/trellis/config.json";
        let theirs = Some("/home/a/.config/trellis/config.json");
        for (file, caller, command, want) in [
            (roots, "/home/a", "/src/target/debug/trellis-lab up", theirs),
            (roots, "/home/a", "/usr/bin/make lab", theirs),
            (roots, "/home/a", "/bin/bash", None),
            (roots, "/root", "/usr/bin/trellis-lab up", None),
            ("/home/a/.config/trellis/config.json", "/home/a", "/usr/bin/trellis-lab up", None),
            ("/tmp/contexts.json", "/home/a", "/usr/bin/trellis-lab up", None),
        ] {
            let found = beside_roots(Path::new(file), Path::new("/root"), Path::new(caller), command);
            assert_eq!(found.as_deref(), want.map(Path::new), "{file} {caller} {command}");
        }
    }
}
