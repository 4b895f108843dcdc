"""The Vagrantfile in an unpacked release, run by Ruby with a stand-in for Vagrant."""

import json
import os
import platform
import re
import shutil
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
STAND_IN = Path(__file__).with_name("vagrant_stand_in.rb")
# Reports what it would install, in place of the real script.
INSTALL = '#!/bin/sh\ncd "$(dirname "$0")" && test -x bin/trellis && cat bin/trellis && ls\n'


@unittest.skipUnless(shutil.which("ruby"), "ruby is not installed")
class UnpackedRelease(unittest.TestCase):
    def setUp(self):
        self.folder = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.folder)
        self.release = self.folder / "my release"
        files = {
            "ARCH": f"{platform.machine()} Linux, statically linked\n",
            "bin/trellis": "first\n",
            "systemd/trellis.target": "",
            "install.sh": INSTALL,
            "uninstall.sh": "",
        }
        for name, text in files.items():
            (self.release / name).parent.mkdir(parents=True, exist_ok=True)
            (self.release / name).write_text(text)
        shutil.copy(ROOT / "Vagrantfile", self.release)
        shutil.copytree(ROOT / "packaging/vagrant", self.release / "packaging/vagrant")

    def load(self, **variables):
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder), **variables}
        command = ["ruby", STAND_IN, self.release / "Vagrantfile"]
        return subprocess.run(command, env=environment, capture_output=True, text=True)

    def configuration(self, **variables):
        result = self.load(**variables)
        self.assertEqual(result.returncode, 0, result.stderr)
        return json.loads(result.stdout)

    def provision(self, **variables):
        """Runs the upload and the install script with a folder in place of the VM's /tmp."""
        configuration = self.configuration(**variables)
        upload = configuration["upload"]
        shutil.copy(upload["source"], self.folder / Path(upload["destination"]).name)
        script = re.sub("(/var)?/tmp", str(self.folder), configuration["install"])
        return subprocess.run(["sh", "-c", script], check=True, capture_output=True, text=True).stdout.split()

    def test_the_vms_get_every_file_that_install_sh_reads(self):
        needed = set(re.findall(r"\$here/([\w.]+)", (ROOT / "packaging/install.sh").read_text()))
        self.assertIn("bin", needed)
        self.assertLessEqual(needed, set(self.provision()))

    def test_it_is_packed_again_only_after_a_change(self):
        # File times are as coarse as a timer tick.
        time.sleep(0.02)
        tarball = Path(self.configuration()["upload"]["source"])
        inode = tarball.stat().st_ino
        self.assertEqual(self.provision()[0], "first")
        self.assertEqual(tarball.stat().st_ino, inode)
        (self.release / "bin/trellis").write_text("second\n")
        self.assertEqual(self.provision()[0], "second")

    def test_it_writes_nothing_to_target(self):
        """`sudo make-user-box target/box` leaves that folder to root."""
        self.configuration()
        self.assertFalse((self.release / "target").exists())

    def test_a_named_tarball_wins(self):
        named = shutil.make_archive(self.folder / "named", "gztar", self.folder, self.release.name)
        self.assertEqual(self.configuration(TRELLIS_DIST=named)["upload"]["source"], named)

    def test_a_release_that_cannot_run_is_refused_before_the_boot(self):
        (self.release / "ARCH").write_text("riscv64 Linux, statically linked\n")
        self.assertIn("is for riscv64, but the VMs are", self.load().stderr)

    def test_a_topology_is_read_in_the_encodings_of_manifests(self):
        for name, text in {"a.yaml": "control_planes: 1\r\nworkers: 1", "a.TOML": "control_planes = 1\r\nworkers = 1"}.items():
            for encoding in "utf-8", "utf-16-le", "utf-16-be":
                with self.subTest(name=name, encoding=encoding):
                    (self.folder / name).write_bytes(f"\ufeff{text} # \u00e9".encode(encoding))
                    self.assertEqual(self.configuration(TRELLIS_TOPOLOGY=self.folder / name)["nodes"], ["n1", "n2"])

    def test_an_unusable_topology_is_refused(self):
        file = self.folder / "lab.yaml"
        self.assertIn("lab.yaml: No such file", self.load(TRELLIS_TOPOLOGY=file).stderr)
        for content, cause in (b"", "is empty"), (b"--- # a lab\n", "is empty"), (b"# \xe9", "UTF-8"), (b"#" * (2 << 20), "1 MiB"):
            file.write_bytes(content)
            self.assertIn(cause, self.load(TRELLIS_TOPOLOGY=file).stderr)

    def test_it_accepts_the_same_topologies_as_trellis_lab(self):
        command = ["ruby", ROOT / "packaging/tests/vagrant/topologies.rb"]
        result = subprocess.run(command, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, check=False)
        self.assertEqual((result.returncode, result.stdout), (0, ""), result.stderr)

    def test_only_dual_stack_vms_get_ipv6_addresses_and_ranges(self):
        plain = self.configuration()
        self.assertEqual((plain["ipv6"], plain["range_flags"]), ([], []))
        file = self.folder / "lab.yaml"
        file.write_text("dual_stack: true")
        by_file = self.configuration(TRELLIS_TOPOLOGY=file)
        self.assertIn("ip address add fd00:1ab::c0a8:380c/120 ", by_file["ipv6"][1])
        self.assertIn("--pod-cidr 10.244.0.0/16,fd00:1ab:1::/96", by_file["range_flags"])
        subprocess.run(["sh", "-n"], input=by_file["ipv6"][0], text=True, check=True)
        (self.release / ".vagrant").mkdir(exist_ok=True)
        (self.release / ".vagrant/trellis-dual-stack").touch()
        self.assertEqual(self.configuration(), by_file)

    def test_a_label_keeps_its_spelling(self):
        file = self.folder / "lab.yaml"
        file.write_text("nodes: [{name: a, roles: [control-plane], labels: {version: 1.10, ssd: yes}}]")
        self.assertEqual(self.configuration(TRELLIS_TOPOLOGY=file)["labels"], {"version": "1.10", "ssd": "yes"})

    def test_a_range_that_covers_the_providers_network_is_refused(self):
        file = self.folder / "lab.yaml"
        file.write_text("pod_cidr: 10.0.0.0/18")
        self.configuration(TRELLIS_TOPOLOGY=file)
        self.assertIn("10.0.2.0/24", self.load(TRELLIS_TOPOLOGY=file, PROVIDER="virtualbox").stderr)
        self.assertIn("192.168.121.0/24", self.load(TRELLIS_SUBNET="192.168.120.0/22").stderr)

    def test_a_tarball_without_execute_bits_is_installed(self):
        named = shutil.make_archive(self.folder / "named", "gztar", self.folder, self.release.name)
        self.assertEqual(self.provision(TRELLIS_DIST=named)[0], "first")

    def test_windows_line_ends_do_not_reach_the_vms(self):
        expected = self.configuration()
        for file in [self.release / "Vagrantfile", *self.release.glob("packaging/vagrant/*")]:
            file.write_text(file.read_text(), newline="\r\n")
        self.assertEqual(self.configuration(), expected)

    def test_a_missing_box_is_refused_with_the_build_command(self):
        self.assertIn("make-user-box target/box", self.load(NO_BOX="1").stderr)
        (self.release / "ARCH").unlink()
        self.assertIn("`make box` or `docker build --target vagrant -o target .`", self.load(NO_BOX="1").stderr)

    def test_the_box_comes_from_target_unless_another_is_named(self):
        self.assertEqual(self.configuration(NO_BOX="1", TRELLIS_BOX="other")["box_urls"], [])
        self.assertEqual(self.configuration(NO_BOX="1", TRELLIS_BOX_URL="/other.box")["box_urls"], ["/other.box"])
        box = self.release / "target/box" / ("libvirt.box" if platform.machine() == "x86_64" else "libvirt-arm64.box")
        box.parent.mkdir(parents=True)
        box.touch()
        self.assertIn("missing or empty", self.load(NO_BOX="1").stderr)
        box.write_text("box")
        self.assertEqual(self.configuration(NO_BOX="1")["box_urls"], [str(box)])

    def test_a_box_path_that_vagrant_cannot_parse_is_refused(self):
        self.release = self.release.rename(self.folder / "release [1]")
        self.assertIn("path with brackets", self.load(NO_BOX="1").stderr)

    def test_each_virtualbox_vm_has_its_own_ssh_port_on_loopback(self):
        ports = []
        for subnet in "192.168.56.0/24", "192.168.57.0/24":
            ports += self.configuration(PROVIDER="virtualbox", TRELLIS_BOX="any", TRELLIS_SUBNET=subnet)["ssh_ports"]
        self.assertEqual(len({port["host"] for port in ports}), 12)
        self.assertEqual({port["host_ip"] for port in ports}, {"127.0.0.1"})

    def test_a_shared_folder_may_have_a_drive_letter(self):
        """On Linux these are relative paths."""
        file = self.folder / "lab.yaml"
        for host, mode in ("C:/code", ""), ("d:\\code", ":ro"), ("e", ""), ("f", ":ro"):
            (self.folder / host).mkdir(parents=True)
            file.write_text(json.dumps({"mounts": [f"{host}:/src{mode}"]}))
            self.assertEqual(self.configuration(TRELLIS_TOPOLOGY=file)["folders"], [[str(self.folder / host), "/src"]])

    def test_libvirt_uses_the_system_connection(self):
        self.assertEqual(self.configuration()["qemu_use_session"], [False])


def node(name, ready="True", boot="this-boot"):
    conditions = [{"type": "Ready", "status": ready, "message": "no pod CIDR"}]
    return {"metadata": {"name": name}, "status": {"nodeInfo": {"bootID": boot}, "conditions": conditions}}


@unittest.skipUnless(shutil.which("ruby"), "ruby is not installed")
class Up(unittest.TestCase):
    def up(self, started, answers, topology="control_planes: 3", patience="1", **nodes):
        case = json.dumps({"started": started, "answers": answers, **nodes})
        self.home = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.home)
        file = self.home / "lab.yaml"
        file.write_text(topology)
        environment = {"PATH": os.environ["PATH"], "HOME": self.home, "TRELLIS_TOPOLOGY": file, "TRELLIS_PATIENCE": patience}
        command = ["ruby", STAND_IN.with_name("vagrant_up.rb"), shutil.copy(ROOT / "Vagrantfile", self.home), case]
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
        return result.returncode, (result.stdout + result.stderr).splitlines()

    def test_it_reports_each_change_until_all_nodes_are_ready(self):
        answers = [None, None, [node("n1", boot="earlier")], [node("n1"), node("n2", "False")], [node("n1"), node("n2")]]
        expected = [
            "Checking the nodes",
            "Waiting for n1 (the control plane does not answer), n2 (the control plane does not answer)",
            "Waiting for n1 (no status since its boot), n2 (not registered)",
            "Waiting for n2 (no pod CIDR)",
            "Ready: n1, n2",
        ]
        self.assertEqual(self.up(["n2", "n1"], answers), (0, expected))

    def test_it_fails_with_the_nodes_that_never_become_ready(self):
        code, lines = self.up(["n1", "n2"], [[node("n1")]], patience="2")
        self.assertEqual(code, 1)
        self.assertIn("Not Ready after 240 s: n2 (not registered).", lines[-1])
        self.assertEqual(lines.count("Waiting for n2 (not registered)"), 12)

    def test_it_gives_up_on_a_control_plane_that_runs_but_does_not_answer(self):
        code, lines = self.up(["n1"], [None], silent=["n1"])
        self.assertEqual(code, 1)
        self.assertIn("The control plane has not answered for 120 s.", lines[-1])

    def test_it_does_not_wait_for_a_quorum_of_halted_members(self):
        expected = "No node can be Ready without a quorum: run `vagrant up n1 n2 n3`"
        self.assertEqual(self.up(["n1"], [None], silent=["n1"], halted=["n2", "n3"]), (0, ["Checking the nodes", expected]))

    def test_it_waits_only_for_the_workers_that_it_started(self):
        topology = "nodes: [{name: a, roles: [control-plane]}, {name: b}, {name: c}]"
        self.assertEqual(self.up(["a", "b"], [[node("b")]], topology, halted=["c"]), (0, ["Checking the nodes", "Ready: b"]))
        self.assertEqual(self.up([], [None]), (0, []))

    def test_it_fails_while_a_member_does_not_vote(self):
        for state, reason in ("learner", "n2 has no vote yet"), ("lagging", "n2 is copying the log"):
            code, lines = self.up(["n1", "n2"], [[node("n1"), node("n2")]], **{state: ["n2"]})
            self.assertEqual(code, 1)
            self.assertIn(f"Not every member votes after 120 s: {reason}.", lines[-1])

    def enrol(self, name, **nodes):
        """Returns the commands that ran on the VMs."""
        self.assertEqual(self.up([name], [[node(name)]], **nodes), (0, ["Checking the nodes", f"Ready: {name}"]))
        return (self.home / "commands").read_text()

    def test_a_vm_that_is_not_set_up_is_not_enrolled(self):
        for lack, advice in ("bare", "`vagrant provision n1`"), ("unplugged", "`vagrant destroy --force n1`"):
            self.assertIn(advice, self.up(["n1"], [None], new=["n1"], **{lack: ["n1"]})[1][0])
            self.assertNotIn("cluster init", (self.home / "commands").read_text())

    def test_a_new_first_node_never_creates_a_second_cluster(self):
        for unmarked in [], ["n2"]:
            self.assertIn("cluster join", self.enrol("n1", new=["n1"], running=["n2"], unmarked=unmarked))
        self.assertIn("run `vagrant up n1 n2`", self.up(["n1"], [None], new=["n1"], halted=["n2"])[1][0])

    def test_an_interrupted_enrolment_is_finished(self):
        self.assertNotIn("cluster init", self.enrol("n1", unmarked=["n1"]))
        file = self.home / ".config/trellis/config.json"
        self.assertEqual(len(json.loads(file.read_text())["contexts"]["vagrant"]["endpoints"]), 3)
        self.assertEqual(file.stat().st_mode & 0o777, 0o600)


def has_vagrant_library() -> bool:
    """Debian's package has it. HashiCorp's hides its Ruby."""
    command = ["ruby", "-e", 'Gem::Specification.find_by_name("vagrant")']
    return shutil.which("ruby") is not None and subprocess.run(command, capture_output=True, check=False).returncode == 0


@unittest.skipUnless(has_vagrant_library(), "Debian's package vagrant is not installed")
class RealVagrant(unittest.TestCase):
    def test_up_finishes_or_says_what_to_run(self):
        """`make test-vagrant` runs more seeds."""
        command = ["ruby", ROOT / "packaging/tests/vagrant/sequences.rb", "named", "1-3"]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)


if __name__ == "__main__":
    unittest.main()
