#![allow(clippy::unwrap_used)]

use super::*;
use crate::store::tests::Node;
use crate::store::trash::DIRECTORY;
use crate::store::{Location, Owner, Staging, TrashEntry};

const KINDS: [Option<&str>; 2] = [None, Some("8Mi")];

/// A node for each kind of volume that can be tested here, with a volume that holds "old".
fn cases(test: &str) -> impl Iterator<Item = (Node, Location)> {
    KINDS.into_iter().filter_map(move |limit| {
        let node = if limit.is_some() { Node::with_loop_devices(test)? } else { Node::new() };
        let location = node.locate(limit);
        staged(&location, "old").install(&Disposal::trash()).unwrap();
        Some((node, location))
    })
}

fn staged(location: &Location, text: &str) -> Staging {
    let staging = location.stage().unwrap();
    fs::write(staging.path().join("rows"), text).unwrap();
    staging
}

fn rows(location: &Location) -> String {
    fs::read_to_string(location.open().unwrap().join("rows")).unwrap()
}

fn trashed(store: &Store) -> Vec<String> {
    let read = |entry: &TrashEntry| {
        let contents = entry.open().unwrap();
        fs::read_to_string(contents.root().join("rows")).unwrap()
    };
    let mut all: Vec<_> = store.trash_entries().unwrap().iter().map(read).collect();
    all.sort();
    all
}

#[test]
fn imports_restores_and_deletions_fill_the_trash() {
    for (node, location) in cases("imports_restores_and_deletions_fill_the_trash") {
        assert_eq!(trashed(&node.store), [""; 0]);
        staged(&location, "imported").install(&Disposal::trash()).unwrap();
        staged(&location, "restored").keep_for(&Owner::new("r", "v")).unwrap();
        let replacement = location.replacement().unwrap().unwrap();
        (0..2).for_each(|_| replacement.swap(&Disposal::trash()).unwrap());
        let _unused = replacement.release().unwrap();
        assert_eq!(trashed(&node.store), ["imported", "old"]);
        location.remove(&Disposal::trash()).unwrap();
        assert_eq!(trashed(&node.store), ["imported", "old", "restored"]);
        assert!(!location.exists());
    }
}

#[test]
fn nothing_is_kept_while_the_trash_is_off_or_without_files() {
    let node = Node::new();
    let location = node.locate(None);
    staged(&location, "old").install(&Disposal::trash()).unwrap();
    location.remove(&Disposal::TRASH_OFF).unwrap();
    location.create().unwrap();
    location.remove(&Disposal::trash()).unwrap();
    assert!(!node.store.root.join(DIRECTORY).exists());
}

#[test]
fn after_a_crash_the_old_data_is_either_in_use_or_in_the_trash() {
    for (node, location) in cases("after_a_crash_the_old_data_is_either_in_use_or_in_the_trash") {
        let before_swap = staged(&location, "new");
        entry::add_pending(&location, before_swap.scratch.path(), &Disposal::trash()).unwrap();
        if let Some(image) = location.image_file() {
            fs::hard_link(image, before_swap.scratch.path().join("old-image")).unwrap();
        }
        std::mem::forget(before_swap);
        node.restart();
        assert_eq!((rows(&location), trashed(&node.store)), ("old".to_owned(), vec![]));

        let Staging { scratch, image, .. } = staged(&location, "new");
        let holder = scratch.into_holder();
        entry::add_pending(&location, &holder.0, &Disposal::trash()).unwrap();
        location.exchange(&holder.0, image.as_ref()).unwrap();
        drop(holder);
        node.restart();
        assert_eq!((rows(&location), trashed(&node.store)), ("new".to_owned(), vec!["old".to_owned()]));
    }
}

#[test]
fn a_staged_entry_returns_to_the_trash_unless_it_is_swapped_in() {
    for (node, location) in cases("a_staged_entry_returns_to_the_trash_unless_it_is_swapped_in") {
        staged(&location, "new").install(&Disposal::trash()).unwrap();
        let entry = node.store.trash_entries().unwrap().remove(0);
        let stage = || {
            assert!(entry.stage_for(&location, &Owner::new("r", "v")).unwrap());
            location.replacement().unwrap().unwrap()
        };
        let cancelled = stage();
        let listed = node.store.staged_trash_entries().unwrap();
        assert!(listed[0].id == entry.id && listed[0].take(Removal::Purged).unwrap().is_none());
        cancelled.release().unwrap().dispose().unwrap();
        assert_eq!(trashed(&node.store), ["old"]);

        let completed = stage();
        completed.swap(&Disposal::trash()).unwrap();
        assert!(node.store.staged_trash_entries().unwrap().is_empty());
        completed.release().unwrap().dispose().unwrap();
        assert_eq!((rows(&location), trashed(&node.store)), ("old".to_owned(), vec!["new".to_owned()]));
    }
}

#[test]
fn an_entry_is_not_purged_while_it_is_read() {
    for (node, location) in cases("an_entry_is_not_purged_while_it_is_read") {
        location.remove(&Disposal::trash()).unwrap();
        let entry = node.store.trash_entries().unwrap().remove(0);
        let reader = entry.open().unwrap();
        assert!(entry.take(Removal::Purged).unwrap().is_none() && !node.store.has_purgeable_trash());
        drop(reader);
        entry.take(Removal::Purged).unwrap().unwrap().dispose().unwrap();
        assert!(trashed(&node.store).is_empty() && node.store.leftovers().is_empty());
    }
}

#[test]
fn an_entry_with_a_damaged_record_can_still_be_purged() {
    let (node, location) = cases("").next().unwrap();
    location.remove(&Disposal::trash()).unwrap();
    fs::write(node.store.trash_entries().unwrap()[0].holder.join("record"), "{").unwrap();
    let entry = node.store.trash_entries().unwrap().remove(0);
    assert!(entry.record.claim.is_empty() && entry.record.deleted_at_millis > 0);
    entry.take(Removal::Purged).unwrap().unwrap().dispose().unwrap();
}

#[test]
fn an_image_is_kept_even_if_a_directory_hides_it_or_it_has_another_link() {
    let Some((node, location)) = cases("a hidden image").nth(1) else { return };
    fs::hard_link(location.image_file().unwrap(), node.store.sibling("link")).unwrap();
    fs::remove_file(location.path()).unwrap();
    fs::create_dir(location.path()).unwrap();
    fs::write(location.path().join("rows"), "directory").unwrap();
    location.remove(&Disposal::trash()).unwrap();
    assert_eq!(trashed(&node.store), ["directory", "old"]);
}

#[test]
fn data_that_cannot_enter_the_trash_waits_until_it_can() {
    let (node, location) = cases("").next().unwrap();
    staged(&location, "new").keep_for(&Owner::new("r", "v")).unwrap();
    let replacement = location.replacement().unwrap().unwrap();
    replacement.swap(&Disposal::trash()).unwrap();
    let trash = node.store.root.join(DIRECTORY);
    fs::remove_dir(&trash).unwrap();
    fs::write(&trash, "").unwrap();
    replacement.release().unwrap_err();
    location.remove(&Disposal::trash()).unwrap_err();
    fs::remove_file(&trash).unwrap();
    Holder::retry_stuck();
    assert_eq!((rows(&location), trashed(&node.store)), ("new".to_owned(), vec!["old".to_owned()]));
}

#[test]
fn a_volume_cannot_be_removed_as_a_record() {
    for (_node, location) in cases("a_volume_cannot_be_removed_as_a_record") {
        remove_record(&location.image_file().unwrap_or(location.path().to_owned())).unwrap_err();
        assert_eq!(rows(&location), "old");
    }
}
