"""install.sh and uninstall.sh in a private mount namespace. The programs and systemd are scripts."""

import json
import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

PACKAGING = Path(__file__).resolve().parents[1]
PROGRAMS = ["trellis", "trellis-lab", "trellis-control-plane", "trellis-netd", "trellis-node-agent", "trellis-shim"]
INSTALLED = "/usr/local/lib/trellis/install.sh"
PREVIOUS_RELEASE = "2b83f341"

# Every command gets a new namespace, whose writable directories are the test's.
ENTER = """set -e
for directory in etc run opt usr/local var/lib; do mount --bind "$ROOT/$directory" "/$directory"; done
mount -t proc proc /proc
exec "$@"
"""
PROGRAM = """echo "{version} ${{0##*/}} $*" >>"$ROOT/calls"
case $* in
"version --client") echo "Client Version: {version}" ;;
"node check-rollback"*) exit "${{VERDICT:-0}}" ;;
esac
"""
# A service's file has its state. A daemon of the release $BROKEN exits: at once, or with $LATE after it was ready.
SYSTEMCTL = """for unit; do :; done
state=$(cat "/run/$unit" 2>/dev/null || echo inactive)
case $1:$state in
start:*) [ "$unit" != trellis-rollback.service ] || exec $(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$unit") ;;
is-active:flapping) echo active ;;
is-active:crashing | is-active:joining) echo activating ;;
is-active:*) echo "$state" ;;
show:flapping) echo $$ ;;
show:active | show:joining) echo 99999 ;;
show:*) echo 0 ;;
stop:*) echo inactive >"/run/$unit" ;;
restart:*)
    echo "restart $unit" >>"$ROOT/calls"
    if [ "$unit" != trellis-control-plane ] || ! grep -qF "Version: ${BROKEN:-none}" "/usr/local/lib/trellis/$unit"; then
        [ "$state" = joining ] || echo active >"/run/$unit"
    elif [ -n "$LATE" ]; then
        echo flapping >"/run/$unit"
    else
        echo crashing >"/run/$unit"
        [ "$2" = --no-block ]
    fi
    ;;
esac
"""


def write_script(path, body):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}")
    path.chmod(0o755)


@unittest.skipUnless(os.geteuid() == 0, "needs root")
class InstallScript(unittest.TestCase):
    def setUp(self):
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)
        for directory in ["etc/trellis", "run/systemd/system", "opt", "usr/local", "var/lib/trellis/control-plane"]:
            (self.root / directory).mkdir(parents=True)
        # Debian's awk is a link into this directory.
        if Path("/etc/alternatives").exists():
            shutil.copytree("/etc/alternatives", self.root / "etc/alternatives", symlinks=True)
        for tool in ["systemd-sysusers", "systemd-tmpfiles", "modprobe", "getent", "sleep", "sync"]:
            write_script(self.root / "tools" / tool, "")
        write_script(self.root / "tools/systemctl", SYSTEMCTL)

    def release(self, version):
        """Returns the release's install.sh."""
        directory = self.root / version
        for program in PROGRAMS:
            write_script(directory / "bin" / program, PROGRAM.format(version=version))
        shutil.copytree(PACKAGING / "systemd", directory / "systemd", dirs_exist_ok=True)
        for script in ["install.sh", "uninstall.sh"]:
            shutil.copy(PACKAGING / script, directory)
        return directory / "install.sh"

    def run_script(self, *command, code=0, **variables):
        (self.root / "calls").write_text("")
        env = {"ROOT": self.root, "PATH": f"{self.root}/tools:/usr/bin:/bin", **variables}
        command = ["unshare", "--mount", "--net", "--pid", "--fork", "sh", "-c", ENTER, "sh", *command]
        result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def assert_refused(self, message, *command, code=1, **variables):
        self.assertIn(message, self.run_script(*command, code=code, **variables))

    def calls(self, word):
        return [line for line in (self.root / "calls").read_text().splitlines() if word in line]

    def assert_installed(self, version, prefix="usr/local"):
        for program in ["bin/trellis", "lib/trellis/trellis-netd"]:
            self.assertIn(f"Version: {version}", (self.root / prefix / program).read_text())

    def test_programs_get_their_selinux_label_before_they_replace_the_old_ones(self):
        for tool in ["selinuxenabled", "chcon", "semanage", "matchpathcon", "restorecon"]:
            write_script(self.root / "tools" / tool, f'echo {tool} "$@" >>"$ROOT/calls"')
        self.run_script(self.release("0.7.0"))
        self.assertIn("/usr/local/lib/trellis/trellis-node-agent.new", self.calls("chcon -t bin_t")[0])
        self.assertEqual(len(self.calls("semanage fcontext -a -t bin_t")), 1)
        self.assertIn("/etc/sysusers.d/trellis.conf", self.calls("restorecon")[0])

    def become_node(self, level=None):
        """A member at that feature level, or a worker."""
        roles, services = ["worker"], ["trellis-netd", "trellis-node-agent"]
        if level:
            roles, services = ["control-plane", *roles], ["trellis-control-plane", *services]
            self.set_level(level)
        (self.root / "etc/trellis/node.json").write_text(json.dumps({"roles": roles}, indent=2))
        for service in services:
            (self.root / "run" / service).write_text("active")

    def set_level(self, level):
        (self.root / "var/lib/trellis/control-plane/member.json").write_text(f'{{"version":{level},"id":1}}')

    def upgrade(self, old, new, level=None):
        self.run_script(old)
        self.become_node(level)
        self.run_script(self.release(new))

    def stop_services(self):
        for service in (self.root / "run").glob("trellis-*"):
            service.write_text("inactive")

    def test_an_older_node_is_upgraded_only_while_it_is_stopped(self):
        for old, level in [("0.1.0", 3), ("0.8.0", 8), ("0.8.0", None), ("0.9.0", 8)]:
            with self.subTest(old=old, level=level):
                self.setUp()
                self.run_script(self.release(old))
                self.become_node(level)
                for flags in [[], ["--force"], ["--check"]]:
                    self.assert_refused("Upgrade to 0.9.0 and finalize", self.release("0.10.0"), *flags)
                self.assert_installed(old)
                self.assertFalse(self.take_hold_request())
                self.stop_services()
                self.run_script(self.release("0.10.0"))
                self.assert_installed("0.10.0")
                # The member may still be waiting for the others.
                self.become_node(level)
                self.run_script(self.release("0.10.0"))

    def test_the_package_upgrades_an_older_node_only_while_it_is_stopped(self):
        for old, level in [("0.8.0", 8), ("0.8.0", None), ("0.9.0", 8)]:
            with self.subTest(old=old, level=level):
                self.setUp()
                preinst = "sh", shutil.copy(PACKAGING / "debian/trellis-node.preinst", self.root)
                self.become_node(level)
                self.assert_refused("Upgrade to 0.9.0 and finalize", *preinst, "upgrade", old, "0.10.0")
                self.assertFalse(self.take_hold_request())
                self.stop_services()
                self.run_script(*preinst, "upgrade", old, "0.10.0")

    def test_rolls_back_to_the_previous_release(self):
        for old, new, level, check in [
            ("0.9.2", "0.10.0", 9, ["0.10.0 trellis node check-rollback"]),
            ("0.10.0", "0.10.1", 10, []),
        ]:
            with self.subTest(old=old, new=new):
                self.setUp()
                self.upgrade(self.release(old), new, level)
                self.set_level(level + 1)
                self.assert_refused(f"only supports {level}", INSTALLED, "--rollback", "--force")
                self.assert_refused("cannot downgrade", self.release(old), "--force")
                self.set_level(level)
                self.run_script(INSTALLED, "--rollback")
                self.assert_installed(old)
                self.assertEqual((self.calls("check-rollback"), len(self.calls("restart"))), (check, 3))

    def test_does_not_roll_back_further(self):
        self.run_script(self.release("0.8.0"))
        self.become_node()
        self.stop_services()
        self.run_script(self.release("0.10.0"))
        self.assert_refused("only return to the one before it", INSTALLED, "--rollback", "--force")
        self.assert_installed("0.10.0")

    def test_a_worker_needs_the_clusters_consent(self):
        self.upgrade(self.release("0.4.0"), "0.5.0")
        self.assert_refused("nothing was changed", INSTALLED, "--rollback", "--force", VERDICT="4")
        self.assert_refused("use --force", INSTALLED, "--rollback", VERDICT="5")
        self.assert_installed("0.5.0")
        self.run_script(INSTALLED, "--rollback", "--force", VERDICT="5")
        self.assert_installed("0.4.0")

    def test_works_with_the_released_script(self):
        script = subprocess.run(["git", "show", f"{PREVIOUS_RELEASE}:./install.sh"], cwd=PACKAGING, capture_output=True)
        if script.returncode != 0:
            self.skipTest(f"commit {PREVIOUS_RELEASE} is not in this clone")
        released = self.release("0.9.0")
        released.write_bytes(script.stdout)
        self.upgrade(released, "0.10.0", level=9)
        for roll_back in [(INSTALLED, "--rollback"), (released,)]:
            self.run_script(*roll_back)
            self.assert_installed("0.9.0")
            self.run_script(self.release("0.10.0"))
        self.run_script(INSTALLED, "--rollback")
        self.assert_installed("0.9.0")

    def test_fails_as_long_as_a_replaced_daemon_does_not_run(self):
        for late in ["", "1"]:
            with self.subTest(late=late):
                self.setUp()
                self.run_script(self.release("0.4.0"))
                self.become_node(level=4)
                for _ in range(2):
                    broken = self.release("0.5.0")
                    self.assert_refused("trellis-control-plane does not run", broken, BROKEN="0.5.0", LATE=late)
                    self.assertEqual(self.calls("restart trellis-node-agent"), [])
                self.run_script(broken)
                self.assertEqual(self.calls("restart"), ["restart trellis-control-plane", "restart trellis-node-agent"])
                self.run_script(broken)
                self.assertEqual(self.calls("restart"), [])

    def test_a_release_that_did_not_start_is_no_rollback_target(self):
        self.run_script(self.release("0.4.0"))
        self.become_node(level=4)
        self.run_script(self.release("0.5.0"), code=1, BROKEN="0.5.0")
        self.run_script(self.release("0.5.1"))
        for _ in range(2):
            self.assert_refused("does not run", INSTALLED, "--rollback", BROKEN="0.4.0")
        self.run_script(INSTALLED, "--rollback")
        self.assert_installed("0.4.0")

    def fire_timer(self, **variables):
        self.assertTrue(self.has_timer())
        self.run_script("systemctl", "start", "trellis-rollback.service", **variables)

    def has_timer(self):
        return any((self.root / "etc/systemd/system").glob("trellis-rollback.*"))

    def install_unconfirmed(self):
        self.run_script(self.release("0.4.0"))
        self.become_node(level=4)
        self.run_script(self.release("0.5.0"), "--confirm-within", "600")
        self.assert_installed("0.5.0")

    def test_an_unconfirmed_update_is_rolled_back_without_the_cluster(self):
        self.install_unconfirmed()
        self.assertIn("OnActiveSec=600", (self.root / "etc/systemd/system/trellis-rollback.timer").read_text())
        # Neither a repetition nor a further update changes the target.
        for version in ["0.5.0", "0.5.1"]:
            self.run_script(self.release(version), "--confirm-within=600")
        self.fire_timer(VERDICT="5")
        self.assert_installed("0.4.0")
        self.assertFalse(self.has_timer())

    def test_the_timer_does_not_roll_back_past_the_feature_level(self):
        self.install_unconfirmed()
        self.set_level(5)
        self.fire_timer(code=1)
        self.assert_installed("0.5.0")

    def test_a_confirmed_update_stays(self):
        self.install_unconfirmed()
        self.run_script(INSTALLED, "--confirm")
        # The timer may have fired just before.
        self.run_script(INSTALLED, "--rollback-unconfirmed")
        self.run_script(self.release("0.5.0"), "--confirm-within", "600")
        self.assertFalse(self.has_timer())
        self.assert_installed("0.5.0")

    def test_an_administrators_own_run_cancels_the_timer(self):
        self.install_unconfirmed()
        self.run_script(self.release("0.5.0"))
        self.assertFalse(self.has_timer())
        for command in [(INSTALLED, "--rollback"), (self.release("0.5.1").with_name("uninstall.sh"),)]:
            self.run_script(self.release("0.5.1"), "--confirm-within", "600")
            self.assertTrue(self.has_timer())
            self.run_script(*command)
            self.assertFalse(self.has_timer())

    def test_a_failed_unattended_update_is_rolled_back_at_once(self):
        for late in ["", "1"]:
            with self.subTest(late=late):
                self.setUp()
                self.run_script(self.release("0.4.0"))
                install = self.release("0.5.0"), "--confirm-within", "600"
                self.assert_refused("not a node", *install)
                self.become_node(level=4)
                self.assert_refused("rolled back to release 0.4.0", *install, BROKEN="0.5.0", LATE=late)
                self.assert_installed("0.4.0")
                self.assertEqual((self.root / "run/trellis-control-plane").read_text(), "active\n")
                self.assertFalse(self.has_timer())

    def test_half_a_rollback_cannot_be_confirmed(self):
        self.install_unconfirmed()
        self.fire_timer(code=1, BROKEN="0.4.0")
        self.assert_refused("did not finish", INSTALLED, "--confirm")
        self.fire_timer()
        self.assert_installed("0.4.0")

    def test_a_joining_member_may_wait_but_not_crash(self):
        self.run_script(self.release("0.4.0"))
        self.become_node(level=4)
        (self.root / "run/trellis-control-plane").write_text("joining")
        self.run_script(self.release("0.5.0"))
        for _ in range(2):
            self.assert_refused("does not run", self.release("0.5.1"), BROKEN="0.5.1")

    def test_finds_an_installation_under_another_prefix(self):
        self.run_script(self.release("0.4.0"), "--prefix", "/opt/trellis")
        self.become_node()
        install = self.release("0.5.0")
        uninstall = install.with_name("uninstall.sh")
        for script in [install, uninstall]:
            self.assert_refused("installed in /opt/trellis", script, "--prefix", "/usr/local")
        self.run_script(install)
        self.assert_installed("0.5.0", "opt/trellis")
        self.run_script(install, "--rollback", "--prefix=/opt/trellis/")
        self.assert_installed("0.4.0", "opt/trellis")
        self.run_script(uninstall)
        self.assertFalse((self.root / "opt/trellis/bin/trellis").exists())
        self.assertFalse((self.root / "run/trellis-install.lock").exists())
        self.assertEqual(list((self.root / "usr/local").iterdir()), [])

    def test_the_download_script_finds_the_installation(self):
        self.run_script(self.release("0.4.0"), "--prefix", "/opt/trellis")
        tarball = f"trellis-0.5.0-{os.uname().machine}-linux.tar.gz"
        pack = f"tar -czf {tarball} {self.release('0.5.0').parent.name} && sha256sum {tarball} >SHA256SUMS"
        subprocess.run(pack, shell=True, cwd=self.root, check=True)
        script = shutil.copy(PACKAGING / "get-trellis.sh", self.root)
        self.run_script("sh", script, "--url", f"file://{self.root}", TMPDIR=self.root)
        self.assert_installed("0.5.0", "opt/trellis")

    def test_roles_select_the_checks_and_the_next_steps(self):
        install = self.release("0.5.0")
        output = self.run_script(install, "--role=control-plane")
        self.assertEqual(self.calls("node check"), ["0.5.0 trellis node check --skip-dns --role control-plane"])
        self.assertIn("ADDRESS --role control-plane\n", output)
        self.assertIn("MEMBER --control-plane --no-worker\n", output)
        self.become_node()
        self.assert_refused("cannot change the roles", install, "--role", "control-plane")
        self.run_script(install, "--role", "worker")

    def test_a_hold_needs_a_node(self):
        install = self.release("0.5.0")
        self.assert_refused("not a node", install, "--hold")
        self.become_node()
        self.assertIn("only a control-plane member", self.run_script(install, "--hold", VERDICT="4"))

    def take_hold_request(self):
        request = self.root / "var/lib/trellis/control-plane/upgrade-hold"
        exists = request.exists()
        request.unlink(missing_ok=True)
        return exists

    def test_only_an_upgrade_of_a_member_is_held_by_default(self):
        self.run_script(self.release("0.9.0"))
        self.assertFalse(self.take_hold_request())
        self.become_node(level=9)
        for command, is_held in [
            ([self.release("0.9.1")], False),
            ([self.release("0.10.0")], True),
            ([self.release("0.10.0")], False),
            ([INSTALLED, "--rollback"], False),
            ([self.release("0.10.0"), "--no-hold"], False),
        ]:
            self.run_script(*command)
            self.assertEqual(self.take_hold_request(), is_held, command)
        self.assert_refused("has not recorded the hold", self.release("0.10.0"), "--hold")

    def test_the_package_holds_only_an_upgrade_of_a_member(self):
        preinst = "sh", shutil.copy(PACKAGING / "debian/trellis-node.preinst", self.root)
        self.run_script(*preinst, "install")
        self.assertFalse(self.take_hold_request())
        self.become_node(level=9)
        for version, is_held in [("0.9.1", False), ("0.10.0", True)]:
            self.run_script(*preinst, "upgrade", "0.9.0", version)
            self.assertEqual(self.take_hold_request(), is_held, version)

    def test_refuses_flags_that_would_have_no_effect(self):
        install = self.release("0.5.0")
        for flags in ["--hold --rollback", "--hold --check", "--force --check", "--rollback --role worker"]:
            self.assert_refused("cannot be combined", install, *flags.split(), code=2)
        for flags in ["--confirm --force", "--confirm-within 5 --rollback", "--hold --no-hold", "--no-hold --rollback"]:
            self.assert_refused("cannot be combined", install, *flags.split(), code=2)
        self.assert_refused("must be between", install, "--confirm-within", "10m", code=2)
        self.assert_refused("must be control-plane or worker", install, "--force", "--role", "master", code=2)
        self.assert_refused("needs a value", install, "--prefix", code=2)
        self.assert_refused("may contain only", install, "--prefix", "/opt/my trellis")
        self.assert_refused("absolute path", install.with_name("uninstall.sh"), "--prefix", code=2)
