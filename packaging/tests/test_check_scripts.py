"""scripts/check-scripts, in a repository without history that has planted mistakes."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "trellis")
UNTYPED = "def double(number):\n    return 2 * number\n"


class CheckScripts(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(ROOT / ".ci", self.root / ".ci", ignore=shutil.ignore_patterns("run"))
        (self.root / "scripts").mkdir()
        shutil.copy(ROOT / "scripts/check-scripts", self.root / "scripts")
        subprocess.run(["git", "init", "--quiet"], cwd=self.root, check=True)

    def plant(self, files):
        for name, content in files.items():
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(content)
            path.chmod(0o755 if content.startswith("#!") else 0o644)

    def check(self, *arguments, **variables):
        command = [self.root / "scripts/check-scripts", *arguments]
        environment = {**os.environ, "CARGO_TARGET_DIR": str(self.root / ".git/target"), **variables}
        return subprocess.run(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    def assert_finds(self, language, good, bad):
        """`bad` maps a file to its content and to the rule that it breaks."""
        self.plant(good)
        result = self.check(language)
        self.assertEqual((result.returncode, result.stdout), (0, ""))
        self.plant({name: content for name, (content, _) in bad.items()})
        result = self.check(language)
        self.assertEqual(result.returncode, 1, result.stdout)
        for name, (_, rule) in bad.items():
            self.assertIn(name, result.stdout)
            self.assertIn(rule, result.stdout)

    def test_selects_new_files_by_name_or_interpreter(self):
        selected = {
            "python": {"a b/é.py": "", "tool": "#!/usr/bin/env python3\n", "isolated": "#!/usr/bin/python3.11 -I\n"},
            "ruby": {"a.rb": "", "new/Vagrantfile": "", "task": "#!/usr/bin/ruby\n"},
            "javascript": {"a.js": "", "a.mjs": "", "serve": "#!/usr/bin/env node\n"},
        }
        self.plant({"Vagrantfile": "", "scripts/docs": "#!/usr/bin/env python3\n", "page.md": "\n#!/usr/bin/ruby\n"})
        for files in selected.values():
            self.plant(files)
        subprocess.run(["git", "add", "tool", "a.rb", "Vagrantfile"], cwd=self.root, check=True)
        for language, files in selected.items():
            listed = self.check("--list", language).stdout.splitlines()
            self.assertCountEqual(listed, [f"./{name}" for name in files])

    def test_a_missing_linter_fails_once_there_is_a_file_for_it(self):
        programs = self.root / ".git/bin"
        programs.mkdir()
        for program in ["dirname", "git", "grep", "sed", "sort", "xargs"]:
            (programs / program).symlink_to(shutil.which(program))
        bare = {"PATH": str(programs), "XDG_CACHE_HOME": str(programs)}
        self.assertEqual(self.check("python", "ruby", "javascript", **bare).returncode, 0)
        self.plant({"a.py": "", "a.rb": "", "a.js": ""})
        result = self.check(**bare)
        self.assertEqual(result.returncode, 1)
        for linter in ["shellcheck", "ruff", "mypy", "rubocop", "eslint"]:
            self.assertIn(f"{linter} is missing", result.stdout)

    def test_fails_outside_a_repository(self):
        shutil.rmtree(self.root / ".git")
        self.assertNotEqual(self.check("python", GIT_CEILING_DIRECTORIES=str(self.root.parent)).returncode, 0)

    @unittest.skipUnless((CACHE / "python-lint-1").exists(), "run scripts/need lint")
    def test_python(self):
        good = {"tests/helper.py": UNTYPED, "examples/test_a.py": UNTYPED, "scripts/docs": "#!/usr/bin/python3\n("}
        bad = {"tests/unused.py": ("import os\n", "F401"), "tool": (f"#!/usr/bin/python3\n{UNTYPED}", "no-untyped-def")}
        self.assert_finds("python", good, bad)

    @unittest.skipUnless(shutil.which("rubocop"), "RuboCop is installed with the first new Ruby file")
    def test_ruby(self):
        bad = {"b.rb": ("unused = 1\n", "UselessAssignment"), "task": ("#!/usr/bin/ruby\nputs(\n", "Lint/Syntax")}
        self.assert_finds("ruby", {"a.rb": 'puts "a"\n', "Vagrantfile": "("}, bad)

    @unittest.skipUnless((CACHE / "eslint-9").exists(), "ESLint is installed with the first new JavaScript file")
    def test_javascript(self):
        good = {"page/a.js": "export const title = document.title;\n", "a.mjs": "console.log(process.argv);\n"}
        bad = {"page/b.js": ("process.exit();\n", "no-undef"), "serve": ("#!/bin/node\nlet a;\n", "no-unused-vars")}
        self.assert_finds("javascript", good, bad)
