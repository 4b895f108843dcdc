//! What a node's files survive. Needs root.

use std::path::Path;

use trellis_lab_core::backend::{Backend, ChaosBackend, Durability, Namespaces, Power};

use crate::namespaces::{Bare, EXE, lab, succeed};

const PATHS: [&str; 6] = ["/lab-test", "/mnt/lab-test", "/etc", "/etc/trellis", "/var/lib/kubelet", "/var/lib/trellis"];

impl Bare {
    fn command(&mut self, line: &str) {
        succeed(lab(&self.name).args(line.split(' ')));
        self.lab = Namespaces::open(&self.name, EXE.into()).unwrap();
    }

    #[track_caller]
    fn shell(&self, script: &str) -> String {
        let output = self.exec("n1", &["sh", "-ec", script]);
        assert_eq!(output.code, 0, "{script}: {}", output.stderr);
        output.stdout
    }

    #[track_caller]
    fn in_each_path(&self, script: &str) -> String {
        self.shell(&format!("for path in {}; do mkdir -p $path; cd $path; {script}; done", PATHS.join(" ")))
    }

    #[track_caller]
    fn assert_notes(&self, expected: &str) {
        let found = self.in_each_path("echo $path: $(cat lab-note 2>/dev/null).");
        assert_eq!(found, PATHS.map(|path| format!("{path}: {expected}.\n")).concat());
    }

    fn with_disk(test: &str) -> Option<Self> {
        let bare = Self::up(test, 1)?;
        if !bare.lab.has_own_disk("n1") {
            eprintln!("SKIPPED: {test}: the node has no disk of its own");
            return None;
        }
        Some(bare)
    }
}

#[test]
fn files_survive_stop_are_in_snapshots_and_go_with_a_wipe() {
    for flags in [&[][..], &["--no-disks"]] {
        let test = "files_survive_stop_are_in_snapshots_and_go_with_a_wipe";
        let Some(mut bare) = Bare::up_with(test, 1, flags) else { return };
        bare.in_each_path("echo saved >lab-note");
        bare.shell("touch /run/note /tmp/note; echo 192.0.2.1 mine >>/etc/hosts");
        bare.command("snapshot save a");
        bare.in_each_path("echo later >lab-note");
        bare.command("stop");
        bare.command("start n1");
        bare.assert_notes("later");
        bare.shell("test ! -e /run/note; test ! -e /tmp/note; grep -q mine /etc/hosts");
        bare.command("wipe n1");
        bare.command("start n1");
        bare.assert_notes("");
        bare.command("snapshot restore a");
        bare.assert_notes("saved");
    }
}

#[test]
fn a_power_cut_does_to_each_path_what_the_lab_reports() {
    let Some(mut bare) = Bare::with_disk("a_power_cut_does_to_each_path_what_the_lab_reports") else { return };
    let mut cases = PATHS.map(|path| (path, Durability::Disk, "synced\n")).to_vec();
    cases.extend(["/run", "/run/trellis", "/tmp", "/dev/shm"].map(|path| (path, Durability::Erased, "")));
    cases.push(("/var/log/trellis", Durability::Unaffected, "synced\nunsynced\n"));
    let paths = cases.iter().map(|(path, ..)| *path).collect::<Vec<_>>().join(" ");
    bare.shell(&format!(
        "for path in {paths}; do mkdir -p $path; echo synced >$path/lab-note; sync $path/lab-note $path; done
         for path in {paths}; do echo unsynced >>$path/lab-note; done"
    ));
    bare.command("kill n1");
    bare.command("start n1");
    for (path, durability, note) in cases {
        assert_eq!(bare.exec("n1", &["cat", &format!("{path}/lab-note")]).stdout, note, "{path}");
        assert_eq!(bare.lab.durability("n1", Path::new(path)), durability, "{path}");
    }
}

#[test]
fn a_node_boots_with_a_full_disk_and_can_free_it() {
    let Some(mut bare) = Bare::with_disk("a_node_boots_with_a_full_disk_and_can_free_it") else { return };
    // Some kernels release reserved blocks when they mount a full file system.
    for round in 0..3 {
        bare.shell(&format!(
            "mkdir -p /filler; cd /filler; n=0
             for size in 64G 16M 64K 4K; do while n=$((n + 1)); fallocate -l $size {round}-$n; do :; done; done
             sync -f ."
        ));
        assert!(bare.exec("n1", &["fallocate", "-l", "1M", "/var/lib/trellis/more"]).stderr.contains("No space"));
        bare.command("kill n1");
        bare.command("start n1");
    }
    bare.shell("rm -r /filler");
    bare.in_each_path("echo writable >lab-note");
}

#[test]
fn a_fault_of_several_nodes_hits_all_or_none() {
    let Some(mut bare) = Bare::up("a_fault_of_several_nodes_hits_all_or_none", 3) else { return };
    let powers = |bare: &Bare| ["n1", "n2", "n3"].map(|node| bare.lab.power(node).unwrap());
    bare.command("kill n3");
    for line in ["kill n1 n9", "wipe n1 n9", "pause n1 n3", "start n3 n9"] {
        assert!(!lab(&bare.name).args(line.split(' ')).output().unwrap().status.success(), "{line}");
        assert_eq!(powers(&bare), [Power::On, Power::On, Power::Off], "{line}");
    }
    for (line, expected) in [
        ("pause n1,n2", [Power::Paused, Power::Paused, Power::Off]),
        ("resume n1 n2", [Power::On, Power::On, Power::Off]),
        ("wipe n1 n1 n3", [Power::Off, Power::On, Power::Off]),
        ("start n1 n3", [Power::On; 3]),
    ] {
        bare.command(line);
        assert_eq!(powers(&bare), expected, "{line}");
    }
}

#[test]
fn no_node_runs_on_while_the_power_cut_of_another_is_slow() {
    let test = "no_node_runs_on_while_the_power_cut_of_another_is_slow";
    let Some(bare) = Bare::up(test, 2) else { return };
    let Ok(disk) = std::fs::File::open(bare.lab.layout().node("n1").path("data.ext4")) else {
        eprintln!("SKIPPED: {test}: the node has no disk of its own");
        return;
    };
    disk.lock().unwrap();
    let mut kill = lab(&bare.name).args(["kill", "n1", "n2"]).spawn().unwrap();
    let is_off = || bare.lab.power("n2").unwrap() == Power::Off;
    let waited = trellis_lab_core::base::wait::until_true("the power cut of n2", crate::namespaces::LIMIT, is_off);
    let first = bare.lab.power("n1");
    disk.unlock().unwrap();
    assert!(kill.wait().unwrap().success());
    waited.unwrap();
    assert_eq!(first.unwrap(), Power::Paused);
}

#[test]
fn no_command_changes_a_shared_folder() {
    let folder = tempfile::tempdir().unwrap();
    let [writable, read_only] =
        ["/mnt/shared", "/tmp/view:ro"].map(|to| format!("--mount={}:{to}", folder.path().display()));
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "one file").unwrap();
    let single = format!("--mount={}:/etc/app/settings:ro", file.path().display());
    let Some(mut bare) = Bare::up_with("no_command_changes_a_shared_folder", 1, &[&writable, &read_only, &single])
    else {
        return;
    };
    assert_eq!(bare.lab.durability("n1", Path::new("/mnt/shared/log")), Durability::Shared);
    let mut expected = String::new();
    for line in ["snapshot save a", "kill n1", "wipe n1", "add", "remove n2", "stop", "snapshot restore a", "down"] {
        bare.command("start n1");
        // Neither a link nor a mount may lead a deletion into the folder.
        bare.shell(&format!(
            "echo {line} >>/mnt/shared/log; cd /var/lib/trellis; ln -sfn {} link; mkdir -p bound; mount --bind /mnt/shared bound",
            folder.path().display()
        ));
        assert!(bare.exec("n1", &["rm", "/tmp/view/log"]).stderr.contains("Read-only"));
        assert_eq!(bare.exec("n1", &["cat", "/etc/app/settings"]).stdout, "one file");
        expected += &format!("{line}\n");
        succeed(lab(&bare.name).args(line.split(' ')));
        assert_eq!(std::fs::read_to_string(folder.path().join("log")).unwrap(), expected);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1, "{line}");
    }
}
