//! File lookups in a container of two layers and one volume.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Container;
use rustix::fs::{CWD, FileType, Mode};
use trellis_image::Image;
use trellis_proto::evidence::{FileKind, PathFacts, Program, ProgramFormat};
use trellis_shim_protocol::{defaults, volumes};

use super::{Layout, inspect};

/// Owns no file.
const STRANGER: u32 = 54_321;

struct Fixture(tempfile::TempDir);

impl Fixture {
    fn new() -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        fixture.file("base/usr/bin/tool", "#!/bin/bash\r\n", 0o755);
        fixture.file("top/etc/app.conf", "x", 0o644);
        fixture.file("volume/settings", "x", 0o600);
        fixture.file("outside/secret", "#!/password\n", 0o755);
        symlink("usr/bin", fixture.at("top/bin")).unwrap();
        fixture
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn file(&self, path: &str, text: &str, mode: u32) {
        let file = self.at(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, text).unwrap();
        for part in file.ancestors().take_while(|part| *part != self.0.path()) {
            fs::set_permissions(part, fs::Permissions::from_mode(if part == file { mode } else { 0o755 })).unwrap();
        }
    }

    fn layout(&self, program: &str, mount_path: &str, uid: u32) -> Layout {
        let mut spec = defaults::base_spec(vec![program.to_owned()]);
        spec.process_mut().as_mut().unwrap().user_mut().set_uid(uid).set_gid(uid);
        let bind = defaults::bind(self.at("volume").to_str().unwrap(), mount_path, true);
        spec.mounts_mut().as_mut().unwrap().push(bind);
        volumes::annotate(&mut spec, &[(mount_path.into(), volumes::Volume::new("files", true))].into());
        let image = Image {
            id: String::new(),
            manifest_digest: String::new(),
            earlier_manifests: vec![],
            served: Default::default(),
            names: vec![],
            size_bytes: 0,
            layers: vec![self.at("base"), self.at("top")],
            layer_bytes: vec![],
            imported: false,
            lent: vec![],
            config: Arc::default(),
        };
        Layout::new(&Container::default(), Arc::new(image), &spec, &[], &self.at("upper")).unwrap()
    }

    fn program(&self, name: &str, mount_path: &str) -> Program {
        inspect(&self.layout(name, mount_path, 0), &[]).unwrap().program.unwrap()
    }
}

fn path(layout: &Layout, path: &str) -> PathFacts {
    inspect(layout, &[path.to_owned()]).unwrap().paths.remove(0)
}

#[test]
fn a_program_is_found_through_a_link_in_another_layer() {
    let fixture = Fixture::new();
    let tool = fixture.program("/bin/tool", "/data");
    assert_eq!((tool.format(), tool.carriage_return), (ProgramFormat::Script, true));
    assert_eq!(tool.file.unwrap().resolved, "/usr/bin/tool");
    assert_eq!(tool.interpreter.unwrap().file.unwrap().kind(), FileKind::Missing);
    assert_eq!(fixture.program("tol", "/data").file.unwrap().entries, ["tool"]);
    assert_eq!(fixture.program("/opt/tool", "/data").found_elsewhere, ["/bin/tool", "/usr/bin/tool"]);
}

#[test]
fn a_mount_on_a_link_hides_the_files_at_its_target() {
    let file = Fixture::new().program("tool", "/bin").file.unwrap();
    assert!(file.hidden);
    assert_eq!((&*file.path, &*file.volume, &*file.mount_path), ("/usr/bin/tool", "files", "/bin"));
}

#[test]
fn no_path_or_link_leaves_the_container() {
    let fixture = Fixture::new();
    for root in ["top", "volume"] {
        symlink(fixture.at("outside"), fixture.at(root).join("absolute")).unwrap();
        symlink("../outside", fixture.at(root).join("relative")).unwrap();
    }
    symlink("loop", fixture.at("top/loop")).unwrap();
    let layout = fixture.layout("tool", "/data", 0);
    for way in ["/absolute", "/relative", "/data/absolute", "/data/relative", "../outside", "/data/../outside"] {
        let facts = path(&layout, &format!("{way}/secret"));
        assert_eq!((facts.kind(), &*facts.resolved), (FileKind::Missing, "/"), "{way}");
    }
    for unknown in ["/loop", "/proc/self/root", "/a\0b"] {
        assert_eq!(path(&layout, unknown).kind(), FileKind::Unspecified, "{unknown:?}");
    }
    fs::rename(fixture.at("volume"), fixture.at("moved")).unwrap();
    symlink("outside", fixture.at("volume")).unwrap();
    assert_eq!(path(&layout, "/data/secret").kind(), FileKind::Unspecified);
}

#[test]
fn a_lookup_shows_only_what_the_containers_user_could_see() {
    let fixture = Fixture::new();
    fixture.file("volume/unreadable", "#!/password\n", 0o711);
    fixture.file("volume/private/key", "x", 0o644);
    fs::set_permissions(fixture.at("volume/private"), fs::Permissions::from_mode(0o700)).unwrap();
    let layout = fixture.layout("/data/unreadable", "/data", STRANGER);
    assert_eq!(inspect(&layout, &[]).unwrap().program.unwrap().interpreter, None);
    let key = path(&layout, "/data/private/key");
    assert_eq!((key.kind(), &*key.resolved, key.entries.len()), (FileKind::Unspecified, "/data/private", 0));
    let settings = path(&layout, "/data/settings");
    assert!(!settings.may_read && settings.read_only);
    assert!(!path(&layout, "/etc/new").may_write);
    assert!(path(&fixture.layout("tool", "/data", 0), "/etc/new").may_write);
    assert!(fixture.layout("tool", "/data", 0).user.has("DAC_OVERRIDE"));
}

#[test]
fn upper_layers_win_and_a_pipe_is_not_opened() {
    let fixture = Fixture::new();
    fixture.file("upper/etc", "now a file", 0o644);
    rustix::fs::mknodat(CWD, fixture.at("top/pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    assert_eq!(path(&fixture.layout("tool", "/data", 0), "/etc/app.conf").kind(), FileKind::Missing);
    assert_eq!(fixture.program("/pipe", "/data").file.unwrap().kind(), FileKind::Special);
}

#[test]
fn a_released_volume_is_remembered_and_no_longer_read() {
    let fixture = Fixture::new();
    let mounted = fixture.layout("tool", "/etc", 0);
    let released = mounted.without_volumes(inspect(&mounted, &[]).unwrap());
    fixture.file("volume/later", "x", 0o644);
    assert_eq!(path(&released, "/etc").entries, ["settings"]);
    assert!(path(&released, "/etc/app.conf").hidden);
    assert_eq!(path(&released, "/etc/settings").kind(), FileKind::Unspecified);
}
