"""Runs on a node, and prints as JSON what a chaos test has there. It shares no code with the helper."""
import contextlib
import glob
import json
import os
import pathlib
import re
import subprocess


def in_network(pid, *command):
    return subprocess.run(["nsenter", "--net", "--target", pid, *command], capture_output=True, text=True).stdout


changes, helpers, networks = [f"record {path}" for path in glob.glob("/run/trellis-chaos/*")], {}, set()
for directory, _, files in os.walk("/sys/fs/cgroup"):
    with contextlib.suppress(OSError):
        states = [pathlib.Path(directory, name).read_text().strip() for name in {"cgroup.freeze", "freezer.state"} & set(files)]
        if set(states) - {"0", "THAWED"}:
            changes.append(f"frozen {directory}")
    if re.search(r"/chaos-(cpu|memory|io)$", directory):
        changes.append(f"cgroup {directory}")

for process in pathlib.Path("/proc").glob("[0-9]*"):
    with contextlib.suppress(OSError):
        if "TracerPid:\t0\n" not in (process / "status").read_text():
            changes.append(f"traced {process.name}")
        if b"TRELLIS_CHAOS_POD_UID=" in (process / "environ").read_bytes():
            words = (process / "cmdline").read_text().split("\0")
            helpers[process.name] = next((role for role in ["janitor", "session", "chaos-client"] if role in words), "container")
        if (network := os.readlink(process / "ns/net")) not in networks:
            networks.add(network)
            listing = in_network(process.name, "nft", "list", "tables") + in_network(process.name, "ip", "-brief", "link")
            changes += [f"{network} {line}" for line in listing.splitlines() if re.search(r"chaos|\blab[0-9a-f]+-", line)]

print(json.dumps({"changes": changes, "helpers": helpers, "files": glob.glob("/run/trellis-chaos")}))
