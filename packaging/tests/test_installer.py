"""get-trellis.sh against a loopback HTTP server. The release's programs are scripts that record their arguments."""

import hashlib
import http.server
import io
import shutil
import subprocess
import tarfile
import tempfile
import threading
import unittest
from pathlib import Path

INSTALLER = (Path(__file__).parents[1] / "get-trellis.sh").read_text()
DAEMONS = ["trellis-control-plane", "trellis-netd", "trellis-node-agent", "trellis-shim"]
INSTALLED = ["bin/trellis", "bin/trellis-lab"] + [f"lib/trellis/{name}" for name in DAEMONS]
TOOLS = "sh cat cp cut grep gzip install mkdir mktemp mv rm sha256sum tar tr wc curl".split()
RECORD = '[ "$1" = --version ] || { IFS="|"; echo "${0##*/}|$*" >>"$CALLS"; }\n'
TARBALL = "trellis-1.2.3-x86_64-linux.tar.gz"


def tarball(marker, overrides):
    scripts = {f"bin/{Path(path).name}": RECORD for path in INSTALLED}
    scripts["scripts/need"] = RECORD
    scripts["install.sh"] = RECORD + 'mkdir -p "$2" && cp -r "${0%/*}/bin" "$2"\n'
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, body in {**scripts, **overrides}.items():
            text = f"#!/bin/sh\n# {marker}\n{body}".encode()
            entry = tarfile.TarInfo(f"release/{name}")
            entry.size, entry.mode = len(text), 0o755
            archive.addfile(entry, io.BytesIO(text))
    return buffer.getvalue()


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        name = self.path[1:]
        if name not in self.server.files:
            return self.send_error(404)
        body = self.server.files[name]
        self.send_response(200)
        self.send_header("Content-Length", len(body))
        self.end_headers()
        self.wfile.write(body[:100] if name == self.server.interrupted else body)

    def log_message(self, *_):
        pass


class Installer(unittest.TestCase):
    def setUp(self):
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)
        self.prefix, self.path, self.tmp = self.root / "my prefix", self.root / "path", self.root / "tmp"
        self.path.mkdir()
        self.tmp.mkdir()
        for tool in TOOLS:
            (self.path / tool).symlink_to(shutil.which(tool))
        self.replace_tool("uname", "echo Linux x86_64")
        self.server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
        self.server.interrupted = None
        threading.Thread(target=self.server.serve_forever, args=[0.01]).start()
        self.addCleanup(self.server.server_close)
        self.addCleanup(self.server.shutdown)
        self.publish("old")
        self.install("--programs-only")
        self.publish("new")

    def replace_tool(self, name, body):
        (self.path / name).unlink(missing_ok=True)
        (self.path / name).write_text(f"#!/bin/sh\n{body}\n")
        (self.path / name).chmod(0o755)

    def publish(self, marker, overrides=None):
        files = {
            TARBALL.replace("x86_64", machine): tarball(f"{marker} {machine}", overrides or {})
            for machine in ["x86_64", "aarch64"]
        }
        sums = "".join(f"{hashlib.sha256(body).hexdigest()}  {name}\n" for name, body in files.items())
        self.server.files = {**files, "SHA256SUMS": sums.encode()}

    def install(self, *arguments, code=0, script=INSTALLER):
        url = f"http://127.0.0.1:{self.server.server_port}/"
        env = {"PATH": self.path, "TMPDIR": self.tmp, "CALLS": self.root / "calls", "TRELLIS_RELEASE_URL": url}
        command = ["/bin/sh", "-s", "--", "--prefix", self.prefix, *arguments]
        result = subprocess.run(command, input=script, env=env, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, code, result.stderr)
        self.assertEqual(list(self.tmp.iterdir()), [])
        return result.stderr

    def calls(self):
        log = self.root / "calls"
        return log.read_text().splitlines() if log.exists() else []

    def assert_installed(self, marker):
        files = [path for path in self.prefix.rglob("*") if path.is_file()]
        found = {str(path.relative_to(self.prefix)): path.read_text().splitlines()[1] for path in files}
        self.assertEqual(found, dict.fromkeys(INSTALLED, f"# {marker}"))

    def assert_refused(self, message, *arguments, code=1, **options):
        self.assertIn(message, self.install(*arguments, code=code, **options))
        self.assert_installed("old x86_64")
        self.assertEqual(self.calls(), [])

    def test_picks_the_architecture(self):
        self.replace_tool("uname", "echo Darwin arm64")
        self.assert_refused("no release for Darwin arm64")
        for machine in ["x86_64", "aarch64"]:
            self.replace_tool("uname", f"echo Linux {machine}")
            self.install("--programs-only")
            self.assert_installed(f"new {machine}")

    def test_interrupted_download_changes_nothing(self):
        for name in [TARBALL, "SHA256SUMS"]:
            self.server.interrupted = name
            self.assert_refused("cannot download", "init")

    def test_wrong_checksum_changes_nothing(self):
        self.assert_refused("wrong checksum", "--sha256", "0" * 64)
        for body in [self.server.files[TARBALL][:-1], tarball("other", {}), b""]:
            self.server.files[TARBALL] = body
            self.assert_refused("wrong checksum", "init")

    def test_needs_exactly_one_checksum(self):
        self.server.files["SHA256SUMS"] *= 2
        self.assert_refused("several tarballs")
        self.server.files["SHA256SUMS"] = f"{'0' * 64}  ../{TARBALL}\n".encode()
        self.assert_refused("no tarball")
        del self.server.files["SHA256SUMS"]
        self.assert_refused("cannot download")

    def test_truncated_installer_runs_nothing(self):
        for end in [INSTALLER.rindex("case $action"), INSTALLER.rindex("}")]:
            self.assert_refused("unexpected", "init", code=2, script=INSTALLER[:end])

    def test_program_that_does_not_run_changes_nothing(self):
        self.publish("new", {"bin/trellis-shim": "exit 127"})
        self.assert_refused("trellis-shim does not run")

    def test_failure_to_copy_the_last_program_changes_nothing(self):
        self.replace_tool("install", 'cp "$3" "$4"; [ "${3##*/}" != trellis-shim ]')
        self.assert_refused("cannot write", "--programs-only")

    def test_refuses_a_directory_in_place_of_a_program(self):
        (self.prefix / INSTALLED[-1]).unlink()
        (self.prefix / INSTALLED[-1]).mkdir()
        self.assertIn("is a directory", self.install("--programs-only", code=1))
        self.assertIn("# old", (self.prefix / INSTALLED[0]).read_text())

    def test_joins_with_the_arguments_intact(self):
        checksum = hashlib.sha256(self.server.files[TARBALL]).hexdigest()
        self.install(f"--sha256={checksum}", "--role", "worker", "join", "--token", "a $b *")
        expected = [f"install.sh|--prefix|{self.prefix}|--role|worker", "trellis|cluster|join|--token|a $b *"]
        self.assertEqual(self.calls(), expected)

    def test_roles_reach_the_cluster_command(self):
        for arguments, expected in [
            ("--role control-plane init", "init|--role|control-plane"),
            ("--role control-plane init --role=control-plane", "init|--role=control-plane"),
            ("--role control-plane join --token t", "join|--control-plane|--no-worker|--token|t"),
            ("--role worker --role control-plane join", "join|--control-plane"),
            ("--role control-plane join --no-worker --control-plane", "join|--no-worker|--control-plane"),
        ]:
            self.install(*arguments.split())
            self.assertEqual(self.calls()[-1], f"trellis|cluster|{expected}")

    def test_returns_the_failure_of_each_step(self):
        self.publish("new", {"install.sh": "echo port in use >&2; exit 1", "scripts/need": "exit 1"})
        self.assert_refused("port in use", "init")
        self.assert_refused("cannot run a lab", "demo")
        self.publish("new", {"bin/trellis": '[ "$1" = --version ] || exit 5'})
        self.install("init", code=5)

    def test_demo_starts_a_lab(self):
        self.install("demo", "--workers=1")
        self.assertEqual(self.calls(), ["need|lab", "trellis-lab|up|--if-missing|--workers=1", "trellis-lab|demo"])

    def test_usage_errors(self):
        self.assert_refused("needs a value", "--sha256=", code=2)
        self.assert_refused("needs a value", "--url", code=2)
        self.assert_refused("TRELLIS_RELEASE_URL", "--url", "releases", code=2)
        self.assert_refused("TRELLIS_LAB", "demo", "-n", "other", code=2)
        self.assert_refused("cannot be combined", "--programs-only", "init", code=2)
        self.assert_refused("other roles", "--role", "worker", "join", "--control-plane", code=2)
        self.assert_refused("other roles", "--role", "control-plane", "init", "--role", "worker", code=2)
