#![allow(clippy::unwrap_used)]

use super::super::tests::Node;
use super::*;

const KINDS: [Option<&str>; 2] = [None, Some("8Mi")];

/// A node for each kind of volume that can be tested here, with a volume that holds "old".
fn cases(test: &str) -> impl Iterator<Item = (Node, Location)> {
    KINDS.into_iter().filter_map(move |limit| {
        let node = if limit.is_some() { Node::with_loop_devices(test)? } else { Node::new() };
        let record = TrashRecord { claim: "data".to_owned(), ..TrashRecord::default() };
        let location = node.locate(limit).with_trash(Some(record));
        staged(&location, "old").install().unwrap();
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
        staged(&location, "imported").install().unwrap();
        staged(&location, "restored").keep_for(&Owner::new("r", "v")).unwrap();
        let replacement = location.replacement().unwrap().unwrap();
        (0..2).for_each(|_| replacement.swap().unwrap());
        let _unused = replacement.release().unwrap();
        assert_eq!(trashed(&node.store), ["imported", "old"]);
        location.remove().unwrap();
        assert_eq!(trashed(&node.store), ["imported", "old", "restored"]);
        assert!(!location.exists());
    }
}

#[test]
fn nothing_is_kept_without_a_record_or_without_files() {
    let node = Node::new();
    let (plain, empty) = (node.locate(None), node.locate(None).with_trash(Some(TrashRecord::default())));
    staged(&plain, "old").install().unwrap();
    plain.remove().unwrap();
    empty.create().unwrap();
    empty.remove().unwrap();
    assert!(!node.store.root.join(DIRECTORY).exists());
}

#[test]
fn after_a_crash_the_old_data_is_either_in_use_or_in_the_trash() {
    for (node, location) in cases("after_a_crash_the_old_data_is_either_in_use_or_in_the_trash") {
        let before_swap = staged(&location, "new");
        location.add_pending_entry(&before_swap.scratch.0).unwrap();
        if let Some(image) = location.image_file() {
            fs::hard_link(image, before_swap.scratch.0.join("old-image")).unwrap();
        }
        std::mem::forget(before_swap);
        drop(node.store.leftovers());
        assert_eq!((rows(&location), trashed(&node.store)), ("old".to_owned(), vec![]));

        std::mem::forget(staged(&location, "new").install_locked().unwrap());
        drop(node.store.leftovers());
        assert_eq!((rows(&location), trashed(&node.store)), ("new".to_owned(), vec!["old".to_owned()]));
    }
}

#[test]
fn a_staged_entry_returns_to_the_trash_unless_it_is_swapped_in() {
    for (node, location) in cases("a_staged_entry_returns_to_the_trash_unless_it_is_swapped_in") {
        staged(&location, "new").install().unwrap();
        let entry = node.store.trash_entries().unwrap().remove(0);
        let stage = || {
            assert!(entry.stage_for(&location, &Owner::new("r", "v")).unwrap());
            location.replacement().unwrap().unwrap()
        };
        let cancelled = stage();
        let listed = node.store.staged_trash_entries().unwrap();
        assert!(listed[0].id == entry.id && listed[0].take().unwrap().is_none());
        drop(cancelled.release().unwrap());
        assert_eq!(trashed(&node.store), ["old"]);

        let completed = stage();
        completed.swap().unwrap();
        assert!(node.store.staged_trash_entries().unwrap().is_empty());
        drop(completed.release().unwrap());
        assert_eq!((rows(&location), trashed(&node.store)), ("old".to_owned(), vec!["new".to_owned()]));
    }
}

#[test]
fn an_entry_is_not_purged_while_it_is_read() {
    for (node, location) in cases("an_entry_is_not_purged_while_it_is_read") {
        location.remove().unwrap();
        let entry = node.store.trash_entries().unwrap().remove(0);
        let reader = entry.open().unwrap();
        assert!(entry.take().unwrap().is_none() && !node.store.has_purgeable_trash());
        drop(reader);
        assert!(entry.take().unwrap().is_some());
        assert!(trashed(&node.store).is_empty() && node.store.leftovers().is_empty());
    }
}

#[test]
fn an_entry_with_a_damaged_record_can_still_be_purged() {
    let (node, location) = cases("").next().unwrap();
    location.remove().unwrap();
    fs::write(node.store.trash_entries().unwrap()[0].holder.join(RECORD), "{").unwrap();
    let entry = node.store.trash_entries().unwrap().remove(0);
    assert!(entry.record.claim.is_empty() && entry.record.deleted_at_millis > 0);
    assert!(entry.take().unwrap().is_some());
}
