"""Starts the Trellis control plane that the comparisons talk to."""
import os
import pathlib
import subprocess
import sys

from server import Server, run, wait_for

# Trellis refuses to advertise a loopback address. This one exists only in the private network namespace.
ADDRESS = "192.0.2.10"


def start_trellis(programs: str, directory: str) -> Server:
    """Starts a control plane without nodes. It ends with the PID namespace."""
    subprocess.run(["ip", "address", "add", f"{ADDRESS}/32", "dev", "lo"], check=True)
    os.environ["TRELLIS_CONFIG"] = f"{directory}/contexts"
    trellis = f"{programs}/trellis"
    config = ["--config-dir", f"{directory}/etc"]
    machine = ["--node-name", "parity", "--advertise-address", ADDRESS, "--role", "control-plane", "--no-start"]
    init = run([trellis, "cluster", "init", *config, *machine])
    if init.returncode:
        sys.exit(init.stderr)
    directories = ["--data-dir", f"{directory}/data", "--run-dir", f"{directory}/run"]
    with open(f"{directory}/log", "w") as log:
        process = subprocess.Popen([f"{programs}/trellis-control-plane", *config, *directories], stdout=log, stderr=log)
    probe = [trellis, "get", "namespace", "default"]
    wait_for("Trellis", lambda: process.poll() is not None or run(probe).returncode == 0)
    if process.poll() is not None:
        sys.exit(pathlib.Path(directory, "log").read_text())
    kubeconfig = pathlib.Path(directory, "kubeconfig")
    kubeconfig.write_text(run([trellis, "config", "kubeconfig"]).stdout)
    return Server(str(kubeconfig), [trellis, "apply"])
