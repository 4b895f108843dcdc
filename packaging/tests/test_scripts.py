"""The prerequisite checks on hosts without apt, the test runners, and the package behind `cargo install trellis`."""

import os
import re
import shutil
import signal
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

    def test_a_suite_passes_only_if_a_test_does(self):
        running = "     Running lab/e2e (e2e)\n"
        skipped = "SKIPPED: e2e a: a lab needs root\n"
        result = "test result: ok. {} passed; 0 failed; 0 ignored\n".format
        for log, code in [
            (running + skipped + result(2), 0),
            ("step: 0 shellcheck\nnot run: make test-long: slow\n", 0),
            (running + skipped + result(1), 1),
            (running + skipped + result(1) + "step: 0 shellcheck\n", 1),
            (running + "test a ... ignored\n" + result(0), 1),
            (running + result(0), 1),
            ("SKIPPED: VMs: no QEMU\nstep: 77 VMs\n", 1),
            ("not run: make test-long: slow\n", 1),
        ]:
            with self.subTest(log), tempfile.NamedTemporaryFile("w") as file:
                print(log + "exit: 0", file=file, flush=True)
                summary = subprocess.run([ROOT / "scripts/test-summary", file.name], capture_output=True, text=True)
                self.assertEqual(summary.returncode, code, summary.stdout)


class VmRunner(unittest.TestCase):
    """packaging/vm/test, with scenarios that need no VM."""

    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.root / "scenarios").mkdir()
        shutil.copy(ROOT / "packaging/vm/test", self.root)
        for name, text in [
            ("settings", (ROOT / "packaging/vm/settings").read_text() + "need_root() { :; }\n"),
            ("lab", '#!/bin/sh\necho "$*" >>"$0.calls"\n'),
            ("scenarios/words", 'in_lab() { "$here/lab" "$@"; }\nuntil_true() { :; }\n'),
            ("scenarios/05-up", "true\n"),
            ("scenarios/10-works", "true\n"),
            ("scenarios/20-skips", "exit 77\n"),
        ]:
            (self.root / name).write_text(text)
        (self.root / "lab").chmod(0o755)
        self.variables = {"PATH": "/usr/bin:/bin", "TRELLIS_VM_DIR": str(self.root / "vms")}

    def run_suite(self, *words):
        return subprocess.run([self.root / "test", *words], env=self.variables, capture_output=True, text=True)

    def assert_resumes(self, started, verdicts):
        result = self.run_suite("--resume")
        self.assertEqual((result.returncode, result.stderr), (0, ""))
        self.assertEqual(re.findall(r" == (\w+)", result.stdout), started)
        self.assertEqual(re.findall(r"^(\w+ \w+) \(\d+ s\)$", result.stdout, re.M), verdicts)
        self.assertIn("there is no run to resume", self.run_suite("--resume").stderr)

    def test_passes_only_if_a_scenario_does(self):
        for words, code in [(["skips"], 1), (["works", "skips"], 0), (["works"], 0), (["--list"], 0)]:
            self.assertEqual(self.run_suite(*words).returncode, code, words)

    def test_a_failure_ends_the_run_which_resumes_there(self):
        scenario = self.root / "scenarios/15-fails"
        scenario.write_text("echo the reason\nfalse\ntrue\n")
        for words in [], ["--resume"]:
            result = self.run_suite(*words)
            self.assertEqual(result.returncode, 1)
            self.assertTrue(result.stdout.endswith("== fails\n   the reason\n"), result.stdout)
            self.assertTrue(result.stderr.endswith("/test --resume\n"), result.stderr)
        self.assertEqual(self.run_suite("fails").stderr, "test: fails failed\n")
        scenario.write_text("true\n")
        self.assertEqual(self.run_suite("fails").returncode, 0)
        verdicts = ["passed up", "passed works", "passed up", "passed up", "passed fails", "SKIPPED skips"]
        self.assert_resumes(["up", "fails", "skips"], verdicts)

    def test_a_failed_up_is_resumed_once(self):
        (self.root / "scenarios/05-up").write_text("false\n")
        self.run_suite("up", "works")
        (self.root / "scenarios/05-up").write_text("true\n")
        self.assert_resumes(["up", "works"], ["passed up", "passed works"])

    def test_an_interruption_ends_the_scenario_and_the_run_resumes_there(self):
        scenario = self.root / "scenarios/15-hangs"
        cleaned = self.root / "cleaned"
        for number in signal.SIGINT, signal.SIGKILL:
            scenario.write_text(f"trap 'touch {cleaned}' EXIT\nsh -c 'echo waiting; exec sleep 60'\n")
            with subprocess.Popen(
                # A background job, as which these tests may run, passes an ignored SIGINT on.
                ["env", "--default-signal=INT", self.root / "test", "works", "hangs", "skips"],
                env=self.variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True,
            ) as process:
                self.assertIn("   waiting\n", process.stdout)
                os.killpg(process.pid, number)
                output, _ = process.communicate(timeout=30)
            if number == signal.SIGINT:
                self.assertIn("hangs was interrupted", output)
                self.assertTrue(cleaned.exists())
            scenario.write_text("true\n")
            verdicts = ["passed works", "passed up", "passed hangs", "SKIPPED skips"]
            self.assert_resumes(["up", "hangs", "skips"], verdicts)

    def test_only_up_replaces_existing_vms(self):
        (self.root / "vms/dot/machines/n1/libvirt").mkdir(parents=True)
        (self.root / "vms/dot/machines/n1/libvirt/id").touch()
        self.run_suite("works", "skips")
        self.run_suite("up", "works")
        calls = ["true", "vagrant up --provider=libvirt", "true", "vagrant destroy --force"]
        self.assertEqual((self.root / "lab.calls").read_text().splitlines(), calls)

    def test_refuses_an_unknown_name_before_it_touches_a_vm(self):
        result = self.run_suite("works", "wroks")
        self.assertEqual((result.returncode, (self.root / "lab.calls").exists()), (1, False))
        self.assertIn("there is no scenario wroks", result.stderr)


class Releases(unittest.TestCase):
    def setUp(self):
        lines = (ROOT / "tests/releases.txt").read_text().splitlines()
        self.rows = [line.split() for line in lines if not line.startswith("#")]

    def test_the_last_row_is_the_release_to_roll_back_to(self):
        self.assertIn(f"ROLLBACK_LEVEL: u32 = {self.rows[-1][2]};", (ROOT / "proto/src/version.rs").read_text())

    def test_each_has_fixtures_and_is_in_the_upgrade_guide(self):
        guide = (ROOT / "docs/operate/upgrade.md").read_text()
        for version, commit, level in self.rows:
            self.assertTrue((ROOT / f"tests/fixtures/level-{level}").is_dir(), level)
            # The first three releases have the same version.
            name = version if int(level) > 3 else f"0.{level}"
            self.assertIn(f"| {name} | {commit} |", guide)

    def test_the_script_lists_the_commits_from_a_level_on(self):
        commits = subprocess.check_output([ROOT / "scripts/releases", "2"], text=True).split()
        self.assertEqual(commits, [commit for _, commit, level in self.rows if level != "1"])


class CargoInstall(unittest.TestCase):
    def test_manifest_is_current(self):
        generated = subprocess.check_output([ROOT / "scripts/install-manifest"], text=True)
        self.assertEqual((ROOT / "packaging/cargo/Cargo.toml").read_text(), generated, "run `make install-manifest`")

    def test_uses_the_workspaces_lock_file(self):
        self.assertTrue((ROOT / "packaging/cargo/Cargo.lock").samefile(ROOT / "Cargo.lock"))
