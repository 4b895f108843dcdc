//! Allocates each Pod's range of IDs. A file in the Pod's directory is the only record, so removing it frees the range.
//! It needs no sync: only processes have these IDs, and no file on disk does.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{fs, io};

use trellis_shim_protocol::userns::IdRange;

const FILE: &str = "id-range";
/// Above what `useradd` and systemd hand out, and below 2^31, which some programs take for negative.
const DEFAULT_POOL: Range<u64> = 0x7000_0000..0x7ffe_0000;
/// The subordinate IDs of this user replace the default pool, as in Kubernetes.
const POOL_OWNER: &str = "kubelet";

static ALLOCATING: Mutex<()> = Mutex::new(());

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("cannot allocate IDs for the user namespace: {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
    #[error(
        "no IDs are free for the user namespace: /etc/subuid and /etc/subgid leave this node {0} aligned ranges of \
         65536; give the user kubelet more in both files"
    )]
    Exhausted(usize),
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> Error + '_ {
    move |source| Error::Io { path: path.to_owned(), source }
}

pub(crate) fn record(pod_dir: &Path) -> PathBuf {
    pod_dir.join(FILE)
}

/// The Pod's recorded range, or a free one. `etc` has `subuid` and `subgid`. Blocks.
pub(crate) fn allocate(pod_dir: &Path, etc: &Path) -> Result<IdRange, Error> {
    let _exclusive = ALLOCATING.lock().unwrap_or_else(PoisonError::into_inner);
    fs::create_dir_all(pod_dir).map_err(io_error(pod_dir))?;
    let mut free = &pool(&read(&etc.join("subuid"))?) & &pool(&read(&etc.join("subgid"))?);
    let total = free.len();
    let pods = pod_dir.parent().unwrap_or(pod_dir);
    for entry in fs::read_dir(pods).map_err(io_error(pods))? {
        let other = entry.map_err(io_error(pods))?.path();
        if other != pod_dir
            && let Some(taken) = recorded(&other)?
        {
            free.remove(&taken);
        }
    }
    if let Some(own) = recorded(pod_dir)?.filter(|own| free.contains(own)) {
        return Ok(own);
    }
    // At random, so that a range is rarely reused soon, or by nodes that share a kernel.
    let index = RandomState::new().hash_one(pod_dir) as usize % free.len().max(1);
    let range = free.into_iter().nth(index).ok_or(Error::Exhausted(total))?;
    let file = record(pod_dir);
    fs::write(&file, range.to_string()).map_err(io_error(&file))?;
    Ok(range)
}

fn recorded(pod_dir: &Path) -> Result<Option<IdRange>, Error> {
    Ok(IdRange::parse(&read(&record(pod_dir))?))
}

/// A missing file is empty.
fn read(path: &Path) -> Result<String, Error> {
    match fs::read(path) {
        Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(String::new()),
        Err(e) => Err(io_error(path)(e)),
    }
}

/// The ranges that a subuid(5) file leaves to Pods.
fn pool(text: &str) -> BTreeSet<IdRange> {
    let (mut own, others): (Vec<_>, Vec<_>) = text.lines().filter_map(entry).partition(|(user, _)| *user == POOL_OWNER);
    if own.is_empty() {
        own.push((POOL_OWNER, DEFAULT_POOL));
    }
    let length = u64::from(IdRange::LENGTH);
    let firsts = own.iter().flat_map(|(_, ids)| ids.start.div_ceil(length)..ids.end / length).map(|n| n * length);
    let unclaimed =
        firsts.filter(|first| others.iter().all(|(_, ids)| ids.end <= *first || first + length <= ids.start));
    unclaimed.filter_map(|first| IdRange::starting_at(first.try_into().ok()?)).collect()
}

fn entry(line: &str) -> Option<(&str, Range<u64>)> {
    let (user, numbers) = line.trim().split_once(':').filter(|(user, _)| !user.starts_with('#'))?;
    let (first, count) = numbers.split_once(':')?;
    let (first, count) = (u64::from(first.parse::<u32>().ok()?), u64::from(count.parse::<u32>().ok()?));
    Some((user, first..first + count))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_pool_has_whole_ranges_that_belong_to_nobody_else() {
        for (text, first, count) in [
            ("", Some(0x7000_0000), 4094),
            ("ann:100000:65536\nnonsense\n#bob:1879048192:1", Some(0x7000_0000), 4094),
            ("ann:1879048193:65536", Some(0x7002_0000), 4092),
            ("kubelet:0:131072", Some(65_536), 1),
            ("kubelet:100000:200000\nann:131072:1", Some(196_608), 1),
            ("kubelet:4294901760:4294967295", None, 0),
        ] {
            let pool = pool(text);
            assert_eq!((pool.first().map(|range| range.first()), pool.len()), (first, count), "{text}");
        }
    }

    #[test]
    fn a_range_belongs_to_one_pod_until_its_record_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["subuid", "subgid"] {
            fs::write(dir.path().join(name), "kubelet:65536:131072").unwrap();
        }
        let pod = |name: &str| dir.path().join("pods").join(name);
        let allocate = |name: &str| allocate(&pod(name), dir.path());
        let (a, b) = (allocate("a").unwrap(), allocate("b").unwrap());
        assert_ne!(a, b);
        assert_eq!(allocate("a").unwrap(), a);
        assert!(matches!(allocate("c"), Err(Error::Exhausted(2))));
        fs::remove_file(record(&pod("a"))).unwrap();
        assert_eq!(allocate("c").unwrap(), a);
        // What a power cut can leave: an empty record, or one that was removed.
        for stale in [String::new(), a.to_string()] {
            fs::write(record(&pod("b")), stale).unwrap();
            assert_eq!(allocate("b").unwrap(), b);
        }
    }
}
