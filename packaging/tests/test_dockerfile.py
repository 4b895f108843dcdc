"""What the Dockerfile repeats from other files, and checkouts with Git's defaults for Windows."""

import json
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DOCKERFILE = (ROOT / "Dockerfile").read_text().replace("\\\n", "")


class Dockerfile(unittest.TestCase):
    def test_base_has_the_pinned_compiler(self):
        version = re.search(r'channel = "(.*)"', (ROOT / "rust-toolchain.toml").read_text())[1]
        self.assertRegex(DOCKERFILE, rf"ARG BASE=\S*rust:{version}-")

    def test_copied_files_exist(self):
        sources = " ".join(re.findall(r"^COPY (?!--from)(.*) \S+$", DOCKERFILE, re.M)).split()
        self.assertIn("packaging/vm/make-user-box", sources)
        self.assertEqual([source for source in sources if not (ROOT / source).exists()], [])

    def test_default_target_has_the_settings_of_the_released_image(self):
        last_stage = DOCKERFILE.rpartition("\nFROM ")[2]
        instructions = dict(re.findall(r"^([A-Z]+) (.*)", last_stage, re.M))
        built = {
            "Entrypoint": json.loads(instructions["ENTRYPOINT"]),
            "Cmd": json.loads(instructions["CMD"]),
            "Env": instructions["ENV"].split(),
            "WorkingDir": instructions["WORKDIR"],
            "Volumes": {path: {} for path in json.loads(instructions["VOLUME"])},
        }
        released = json.loads((ROOT / "packaging/image/config.json").read_text())["config"]
        del released["Labels"]
        self.assertEqual(built, released)


def add_and_check_out(path, content):
    """The content of a file after a round trip through Git with core.autocrlf=true."""
    with tempfile.TemporaryDirectory() as repository:
        git = [shutil.which("git"), "-C", repository, "-c", "core.autocrlf=true", "-c", "core.safecrlf=false"]
        shutil.copy(ROOT / ".gitattributes", repository)
        file = Path(repository, path)
        file.parent.mkdir(parents=True)
        file.write_bytes(content)
        for arguments in [["init"], ["add", "."], ["checkout-index", "--prefix=out/", path]]:
            # In a Git hook, the environment would select the caller's repository.
            subprocess.run(git + arguments, env={}, check=True, capture_output=True)
        return Path(repository, "out", path).read_bytes()


@unittest.skipUnless(shutil.which("git"), "needs git")
class WindowsCheckout(unittest.TestCase):
    def test_scripts_get_unix_line_ends(self):
        for content in [b"true\n", b"true\r\n"]:
            self.assertEqual(add_and_check_out("scripts/new", content), b"true\n")

    def test_recorded_files_keep_their_bytes(self):
        content = b"GET / HTTP/1.1\r\n\r\nbody\n"
        for path in ["tests/fixtures/level-1/new", "tests/fuzz/seeds/http/new", "crate/src/testdata/new"]:
            self.assertEqual(add_and_check_out(path, content), content, path)
