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
INSTALL = '#!/bin/sh\ncd "$(dirname "$0")" && cat bin/trellis && ls\n'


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
        (self.release / "install.sh").chmod(0o755)
        shutil.copy(ROOT / "Vagrantfile", self.release)

    def load(self, **variables):
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.folder), **variables}
        command = ["ruby", STAND_IN, self.release / "Vagrantfile"]
        return subprocess.run(command, env=environment, capture_output=True, text=True)

    def configuration(self, **variables):
        result = self.load(**variables)
        self.assertEqual(result.returncode, 0, result.stderr)
        return json.loads(result.stdout)

    def provision(self):
        """Runs the upload and the install script with a folder in place of the VM's /tmp."""
        configuration = self.configuration()
        upload = configuration["upload"]
        shutil.copy(upload["source"], self.folder / Path(upload["destination"]).name)
        script = configuration["install"].replace("/tmp/", f"{self.folder}/")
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

    def test_libvirt_uses_the_system_connection(self):
        self.assertEqual(self.configuration()["qemu_use_session"], [False])


if __name__ == "__main__":
    unittest.main()
