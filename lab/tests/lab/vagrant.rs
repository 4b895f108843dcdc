//! `trellis-lab --vagrant` against stand-ins for vagrant, virsh, VBoxManage and ssh, which keep each VM's state in files
//! and log their calls. The VM tests in `packaging/vm` run the same commands on real VMs.

use std::{
    collections::BTreeMap,
    fs,
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    process::{Command, Stdio},
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// A file `fail-VERB-VM` makes that call fail, and `ignore-VERB-VM` makes it do nothing.
const VIRSH: &str = r#"verb=$3 vm=$4 snapshot=$4.snapshot-$5
[ -e $vm.state ] || { echo "error: failed to get domain '$vm'" >&2; exit 1; }
[ "$verb" != domstate ] || exec cat $vm.state
echo "$verb $vm" >> calls
[ ! -e fail-$verb-$vm ] || exit 1
[ ! -e ignore-$verb-$vm ] || exit 0
case $verb in
start | resume) echo running > $vm.state ;;
suspend) echo paused > $vm.state ;;
destroy) echo shut off > $vm.state ;;
snapshot-create-as) cp $vm.disk $snapshot ;;
snapshot-revert) cp $snapshot $vm.disk; echo paused > $vm.state ;;
snapshot-info) test -e $snapshot ;;
snapshot-delete) rm $snapshot ;;
*) exit 2 ;;
esac"#;

/// `VM.transition` is a state that is reported once. After a power cut, the VM is locked for one more command.
/// `startvm` fails although it works, as on some hosts.
const VBOXMANAGE: &str = r#"vm=$2
[ -e $vm.state ] || { echo "Details: code VBOX_E_OBJECT_NOT_FOUND (0x80bb0001)" >&2; exit 1; }
if [ $1 = showvminfo ]; then
    echo "VMState=\"$(cat $vm.transition 2>/dev/null || cat $vm.state)\""
    [ ! -e $vm.port ] || echo "Forwarding(0)=\"ssh,tcp,127.0.0.1,$(cat $vm.port),,22\""
    exec rm -f $vm.transition
fi
[ ! -e $vm.transition ] || exit 1
if rm $vm.locked 2>/dev/null; then exit 1; fi
echo "$1 $vm" >> calls
case "$1 $3" in
startvm*) echo running > $vm.state; exit 1 ;;
*poweroff) echo poweroff > $vm.state; echo stopping > $vm.transition; touch $vm.locked ;;
discardstate*) echo poweroff > $vm.state ;;
*pause) echo paused > $vm.state ;;
*resume) echo running > $vm.state ;;
*take) cp $vm.disk $vm.snapshot-$4 ;;
*restore) cp $vm.snapshot-$4 $vm.disk; echo saved > $vm.state ;;
*showvminfo) test -e $vm.snapshot-$4 ;;
*) exit 2 ;;
esac"#;

/// Like the real one, it fails while another is running. It needs UTF-8, as for a path that is not ASCII.
const VAGRANT: &str = r#"echo "vagrant-$1 all" >> calls
mkdir vagrant-running
trap 'rmdir vagrant-running' EXIT
[ ! -e slow-vagrant ] || sleep 0.5
for vm in n1 n2 n3; do
    case $1 in
    up) echo running > $vm.state ;;
    halt) echo shut off > $vm.state ;;
    ssh-config) [ "$LC_ALL" = C.UTF-8 ]; echo "Host $vm" ;;
    esac
done"#;

/// The VMs have no cluster, so nothing connects to their addresses.
const SSH: &str = r#"shift $(($# - 2))
case $2 in
*config.json*) exit 1 ;;
*"systemctl stop"*) echo "stop-member $1" >> calls ;;
*"date -s"*) echo "set-clock $1" >> calls ;;
esac"#;

struct Vms(tempfile::TempDir);

impl Vms {
    fn new() -> Self {
        Self::of_provider("libvirt")
    }

    fn of_provider(provider: &str) -> Self {
        let vms = Self(tempfile::tempdir().unwrap());
        let root = vms.0.path();
        vms.write("Vagrantfile", "");
        for (name, body) in [("virsh", VIRSH), ("VBoxManage", VBOXMANAGE), ("vagrant", VAGRANT), ("ssh", SSH)] {
            // Copied by another process: a child of another test could inherit our descriptor, and exec would fail.
            vms.write(&format!("{name}.sh"), &format!("#!/bin/sh -e\ncd {}\n{body}\n", root.display()));
            let copied = Command::new("cp").arg(root.join(format!("{name}.sh"))).arg(root.join(name)).status();
            assert!(copied.unwrap().success());
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(0o755)).unwrap();
        }
        for node in NODES {
            fs::create_dir_all(root.join(format!(".vagrant/machines/{node}/{provider}"))).unwrap();
            vms.write(&format!(".vagrant/machines/{node}/{provider}/id"), node);
            vms.write(&format!("{node}.state"), "running\n");
            vms.write(&format!("{node}.disk"), "saved");
        }
        vms
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    fn each(&self, extension: &str) -> [String; 3] {
        NODES.map(|node| fs::read_to_string(self.0.path().join(format!("{node}.{extension}"))).unwrap().trim().into())
    }

    fn provider_snapshots(&self) -> usize {
        let names = fs::read_dir(self.0.path()).unwrap().map(|entry| entry.unwrap().file_name());
        names.filter(|name| name.to_string_lossy().contains(".snapshot-")).count()
    }

    /// The standard output, or after a failure the standard error.
    fn run(&self, line: &str) -> Result<String, String> {
        let root = self.0.path();
        self.write("calls", "");
        let mut command = Command::new(env!("CARGO_BIN_EXE_trellis-lab"));
        command.args(["--vagrant", "--vagrant-dir"]).arg(root).args(line.split(' ')).stdin(Stdio::null());
        command.env_clear().env("PATH", format!("{}:/usr/bin:/bin", root.display())).env("HOME", root);
        let topology = root.join("lab.yaml");
        if topology.exists() {
            command.env("TRELLIS_TOPOLOGY", topology);
        }
        let output = command.env("TRELLIS_CONTROL_PLANES", "1").env("TRELLIS_WORKERS", "2").output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Asserts that the last command made all calls of each verb before any of the next, and how many.
    #[track_caller]
    fn assert_phases(&self, phases: &[(&str, usize)]) {
        let log = fs::read_to_string(self.0.path().join("calls")).unwrap();
        let verbs = log.lines().filter_map(|line| line.split(' ').next());
        let made: Vec<&str> = verbs.filter(|verb| phases.iter().any(|(phase, _)| phase == verb)).collect();
        let expected: Vec<&str> = phases.iter().flat_map(|(verb, count)| [*verb].repeat(*count)).collect();
        assert_eq!(made, expected, "{log}");
    }
}

#[test]
fn vms_stop_after_their_control_plane_and_start_again() {
    let vms = Vms::new();
    vms.write("n2.state", "paused\n");
    vms.run("stop").unwrap();
    vms.assert_phases(&[("resume", 1), ("stop-member", 1), ("vagrant-halt", 1)]);
    assert!(vms.run("list").unwrap().contains("stopped   0/3"));
    vms.run("start --all").unwrap();
    assert_eq!(vms.each("state"), ["running"; 3]);
    assert!(vms.run("add").unwrap_err().contains("not available with --vagrant"));
}

#[test]
fn all_vms_of_a_kill_or_wipe_are_suspended_before_the_first_loses_power() {
    let vms = Vms::new();
    vms.run("kill n1 n3").unwrap();
    vms.assert_phases(&[("suspend", 2), ("destroy", 2)]);
    assert!(vms.run("pause n2 n3").unwrap_err().contains("n3 is off"));
    assert_eq!(vms.each("state"), ["shut off", "running", "shut off"]);
    vms.run("start n1 n3").unwrap();
    vms.run("snapshot save a").unwrap();
    assert!(vms.run("wipe n2 n3").unwrap_err().contains("would destroy the snapshots a"));
    assert_eq!(vms.each("state"), ["running"; 3]);
    vms.run("snapshot delete a").unwrap();
    vms.run("wipe n2 n3").unwrap();
    vms.assert_phases(&[("suspend", 2), ("destroy", 2), ("vagrant-destroy", 2)]);
}

#[test]
fn a_kill_that_cannot_be_done_is_an_error() {
    assert!(Vms::of_provider("qemu").run("kill n1").unwrap_err().contains("uses the provider \"qemu\""));
    let vms = Vms::new();
    vms.write("fail-destroy-n1", "");
    assert!(vms.run("kill n1").unwrap_err().contains("destroy n1 failed"));
    vms.write("ignore-destroy-n2", "");
    assert!(vms.run("kill n2").unwrap_err().contains("still on"));
    fs::remove_file(vms.0.path().join(".vagrant/machines/n3/libvirt/id")).unwrap();
    for command in ["kill n3", "kill n1 n3"] {
        assert!(vms.run(command).unwrap_err().contains("n3 has no VM"));
    }
    assert_eq!(vms.each("state"), ["running"; 3]);
    vms.run("wipe n2 n3").unwrap();
}

#[test]
fn a_kill_leaves_no_vm_paused_or_suspended() {
    let vms = Vms::new();
    vms.write("fail-destroy-n2", "");
    vms.run("kill n1 n2").unwrap_err();
    assert_eq!(vms.each("state"), ["shut off", "running", "running"]);
    let vms = Vms::of_provider("virtualbox");
    vms.write("n1.state", "saved");
    vms.run("kill n1").unwrap();
    assert_eq!(vms.each("state"), ["poweroff", "running", "running"]);
}

#[test]
fn a_later_command_does_not_revert_vms_that_ran_after_a_failed_restore() {
    for (failure, is_refused) in [("fail-destroy-n3", false), ("fail-snapshot-revert-n3", true)] {
        let vms = Vms::new();
        vms.run("snapshot save a").unwrap();
        vms.write(failure, "");
        vms.run("snapshot restore a").unwrap_err();
        fs::remove_file(vms.0.path().join(failure)).unwrap();
        for node in NODES {
            vms.write(&format!("{node}.state"), "running");
            vms.write(&format!("{node}.disk"), "later");
        }
        assert_eq!(vms.run("snapshot save rescue").is_err(), is_refused, "{failure}");
        assert_eq!(vms.each("disk"), ["later"; 3], "{failure}");
    }
}

#[test]
fn virtualbox_is_retried_and_its_transitional_states_are_waited_out() {
    let vms = Vms::of_provider("virtualbox");
    vms.run("snapshot save a").unwrap();
    vms.write("n2.disk", "later");
    vms.run("snapshot restore a").unwrap();
    vms.assert_phases(&[("startvm", 3)]);
    assert_eq!(vms.each("disk"), ["saved"; 3]);
    vms.write("n1.transition", "starting");
    vms.run("kill n1").unwrap();
    assert_eq!(vms.each("state"), ["poweroff", "running", "running"]);
}

#[test]
fn vagrant_starts_a_vm_whose_ssh_port_is_taken() {
    let vms = Vms::of_provider("virtualbox");
    vms.write("n2.state", "poweroff");
    // Port 0 can always be bound.
    vms.write("n2.port", "0");
    vms.run("start n2").unwrap();
    vms.assert_phases(&[("startvm", 1), ("vagrant-up", 0)]);
    let other_vm = TcpListener::bind("127.0.0.1:0").unwrap();
    vms.write("n2.state", "poweroff");
    vms.write("n2.port", &other_vm.local_addr().unwrap().port().to_string());
    vms.run("start n2").unwrap();
    vms.assert_phases(&[("startvm", 0), ("vagrant-up", 1), ("vagrant-ssh-config", 1)]);
}

#[test]
fn a_vm_that_was_deleted_without_vagrant_counts_as_not_created() {
    for provider in ["libvirt", "virtualbox"] {
        let vms = Vms::of_provider(provider);
        fs::remove_file(vms.0.path().join("n2.state")).unwrap();
        assert!(vms.run("kill n2").unwrap_err().contains("n2 has no VM"), "{provider}");
        assert!(vms.run("exec n2 -- true").unwrap_err().contains("n2 is off"), "{provider}");
        vms.run("start n2").unwrap();
        vms.assert_phases(&[("vagrant-up", 1)]);
    }
}

/// `packaging/tests/vagrant/topologies.rb` checks the Vagrantfile against the same list.
#[test]
fn the_topologies_of_the_vagrantfile_are_accepted() {
    let list = include_str!("../../../packaging/tests/vagrant/topologies.json");
    let topologies: BTreeMap<String, Vec<String>> = serde_json::from_str(list).unwrap();
    let vms = Vms::new();
    fs::remove_dir_all(vms.0.path().join(".vagrant/machines")).unwrap();
    for (verdict, texts) in topologies {
        for text in texts {
            vms.write("lab.yaml", &text);
            // The stand-ins have no context to fetch.
            let error = vms.run("up").unwrap_err();
            let calls = fs::read_to_string(vms.0.path().join("calls")).unwrap();
            assert_eq!(calls.contains("vagrant-up"), verdict == "accepted", "{text}: {error}");
        }
    }
}

#[test]
fn concurrent_commands_take_turns_asking_vagrant() {
    let vms = &Vms::new();
    vms.write("slow-vagrant", "");
    std::thread::scope(|scope| {
        for node in NODES {
            scope.spawn(move || vms.run(&format!("exec {node} -- true")).unwrap());
        }
    });
}

#[test]
fn vms_are_saved_and_restored_as_of_one_instant() {
    let vms = Vms::new();
    vms.run("snapshot save a").unwrap();
    vms.assert_phases(&[("suspend", 3), ("snapshot-create-as", 3), ("resume", 3), ("set-clock", 3)]);
    vms.write("n2.disk", "later");
    vms.run("snapshot restore a").unwrap();
    vms.assert_phases(&[("destroy", 3), ("snapshot-revert", 3), ("resume", 3), ("set-clock", 3)]);
    assert_eq!((vms.each("disk"), vms.each("state")), (["saved"; 3].map(Into::into), ["running"; 3].map(Into::into)));
    vms.run("snapshot save a --replace").unwrap();
    assert_eq!(vms.provider_snapshots(), 3);
    vms.run("snapshot delete a").unwrap();
    assert_eq!((vms.provider_snapshots(), vms.run("snapshot list -o json").unwrap()), (0, "[]\n".to_owned()));
}

#[test]
fn a_failed_save_or_restore_leaves_no_mix_of_states() {
    let vms = Vms::new();
    let remove = |name: &str| fs::remove_file(vms.0.path().join(name)).unwrap();
    vms.run("snapshot save a").unwrap();
    vms.write("n3.disk", "later");
    vms.write("fail-snapshot-create-as-n2", "");
    vms.run("snapshot save a --replace").unwrap_err();
    assert_eq!((vms.provider_snapshots(), vms.each("state")), (3, ["running"; 3].map(Into::into)));

    // As after `vagrant destroy n1`.
    vms.write("fail-snapshot-info-n1", "");
    assert!(vms.run("snapshot restore a").unwrap_err().contains("the VMs were not changed"));
    vms.assert_phases(&[("destroy", 0)]);
    remove("fail-snapshot-info-n1");

    vms.write("fail-snapshot-revert-n3", "");
    vms.run("snapshot restore a").unwrap_err();
    assert!(vms.run("start n3").unwrap_err().contains("has not finished"));
    remove("fail-snapshot-revert-n3");
    vms.run("start --all").unwrap();
    assert_eq!(vms.each("disk"), ["saved"; 3]);
}

#[test]
fn shared_folders_are_recorded_for_the_vagrantfile_until_down() {
    let (vms, shared) = (Vms::new(), tempfile::tempdir().unwrap());
    let mount = format!("{}:/src:ro", shared.path().canonicalize().unwrap().display());
    let up = format!("up --mount {mount}");
    assert!(vms.run(&up).unwrap_err().contains("were created without --mount"));
    let [machines, hidden, record] =
        ["machines", "hidden", "trellis-mounts"].map(|name| vms.0.path().join(".vagrant").join(name));
    fs::rename(&machines, &hidden).unwrap();
    assert!(vms.run(&format!("up --mount {}:/src", hidden.display())).unwrap_err().contains("the lab deletes"));
    // The stand-ins have no context to fetch.
    vms.run(&up).unwrap_err();
    vms.assert_phases(&[("vagrant-up", 1)]);
    assert_eq!(fs::read_to_string(&record).unwrap(), format!("{mount}\n"));
    fs::rename(&hidden, &machines).unwrap();
    assert!(vms.run("snapshot save a").unwrap_err().contains("have shared folders"));
    vms.run("stop").unwrap();
    vms.run("snapshot save a").unwrap();
    drop(shared);
    vms.run("down").unwrap();
    assert!(!record.exists());
}

#[test]
fn dual_stack_is_recorded_for_new_vms_and_refused_for_existing_ones() {
    let vms = Vms::new();
    let state = vms.0.path().join(".vagrant");
    let marker = state.join("trellis-dual-stack");
    assert!(vms.run("up --dual-stack").unwrap_err().contains("were created without --dual-stack"));
    assert!(!marker.exists());

    fs::remove_dir_all(state.join("machines")).unwrap();
    // The stand-ins have no context to fetch.
    vms.run("up --dual-stack").unwrap_err();
    vms.assert_phases(&[("vagrant-up", 1)]);
    assert!(marker.exists());
    vms.run("down").unwrap();
    assert!(!marker.exists());
}
