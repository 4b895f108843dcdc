"""Cuts a node's power and checks that a web server comes back. Run with `pytest examples/pytest`.

Needs sudo, and `trellis` and `trellis-lab` on the PATH.
"""

import os
import shlex
import subprocess
import time
from urllib.request import urlopen

import pytest


def run(command):
    return subprocess.check_output(shlex.split(command), text=True).strip()


def get(url, within):
    """Returns the page, retrying for up to `within` seconds."""
    deadline = time.monotonic() + within
    while True:
        try:
            with urlopen(url, timeout=2) as response:
                return response.read().decode()
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


@pytest.fixture
def lab(monkeypatch, tmp_path):
    """A new three-node cluster, with its own name and home directory so that your other clusters are not touched."""
    monkeypatch.setenv("TRELLIS_LAB", f"pytest{os.getpid()}")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("TRELLIS_CONFIG", str(tmp_path / "config.json"))
    monkeypatch.delenv("TRELLIS_CONTEXT", raising=False)
    try:
        run("trellis-lab up --control-planes 3 --workers 0")
        yield
        subprocess.run(["trellis", "why"], check=False)  # pytest shows this if the test failed.
    finally:
        run("trellis-lab down --if-exists")


def test_web_server_survives_a_power_cut(lab):
    run("trellis create deployment web --image=nginx")
    run("trellis expose deployment web --port=80")
    run("trellis rollout status deployment/web --timeout=180s")
    url = run("trellis-lab expose service/web")
    assert "Welcome to nginx!" in get(url, within=30)

    node = run("trellis get pods -l app=web -o jsonpath={.items[0].spec.nodeName}")
    run(f"trellis-lab kill {node}")

    # The only replica was on that node, so this answer comes from its replacement.
    assert "Welcome to nginx!" in get(url, within=60)
