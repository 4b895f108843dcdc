"""What `make docs` does before and after mdBook, which these tests do not need, and the notes of `make publish`."""

import re
import runpy
import subprocess
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace

ROOT = Path(__file__).resolve().parents[2]
docs = SimpleNamespace(**runpy.run_path(str(ROOT / "scripts/docs")))


class Docs(unittest.TestCase):
    def test_the_table_of_contents_has_every_page_once(self):
        pages = [path.relative_to(ROOT) for path in [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]]
        summary = docs.summary(pages)
        listed = [Path(name) for name in re.findall(r"\]\((.*)\)", summary)]
        self.assertEqual([page for page in pages if listed.count(page) != 1], [])
        self.assertRegex(summary, r"\n  - \[0001: .*\]\(docs/decisions/0001-")

    def test_angle_brackets_stay_visible_and_code_is_unchanged(self):
        unchanged = "`<a> [b](c)` <!-- d --> <https://e.example> [f](f.md#g) [h](#h) ![i](i.svg)\n```\n<j> [k](l)\n```\n"
        linked = set()
        converted = docs.convert(Path("a/b/c.md"), f"{unchanged}<name> [m](../../m.rs) [n](../../examples/)", linked)
        self.assertEqual(converted, f"{unchanged}&lt;name> [m](../../m.rs.html) [n](../../examples.html)")
        self.assertEqual(linked, {Path("m.rs"), Path("examples")})

    def test_finds_dead_links_and_foreign_resources(self):
        good = '<h1 id="a"></h1><a href="#a"></a><a href="index.html"></a><a href="https://a.example"></a>'
        bad = '<a href="gone.html"></a><a href="index.html#b"></a><script src="//b.example/x.js"></script>'
        with tempfile.TemporaryDirectory() as site:
            Path(site, "index.html").write_text(good + bad)
            problems = [problem.removeprefix("index.html: ") for problem in docs.problems(Path(site))]
        expected = ["gone.html does not exist", "index.html#b has no such heading", "loads //b.example/x.js from another host"]
        self.assertEqual(problems, expected)


class ReleaseNotes(unittest.TestCase):
    CHANGELOG = "# Changelog\n## 0.11\n### Added\n## 0.10 (level 10)\n### Fixed\n- Ten\n\n## 0.1\n- One\n"

    def notes(self, version):
        command = [ROOT / "scripts/release-notes", version, "/dev/stdin"]
        return subprocess.run(command, input=self.CHANGELOG, capture_output=True, text=True, check=False)

    def test_a_release_gets_only_its_own_section(self):
        self.assertEqual(self.notes("0.10").stdout, "### Fixed\n- Ten\n")
        self.assertEqual(self.notes("0.1").stdout, "- One\n")

    def test_a_missing_or_empty_section_is_an_error(self):
        for version in ["0.11", "0.12"]:
            refused = self.notes(version)
            self.assertEqual((refused.returncode, refused.stdout), (1, ""))
            self.assertIn(f"has no entries for {version}", refused.stderr)
