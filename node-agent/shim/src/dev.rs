//! A volume on `/dev`: most often the node's own `/dev`, for a device plugin or the like.
//!
//! libcontainer sets `/dev` up whatever is mounted there: it makes links and devices and removes
//! `ptmx`, and would do so on the node. So it gets the usual tmpfs for that, and mounts the volume in a
//! folder of it; when all is set up, the container's first process moves the volume over the tmpfs.

use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::{Mount, Spec};
use trellis_sandbox::{SandboxError, mounts};
use trellis_shim_protocol::defaults;

const DEV: &str = "/dev";
/// Where the volume waits.
const ASIDE: &str = "/dev/.volume";

/// Lets the volume, and the binds inside it, be mounted aside; `false` where there is none on `/dev`.
///
/// # Errors
/// For a bind whose place the volume lacks: making it would write to the node's `/dev`.
pub(crate) fn set_aside(spec: &mut Spec) -> Result<bool, String> {
    let Some(mounts) = spec.mounts_mut() else { return Ok(false) };
    let is_bind = |m: &Mount| m.typ().as_deref() == Some("bind");
    let Some(volume) = mounts.iter().find(|m| is_bind(m) && m.destination() == Path::new(DEV)) else {
        return Ok(false);
    };
    let volume = volume.source().clone().unwrap_or_default();
    for mount in mounts.iter_mut().filter(|m| is_bind(m)) {
        let Ok(inside) = mount.destination().strip_prefix(DEV) else { continue };
        if inside.as_os_str().is_empty() || volume.join(inside).exists() {
            let aside: PathBuf = Path::new(ASIDE).components().chain(inside.components()).collect();
            mount.set_destination(aside);
        } else if inside != Path::new("shm") {
            let place = mount.destination().display();
            return Err(format!("cannot mount at {place}: it does not exist in the volume on /dev; create it there"));
        }
    }
    let usual = defaults::mounts().into_iter().filter(|m| m.destination() == Path::new(DEV));
    mounts.splice(0..0, usual);
    Ok(true)
}

/// Moves the volume to its place. Needs CAP_SYS_ADMIN.
///
/// # Errors
/// What the kernel says.
pub(crate) fn put_in_place() -> Result<(), SandboxError> {
    mounts::relocate(Path::new(ASIDE), Path::new(DEV))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_binds_that_have_a_place_go_along() {
        let volume = tempfile::tempdir().unwrap();
        std::fs::create_dir(volume.path().join("dri")).unwrap();
        let bind = |source: &Path, place: &str| defaults::bind(source.to_str().unwrap(), place, false);
        let spec = |places: &[&str]| {
            let mut spec = defaults::base_spec(vec!["x".to_owned()]);
            let all = spec.mounts_mut().as_mut().unwrap();
            all.retain(|m| !places.iter().any(|p| m.destination() == Path::new(p)));
            all.extend(places.iter().map(|p| bind(if *p == DEV { volume.path() } else { Path::new("/x") }, p)));
            spec
        };
        let places = |spec: &Spec| {
            let all = spec.mounts().iter().flatten().filter(|m| m.destination().starts_with(DEV));
            all.map(|m| format!("{} {}", m.typ().as_deref().unwrap(), m.destination().display())).collect::<Vec<_>>()
        };
        let mut usual = spec(&["/dev/dri", "/device"]);
        let before = usual.clone();
        assert_eq!(set_aside(&mut usual), Ok(false));
        assert_eq!(usual, before);
        let mut whole = spec(&[DEV, "/dev/dri", "/dev/shm"]);
        assert_eq!(set_aside(&mut whole), Ok(true));
        let wanted =
            ["tmpfs /dev", "devpts /dev/pts", "mqueue /dev/mqueue", "bind /dev/.volume", "bind /dev/.volume/dri"];
        assert_eq!(places(&whole)[..5], wanted);
        assert_eq!(places(&whole)[5..], ["bind /dev/shm"], "hidden where the volume has no place for it");
        let error = set_aside(&mut spec(&[DEV, "/dev/new"])).unwrap_err();
        assert!(error.contains("/dev/new") && !volume.path().join("new").exists(), "{error}");
    }
}
