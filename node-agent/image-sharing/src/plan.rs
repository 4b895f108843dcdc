//! What a node reports, and which copies it makes in the background. No I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ContainerImage;
use trellis_image::gc::{Disk, Limits};
use trellis_image::sharing::{PRELOADED, Summary};
use trellis_model::images::MAX_PER_NODE;
use trellis_proto::api::SharedImage;

const MAX_NAMES_PER_IMAGE: usize = 16;
const MIN_FREE_INODES_PERCENT: u64 = 15;
/// Of the disk, above the eviction threshold: a copy must leave the first, and spare copies go below the second.
const COPY_MARGIN_PERCENT: u64 = 5;
const KEEP_MARGIN_PERCENT: u64 = 3;
/// How long a spare copy outlasts its assignment, which lapses for a moment when Pods are recreated.
const SPARE_GRACE: Duration = Duration::from_secs(10);

/// For the full name of each image that the node's Pods use, their Namespaces.
pub type Users = BTreeMap<String, BTreeSet<String>>;

/// The grant that every Pod of a Namespace holds.
pub fn namespace_grant(namespace: &str) -> String {
    format!("namespace:{namespace}")
}

/// Nobody knows how an older release obtained an image, so only the Namespaces that use it here get it elsewhere.
pub(crate) fn offer(name: &str, image: &Summary, content_digest: String, namespaces: &BTreeSet<String>) -> SharedImage {
    let mut grants: Vec<String> = image.grants.iter().filter(|grant| *grant != PRELOADED).cloned().collect();
    if grants.len() < image.grants.len() {
        grants.extend(namespaces.iter().map(|namespace| namespace_grant(namespace)));
    }
    SharedImage {
        name: name.to_owned(),
        id: image.id.clone(),
        content_digest,
        manifest_digest: image.manifest_digest.clone(),
        served_digest: image.served.get(name).cloned().unwrap_or_default(),
        size_bytes: image.size_bytes,
        grants,
        unix_millis: image.unix_millis,
        ..SharedImage::default()
    }
}

/// A Node's `status.images`, the largest first. `needed` has the ID for each name that a Pod or spare copy needs; those
/// images and names are the last to be left out.
pub(crate) fn inventory(mut images: Vec<Summary>, needed: &BTreeMap<String, String>) -> Vec<ContainerImage> {
    let names_of = |id: &str| -> Vec<String> {
        needed.iter().filter(|(_, other)| *other == id).map(|(name, _)| name.clone()).collect()
    };
    images.sort_by_cached_key(|image| Reverse((!names_of(&image.id).is_empty(), image.imported, image.size_bytes)));
    images.truncate(MAX_PER_NODE);
    images.sort_by(|a, b| (b.size_bytes, &a.id).cmp(&(a.size_bytes, &b.id)));
    let entry = |image: Summary| {
        let mut names = BTreeSet::from_iter(names_of(&image.id));
        for name in image.names.into_iter().chain(image.repo_digests) {
            if names.len() < MAX_NAMES_PER_IMAGE {
                names.insert(name);
            }
        }
        let names = names.into_iter().chain([image.id]).collect();
        ContainerImage { names: Some(names), size_bytes: i64::try_from(image.size_bytes).ok() }
    };
    images.into_iter().map(entry).collect()
}

/// What is to stay available on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reserve {
    /// Space.
    pub bytes: u64,
    /// Inodes.
    pub files: u64,
}

impl Reserve {
    /// No disk has this much.
    pub(crate) const EVERYTHING: Self = Self { bytes: u64::MAX, files: u64::MAX };

    /// For a copy in the background, which then causes neither a garbage collection nor an eviction.
    pub(crate) fn for_copying(disk: Disk, eviction: Self, limits: &Limits) -> Self {
        let Self { bytes, files } = eviction.plus_percent(disk, COPY_MARGIN_PERCENT);
        let free_percent = u64::from(100_u8.saturating_sub(limits.low_percent));
        Self {
            bytes: bytes.max(disk.capacity_bytes / 100 * free_percent),
            files: files.max(disk.capacity_files / 100 * MIN_FREE_INODES_PERCENT),
        }
    }

    /// For keeping spare copies while other data fills the disk.
    pub(crate) fn for_keeping(disk: Disk, eviction: Self) -> Self {
        eviction.plus_percent(disk, KEEP_MARGIN_PERCENT)
    }

    fn plus_percent(self, disk: Disk, percent: u64) -> Self {
        Self {
            bytes: self.bytes.saturating_add(disk.capacity_bytes / 100 * percent),
            files: self.files.saturating_add(disk.capacity_files / 100 * percent),
        }
    }

    pub(crate) fn leaves_room(self, disk: Disk, bytes: u64) -> bool {
        let has_inodes = disk.capacity_files == 0 || disk.available_files >= self.files;
        has_inodes && disk.available_bytes.saturating_sub(bytes) > self.bytes
    }
}

/// Names that are not tried for a time, which doubles with each strike.
#[derive(Debug)]
pub(crate) struct Backoff {
    first: Duration,
    max: Duration,
    /// The end and the length of each name's last delay.
    delays: BTreeMap<String, (Instant, Duration)>,
}

impl Backoff {
    pub(crate) fn for_failures() -> Self {
        Self { first: Duration::from_secs(2), max: Duration::from_secs(300), delays: BTreeMap::new() }
    }

    pub(crate) fn for_lack_of_room() -> Self {
        Self { first: Duration::from_secs(600), max: Duration::from_secs(6 * 3600), delays: BTreeMap::new() }
    }

    pub(crate) fn strike(&mut self, name: &str, now: Instant) {
        self.delays.retain(|_, (end, _)| now < *end + self.max);
        let delay = self.delays.get(name).map_or(self.first, |(_, last)| (*last * 2).min(self.max));
        self.delays.insert(name.to_owned(), (now + delay, delay));
    }

    /// Ends the delays. The next strike still doubles them.
    pub(crate) fn end_all(&mut self, now: Instant) {
        for (end, _) in self.delays.values_mut() {
            *end = now.min(*end);
        }
    }

    pub fn waiting(&self, now: Instant) -> BTreeSet<String> {
        self.delays.iter().filter(|(_, (end, _))| now < *end).map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn next_end(&self, now: Instant) -> Option<Instant> {
        self.delays.values().map(|(end, _)| *end).filter(|end| now < *end).min()
    }
}

/// Notices that a spare copy was removed, so that it is not fetched again at once, and that one is no longer needed.
#[derive(Debug)]
pub(crate) struct Spares {
    kept: BTreeSet<String>,
    pub declined: Backoff,
    /// By ID.
    unassigned_since: BTreeMap<String, Instant>,
}

impl Spares {
    pub fn new() -> Self {
        Self { kept: BTreeSet::new(), declined: Backoff::for_lack_of_room(), unassigned_since: BTreeMap::new() }
    }

    /// Those of the IDs that have been unassigned for long enough. If one stays, its time begins again.
    pub(crate) fn expired(&mut self, unassigned: BTreeSet<String>, now: Instant) -> BTreeSet<String> {
        let before = std::mem::take(&mut self.unassigned_since);
        let mut expired = BTreeSet::new();
        for id in unassigned {
            let since = before.get(&id).copied().unwrap_or(now);
            if now < since + SPARE_GRACE {
                self.unassigned_since.insert(id, since);
            } else {
                expired.insert(id);
            }
        }
        expired
    }

    pub fn observe(&mut self, assigned: &BTreeSet<String>, is_present: impl Fn(&str) -> bool, now: Instant) {
        for name in self.kept.iter().filter(|name| !is_present(name)) {
            self.declined.strike(name, now);
        }
        self.kept = assigned.iter().filter(|name| is_present(name)).cloned().collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, size_bytes: u64) -> Summary {
        let mut image = Summary::default();
        (image.id, image.size_bytes) = (id.to_owned(), size_bytes);
        image
    }

    #[test]
    fn an_image_of_unknown_origin_is_offered_only_to_the_namespaces_that_use_it() {
        let (mut image, namespaces) = (image("id", 1), BTreeSet::from(["shop".to_owned()]));
        image.grants = vec!["credential:x".to_owned()];
        assert_eq!(offer("app", &image, String::new(), &namespaces).grants, ["credential:x"]);
        image.grants.push(PRELOADED.to_owned());
        assert_eq!(offer("app", &image, String::new(), &namespaces).grants, ["credential:x", "namespace:shop"]);
    }

    #[test]
    fn a_full_inventory_keeps_the_images_that_are_needed() {
        let images = (0..300).map(|size| image(&format!("id{size}"), size)).collect();
        let listed = inventory(images, &BTreeMap::from([("app:1".to_owned(), "id0".to_owned())]));
        assert_eq!((listed.len(), listed[0].size_bytes), (MAX_PER_NODE, Some(299)));
        assert_eq!(listed[MAX_PER_NODE - 1].names, Some(vec!["app:1".to_owned(), "id0".to_owned()]));
    }

    #[test]
    fn a_copy_must_leave_the_disk_below_the_low_threshold() {
        let disk = Disk { capacity_bytes: 1000, available_bytes: 300, capacity_files: 1000, available_files: 500 };
        let has_room = |disk, limits: &Limits, bytes| {
            Reserve::for_copying(disk, Reserve::default(), limits).leaves_room(disk, bytes)
        };
        assert!(has_room(disk, &Limits::default(), 99));
        assert!(!has_room(disk, &Limits::default(), 100));
        assert!(!has_room(Disk { available_files: 100, ..disk }, &Limits::default(), 0));
        assert!(has_room(Disk { capacity_files: 0, available_files: 0, ..disk }, &Limits::default(), 0));
    }

    #[test]
    fn a_removed_spare_copy_is_declined_for_longer_each_time() {
        let (mut spares, assigned, mut now) = (Spares::new(), BTreeSet::from(["app".to_owned()]), Instant::now());
        spares.observe(&assigned, |_| false, now);
        assert!(spares.declined.waiting(now).is_empty(), "it was never here");
        for minutes in [10, 20, 40, 80, 160, 320, 360, 360] {
            spares.observe(&assigned, |_| true, now);
            spares.observe(&assigned, |_| false, now);
            spares.observe(&assigned, |_| false, now);
            assert_eq!(spares.declined.waiting(now), assigned);
            now += Duration::from_secs(60 * minutes);
            assert_eq!(spares.declined.next_end(now - Duration::from_secs(1)), Some(now));
            assert!(spares.declined.waiting(now).is_empty());
        }
    }

    #[test]
    fn spare_copies_keep_their_distance_from_a_raised_eviction_threshold() {
        let disk = Disk { capacity_bytes: 1000, available_bytes: 900, capacity_files: 100, available_files: 90 };
        let eviction = Reserve { bytes: 400, files: 30 };
        assert_eq!(Reserve::for_copying(disk, eviction, &Limits::default()), Reserve { bytes: 450, files: 35 });
        assert_eq!(Reserve::for_keeping(disk, eviction), Reserve { bytes: 430, files: 33 });
    }

    #[test]
    fn a_spare_copy_expires_unless_it_is_assigned_again() {
        let (mut spares, start) = (Spares::new(), Instant::now());
        let mut expired = |unassigned: &[&str], seconds| {
            let unassigned = unassigned.iter().map(ToString::to_string).collect();
            Vec::from_iter(spares.expired(unassigned, start + Duration::from_secs(seconds)))
        };
        assert!(expired(&["a", "b"], 0).is_empty());
        assert!(expired(&["a"], 9).is_empty());
        assert_eq!(expired(&["a", "b"], 10), ["a"]);
        assert_eq!(expired(&["b"], 20), ["b"]);
    }
}
