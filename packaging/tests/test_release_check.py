"""scripts/release-check, with stand-ins for the suites, the programs and sudo."""

import os
import re
import signal
import subprocess
import tempfile
import time
import tomllib
import unittest
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEADLINE_SECONDS = 60
TABLE = """
[builds]
dev = 'echo build >>calls; ls -d built/*'

[suites.lint]
run = 'echo lint >>calls; . ./lint'
minutes = 10
success = '^clean$'

[suites.long]
build = "dev"
cases = 'sed "s/$/: test/" scenarios'
run = '"$BIN/e2e" "$@"'
minutes = 30

[suites.optional]
requires = "OPTIONAL_SUITE"
run = 'echo clean'
minutes = 1
success = '^clean$'
"""
# A file that is named after a scenario changes what it does.
SCENARIOS = """
mkdir -p "$TRELLIS_LAB_DIR/lab"
for name; do
    echo "$name" >>calls
    word=ok
    [ ! -e "$name" ] || . "./$name"
    echo "test $name ... $word <2.000s>"
done
"""
HANG = "echo $$ >pid.part; mv pid.part pid; exec sleep 600"


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] != "Z"
    except OSError:
        return False


class ReleaseCheck(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.write("tests/release-check.toml", TABLE)
        self.write("lint", "echo clean")
        self.write("scenarios", "first\nsecond\nthird\n")
        self.write("commit", "aaaaaaaa")
        self.write_program("path/git", "cat commit")
        self.write_program("path/sudo", 'shift; exec "$@"')
        self.write_program("built/e2e-0a", SCENARIOS)
        self.write_program("built/trellis", "echo trellis 0.8.0+cccccccc")
        self.write_program("built/trellis-lab", 'echo "$* $TRELLIS_LAB_DIR" >>removals')
        self.variables = {"PATH": f"{self.root}/path:{os.environ['PATH']}", "TRELLIS_LAB_DIR": f"{self.root}/labs"}

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def write_program(self, name: str, script: str) -> None:
        self.write(name, f"#!/bin/sh\n{script}\n")
        (self.root / name).chmod(0o755)

    def start(self, *words: str) -> subprocess.Popen[str]:
        self.write("calls", "")
        command = [str(ROOT / "scripts/release-check"), *words]
        process = subprocess.Popen(
            command, cwd=self.root, env=self.variables, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        self.enterContext(process)
        self.addCleanup(process.kill)
        return process

    def check(self, code: int, calls: str, *words: str) -> str:
        """Runs the check, which must exit with `code` after these builds, suites and scenarios."""
        process = self.start(*words)
        output = process.communicate(timeout=DEADLINE_SECONDS)[0]
        self.assertEqual((process.returncode, (self.root / "calls").read_text().split()), (code, calls.split()), output)
        return output

    def results(self) -> list[str]:
        return (self.root / "target/release-check/results.tsv").read_text().splitlines()

    def wait_until(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)

    def start_and_hang(self) -> tuple[subprocess.Popen[str], int]:
        self.write("second", HANG)
        runner = self.start()
        self.wait_until(lambda: (self.root / "pid").exists() and len(self.results()) == 2)
        (self.root / "second").unlink()
        return runner, int((self.root / "pid").read_text())

    def test_a_second_run_repeats_only_the_failure_and_names_the_earlier_commit(self) -> None:
        self.write("second", "word=FAILED")
        output = self.check(1, "build lint first second third")
        self.assertIn("left: lint, long (3); about 40 min\n", output)
        self.assertTrue(output.endswith("3 of 4 cases have passed\nleft: long (1); about 10 min\n"), output)
        self.assertIn("second\tfailed\taaaaaaaa\t2", self.results())

        self.write("second", "")
        self.write("commit", "bbbbbbbb")
        output = self.check(0, "build second")
        self.assertIn("long: 2 at aaaaaaaa, an earlier commit\npassed   long: 1 at bbbbbbbb\n", output)
        self.assertIn("not run  optional: OPTIONAL_SUITE is not set", output)

    def test_sigkill_ends_the_suite_and_the_next_run_removes_only_its_labs(self) -> None:
        self.write("labs/users/lab.json", "")
        runner, suite = self.start_and_hang()
        self.assertIn("another run is in progress", self.check(2, ""))
        runner.kill()
        runner.wait()
        self.wait_until(lambda: not is_running(suite))
        [left_behind] = (self.root / "labs").glob("_*")

        self.check(0, "build second third")
        self.assertEqual((self.root / "removals").read_text().splitlines()[0], f"down --all {left_behind}")
        self.assertEqual(os.listdir(self.root / "labs"), ["users"])

    def test_a_suite_that_dies_passes_only_what_it_reported(self) -> None:
        runner, suite = self.start_and_hang()
        os.kill(suite, signal.SIGKILL)
        self.assertEqual(runner.wait(DEADLINE_SECONDS), 1)
        self.assertEqual([line.split()[1] for line in self.results()], ["passed", "passed", "missing", "missing"])
        self.assertEqual(os.listdir(self.root / "labs"), [])

    def test_a_skip_is_not_a_pass(self) -> None:
        self.write("lint", "echo 'SKIPPED: no linter'; echo clean")
        self.write("first", "echo 'SKIPPED: e2e first: a lab needs root'")
        self.check(1, "build lint first second third")
        self.assertEqual([line.split()[1] for line in self.results()], ["skipped", "skipped", "passed", "passed"])

    def test_a_skip_belongs_to_the_case_that_it_names_or_else_to_all(self) -> None:
        self.write("second", "echo 'SKIPPED: e2e third: no disk'; echo 'SKIPPED: e2e first: no disk'")
        self.assertIn("1 of 3", self.check(1, "build first second third", "long"))
        self.write("second", "")
        self.write("third", "echo 'SKIPPED: no root'")
        self.assertIn("1 of 3", self.check(1, "build first third", "long"))

    def test_a_failure_after_a_pass_counts(self) -> None:
        self.write("second", "echo 'test first ... FAILED'")
        self.assertIn("failed   first;", self.check(1, "build first second third", "long"))
        self.write("first", "trap 'exit 1' EXIT")
        self.assertIn("failed   first;", self.check(1, "build first", "long"))

    def test_a_failed_optional_suite_counts_without_its_variable(self) -> None:
        self.write("target/release-check/results.tsv", "optional\tfailed\taaaaaaaa\t1\n")
        self.assertIn("failed   optional;", self.check(1, "build lint first second third"))

    def test_sigterm_removes_the_labs_and_the_next_run_finishes_a_repeat(self) -> None:
        self.check(0, "build first second third", "long")
        self.write("second", HANG)
        runner = self.start("--again", "long")
        self.wait_until(lambda: (self.root / "pid").exists() and self.results()[-1].startswith("first\tpassed"))
        runner.terminate()
        self.assertEqual(runner.wait(DEADLINE_SECONDS), 2)
        self.assertEqual(os.listdir(self.root / "labs"), [])
        self.write("second", "")
        self.check(0, "build second third", "long")

    def test_a_damaged_row_costs_no_other_result(self) -> None:
        self.check(0, "lint", "lint")
        with (self.root / "target/release-check/results.tsv").open("ab") as file:
            file.write(b"first\tpas\xff\0")
        self.check(0, "build first second third")
        self.check(0, "build")

    def test_mistakes_in_the_table_are_refused(self) -> None:
        mistakes = [("suites.lint", "suite.lint"), ("success", "sucess"), ("^clean$", "("), ('"dev"', '"nope"')]
        mistakes += [("= 10", '= "10"'), ("[builds]", "[builds"), ("cases =", "#"), (TABLE, "[builds]\n[suites]")]
        for right, wrong in mistakes:
            with self.subTest(wrong):
                self.write("tests/release-check.toml", TABLE.replace(right, wrong))
                self.assertIn("release-check: tests/release-check.toml", self.check(2, ""))

    def test_no_listed_case_is_dropped(self) -> None:
        self.write("scenarios", "first\nlint\n")
        self.assertIn("several cases are named lint", self.check(2, "build"))
        self.write("scenarios", "first\ntwo words\n")
        self.assertIn("missing  two words;", self.check(1, "build first two words", "long"))

    def test_a_suite_needs_both_its_exit_code_and_its_line(self) -> None:
        for script in ["true", "echo clean; false"]:
            self.write("lint", script)
            self.check(1, "lint", "lint")

    def test_a_suite_without_cases_is_refused(self) -> None:
        self.write("scenarios", "")
        self.assertIn("the suite long has no cases", self.check(2, "build"))

    def test_names_select_suites_and_cases(self) -> None:
        self.assertIn("no suite or case is named secon", self.check(2, "build", "lint", "secon"))
        self.check(0, "build lint second", "lint,second")
        self.check(0, "", "lint")
        self.check(0, "lint", "--again", "lint")
        self.check(1, "", "optional")

    def test_a_rebuild_does_not_change_a_run(self) -> None:
        self.write("lint", "rm -r built; echo clean")
        self.check(0, "build lint first second third")

    def test_given_programs_are_recorded_with_their_own_commit(self) -> None:
        (self.root / "built/deps").mkdir()
        (self.root / "built/e2e-0a").rename(self.root / "built/deps/e2e-0a")
        self.write_program("built/deps/e2e-old", "exit 1")
        os.utime(self.root / "built/deps/e2e-old", (0, 0))
        self.check(0, "first", "--programs", "built", "first")
        self.assertEqual(self.results(), ["first\tpassed\tcccccccc\t2"])


class Table(unittest.TestCase):
    def test_each_row_is_complete_and_its_commands_parse(self) -> None:
        table = tomllib.loads((ROOT / "tests/release-check.toml").read_text())
        for name, row in table["suites"].items():
            with self.subTest(name):
                self.assertNotEqual("cases" in row, "success" in row)
                re.compile(row.get("success", ""))
                build = table["builds"][row["build"]] if "build" in row else ""
                subprocess.run(["bash", "-n", "-c", "\n".join([build, row.get("cases", ""), row["run"]])], check=True)
