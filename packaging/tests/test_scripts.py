"""The prerequisite checks on hosts without apt, the test summary, and the package behind `cargo install trellis`."""

import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def need_build(*programs):
    """Runs `need build` on a host that has cargo and these programs."""
    with tempfile.TemporaryDirectory() as path:
        for tool in ["sed", "cut", "sort", "head"]:
            Path(path, tool).symlink_to(shutil.which(tool))
        for program in ["cargo", *programs]:
            Path(path, program).write_text("#!/bin/sh\necho cargo 99.0\n")
            Path(path, program).chmod(0o755)
        # Where sbin links to bin, the script's own additions to PATH would find this host's programs.
        script = (ROOT / "scripts/need").read_text().replace("\nPATH=$PATH:", "\n: ")
        command = ["/bin/sh", "-c", script, "need", "build"]
        return subprocess.run(command, cwd=ROOT, env={"PATH": path}, capture_output=True, text=True)


class WithoutApt(unittest.TestCase):
    def test_names_the_missing_packages(self):
        for programs, advice in [
            (["dnf"], "sudo dnf install gcc glibc-devel pkgconf-pkg-config libseccomp-devel\n"),
            (["pacman", "cc"], "sudo pacman -S --needed pkgconf libseccomp\n"),
            (["zypper", "pkg-config"], "sudo zypper install gcc glibc-devel\n"),
            (["cc"], "pkg-config libseccomp-dev (Debian's names)"),
        ]:
            result = need_build(*programs)
            self.assertEqual(result.returncode, 1)
            self.assertIn(advice, result.stderr)

    def test_continues_if_they_are_installed(self):
        result = need_build("dnf", "cc", "pkg-config")
        self.assertEqual((result.returncode, result.stderr), (0, ""))


class Summary(unittest.TestCase):
    def test_lists_the_twenty_slowest_tests_and_names_a_timed_failure(self):
        lines = [f"test t{seconds} ... ok <{seconds}.250s>" for seconds in range(30)]
        lines += ["test broken ... FAILED <100.000s>", "test result: FAILED. 30 passed; 1 failed; 0 ignored", "exit: 1"]
        with tempfile.NamedTemporaryFile("w") as log:
            print(*lines, sep="\n", file=log, flush=True)
            result = subprocess.run([ROOT / "scripts/test-summary", log.name], capture_output=True, text=True)
        slowest = [line.split()[2] for line in result.stdout.splitlines() if " s  " in line]
        self.assertEqual(slowest, ["broken"] + [f"t{seconds}" for seconds in range(29, 10, -1)])
        self.assertTrue(result.stdout.endswith("FAILED:  broken\n30 passed, 1 failed, 0 skipped\n"), result.stdout)
        self.assertEqual(result.returncode, 1)


class CargoInstall(unittest.TestCase):
    def test_manifest_is_current(self):
        generated = subprocess.check_output([ROOT / "scripts/install-manifest"], text=True)
        self.assertEqual((ROOT / "packaging/cargo/Cargo.toml").read_text(), generated, "run `make install-manifest`")

    def test_uses_the_workspaces_lock_file(self):
        self.assertTrue((ROOT / "packaging/cargo/Cargo.lock").samefile(ROOT / "Cargo.lock"))
