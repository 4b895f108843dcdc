//! The entries of the image catalog, and the rules for changing and reading them. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use trellis_proto::api::{Image, SharedImage};

/// The grant that every Pod holds.
pub(super) const PUBLIC: &str = "public";
const MAX_GRANTS: usize = 64;
const MAX_TEXT_BYTES: usize = 768;

/// What one name stands for on one architecture. It is stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub name: String,
    pub id: String,
    pub content_digest: String,
    pub manifest_digest: String,
    pub served_digest: String,
    pub size_bytes: u64,
    /// The oldest first.
    pub grants: Vec<String>,
    pub unix_millis: u64,
    pub imported: bool,
    pub all_nodes: bool,
    /// The node that computed the content digest.
    pub first_node: String,
}

impl Entry {
    /// From what a node reports; `None` if that exceeds the limits. A node cannot declare an import or a future time.
    pub fn reported(image: SharedImage, node: &str, now_millis: u64) -> Option<Self> {
        let texts = [&image.name, &image.id, &image.content_digest, &image.manifest_digest, &image.served_digest];
        let is_bounded = texts.into_iter().chain(&image.grants).all(|text| text.len() <= MAX_TEXT_BYTES);
        let is_complete = is_digest(&image.id) && is_digest(&image.content_digest) && !image.name.is_empty();
        let mut entry = Self {
            name: image.name,
            id: image.id,
            content_digest: image.content_digest,
            manifest_digest: image.manifest_digest,
            served_digest: image.served_digest,
            size_bytes: image.size_bytes,
            grants: Vec::new(),
            unix_millis: image.unix_millis.min(now_millis),
            imported: false,
            all_nodes: false,
            first_node: node.to_owned(),
        };
        entry.add_grants(&image.grants[image.grants.len().saturating_sub(MAX_GRANTS)..]);
        (is_bounded && is_complete).then_some(entry)
    }

    /// A full entry takes only `public`: nodes with different grants would otherwise displace each other's forever.
    fn add_grants(&mut self, grants: &[String]) {
        for grant in grants {
            if !self.grants.contains(grant) && (self.grants.len() < MAX_GRANTS || grant == PUBLIC) {
                self.grants.push(grant.clone());
            }
        }
    }

    /// The entry after a node has offered an image under its name; `None` if it stays. `is_held` tells whether any node
    /// still has the entry's image.
    pub(crate) fn after_offer(&self, offer: &Entry, is_held: impl FnOnce() -> bool) -> Option<Entry> {
        // Knowing the content digest proves that the node has the image. Its ID is no secret.
        if (&offer.id, &offer.content_digest) == (&self.id, &self.content_digest) {
            let mut merged = self.clone();
            merged.add_grants(&offer.grants);
            // The tag may have been elsewhere in between, and nodes compare their own image's time with this one.
            if !self.imported && offer.unix_millis > self.unix_millis {
                merged.unix_millis = offer.unix_millis;
                merged.manifest_digest.clone_from(&offer.manifest_digest);
                merged.served_digest.clone_from(&offer.served_digest);
            }
            return (merged != *self).then_some(merged);
        }
        let is_newer_pull = !self.imported && offer.id != self.id && offer.unix_millis > self.unix_millis;
        (is_newer_pull || !is_held()).then(|| offer.clone())
    }

    /// The entry as a node may see it, with only the grants that it holds; `None` if it may not copy the image.
    pub(crate) fn for_node(&self, claimed: &[String], assignment: &Assignment) -> Option<SharedImage> {
        let holds = |grant: &String| match grant.split(':').collect::<Vec<_>>()[..] {
            _ if assignment.is_spare || self.all_nodes => true,
            ["namespace", namespace] => assignment.namespaces.contains(namespace),
            // A Secret's UID is easier to learn than its password.
            ["secret", namespace, _] => assignment.namespaces.contains(namespace) && claimed.contains(grant),
            _ => !assignment.namespaces.is_empty() && (grant == PUBLIC || claimed.contains(grant)),
        };
        let grants: Vec<String> = self.grants.iter().filter(|grant| holds(grant)).cloned().collect();
        (!grants.is_empty()).then(|| SharedImage { grants, ..self.clone().into() })
    }
}

impl From<Entry> for SharedImage {
    fn from(entry: Entry) -> Self {
        Self {
            name: entry.name,
            id: entry.id,
            content_digest: entry.content_digest,
            manifest_digest: entry.manifest_digest,
            served_digest: entry.served_digest,
            size_bytes: entry.size_bytes,
            grants: entry.grants,
            unix_millis: entry.unix_millis,
            imported: entry.imported,
            all_nodes: entry.all_nodes,
        }
    }
}

/// Why a node may need an image.
#[derive(Debug, Default)]
pub(super) struct Assignment {
    pub is_spare: bool,
    /// Of the node's Pods that use it.
    pub namespaces: BTreeSet<String>,
}

fn is_digest(text: &str) -> bool {
    text.strip_prefix("sha256:").is_some_and(|hex| hex.len() == 64 && hex.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// For each name in the replies of nodes to one import, the nodes that agree on its image, if they are more than half.
/// One node therefore cannot add a name of its own to an import for several.
pub(super) fn agreed<'a>(replies: &[&'a Image]) -> BTreeMap<&'a str, (&'a str, BTreeSet<&'a str>)> {
    let nodes: BTreeSet<&str> = replies.iter().map(|image| image.node.as_str()).collect();
    let mut votes: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for image in replies {
        for name in &image.names {
            votes.entry((name.as_str(), image.id.as_str())).or_default().insert(&image.node);
        }
    }
    let winners = votes.into_iter().filter(|(_, voters)| voters.len() * 2 > nodes.len());
    winners.map(|((name, id), voters)| (name, (id, voters))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn entry(id: char, content: char, unix_millis: u64, grants: &[&str]) -> Entry {
        let digest = |digit: char| format!("sha256:{}", digit.to_string().repeat(64));
        let image = SharedImage {
            name: "app".into(),
            id: digest(id),
            content_digest: digest(content),
            grants: grants.iter().map(ToString::to_string).collect(),
            unix_millis,
            imported: true,
            all_nodes: true,
            ..SharedImage::default()
        };
        Entry::reported(image, "n1", 100).unwrap()
    }

    #[test]
    fn a_node_cannot_declare_an_import_or_a_future_time() {
        let entry = entry('a', 'a', 999, &[]);
        assert_eq!((entry.imported, entry.all_nodes, entry.unix_millis), (false, false, 100));
        let oversized = SharedImage { served_digest: "x".repeat(MAX_TEXT_BYTES + 1), ..entry.into() };
        assert_eq!(Entry::reported(oversized, "n1", 100), None);
    }

    #[test]
    fn an_offer_adds_grants_only_with_the_content_digest_and_never_replaces_a_held_import() {
        let old = entry('a', '1', 10, &["credential:x"]);
        let after = |old: &Entry, offer: Entry, is_held: bool| old.after_offer(&offer, || is_held);
        let merged = after(&old, entry('a', '1', 20, &["credential:y"]), true).unwrap();
        assert_eq!((merged.grants.len(), merged.unix_millis), (2, 20));
        assert_eq!(after(&merged, entry('a', '1', 20, &["credential:y"]), true), None);
        assert_eq!(after(&old, entry('a', '2', 20, &[PUBLIC]), true), None, "the first digest stands");
        assert_eq!(after(&old, entry('b', '2', 5, &[PUBLIC]), true), None, "an older pull");
        assert_eq!(after(&old, entry('b', '2', 20, &[PUBLIC]), true).unwrap().grants, [PUBLIC]);
        let import = Entry { imported: true, ..old };
        assert_eq!(after(&import, entry('b', '2', 20, &[PUBLIC]), true), None);
        assert!(after(&import, entry('b', '2', 5, &[PUBLIC]), false).is_some());
    }

    #[test]
    fn a_node_gets_only_images_that_are_assigned_to_it_and_that_its_pods_may_use() {
        let grants = |entry: &Entry, claimed: &[&str], namespace: Option<&str>, is_spare: bool| {
            let claimed: Vec<String> = claimed.iter().map(ToString::to_string).collect();
            let assignment = Assignment { is_spare, namespaces: namespace.map(str::to_owned).into_iter().collect() };
            entry.for_node(&claimed, &assignment).map(|image| image.grants.join(" "))
        };
        let public = entry('a', 'a', 1, &[PUBLIC]);
        assert_eq!(grants(&public, &[PUBLIC], None, false), None, "no Pod uses it");
        assert_eq!(grants(&public, &[], Some("shop"), false).unwrap(), PUBLIC);
        assert_eq!(grants(&Entry { all_nodes: true, ..public }, &[], None, false).unwrap(), PUBLIC);
        let private = entry('a', 'a', 1, &["credential:x", "namespace:shop"]);
        assert_eq!(grants(&private, &[PUBLIC, "credential:y", "namespace:shop"], Some("other"), false), None);
        assert_eq!(grants(&private, &["credential:x"], None, false), None);
        assert_eq!(grants(&private, &["credential:x"], Some("other"), false).unwrap(), "credential:x");
        assert_eq!(grants(&private, &[], Some("shop"), false).unwrap(), "namespace:shop");
        assert_eq!(grants(&private, &[], None, true).unwrap(), "credential:x namespace:shop");
        let rotated = entry('a', 'a', 1, &["secret:shop:x"]);
        assert_eq!(grants(&rotated, &["secret:shop:x"], Some("shop"), false).unwrap(), "secret:shop:x");
        assert_eq!(grants(&rotated, &["secret:shop:y"], Some("shop"), false), None);
        assert_eq!(grants(&rotated, &["secret:shop:x"], Some("other"), false), None);
    }

    #[test]
    fn a_tag_that_moved_back_stands_in_any_order_of_offers() {
        let (bad, again) = (entry('b', '2', 20, &[PUBLIC]), entry('a', '1', 30, &[PUBLIC]));
        for offers in [[&bad, &again], [&again, &bad]] {
            let apply = |old: Entry, offer| old.after_offer(offer, || true).unwrap_or(old);
            assert_eq!(offers.into_iter().fold(entry('a', '1', 10, &[PUBLIC]), apply), again);
        }
        let import = Entry { imported: true, ..entry('a', '1', 10, &[PUBLIC]) };
        assert_eq!(import.after_offer(&again, || true), None, "a later time would repeat the import");
    }

    #[test]
    fn one_node_cannot_add_a_name_to_an_import() {
        let reply = |node: &str, id: &str, names: &[&str]| Image {
            node: node.into(),
            id: id.into(),
            names: names.iter().map(ToString::to_string).collect(),
            ..Image::default()
        };
        let replies = [reply("n1", "a", &["app"]), reply("n2", "a", &["app"]), reply("n3", "b", &["app", "nginx"])];
        let agreed = agreed(&replies.iter().collect::<Vec<_>>());
        assert_eq!(agreed, BTreeMap::from([("app", ("a", BTreeSet::from(["n1", "n2"])))]));
    }
}
