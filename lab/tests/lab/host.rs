//! Labs on hosts that differ from this one, imitated in private namespaces. Needs root.

use std::process::{Command, Stdio};

use crate::namespaces::EXE;

/// Runs a script under `unshare`, with `$LAB` as the command, and returns all that it printed.
fn run_unshared(test: &str, flags: &[&str], script: &str) -> Option<String> {
    let can_unshare = Command::new("unshare").args(flags).arg("true").status().is_ok_and(|status| status.success());
    if !nix::unistd::geteuid().is_root() || !can_unshare {
        eprintln!("SKIPPED: {test}: it needs root and `unshare {}`", flags.join(" "));
        return None;
    }
    let folder = tempfile::tempdir().unwrap();
    let mut shell = Command::new("unshare");
    shell.args(flags).args(["sh", "-c", &format!("exec 2>&1; {script}")]).stdin(Stdio::null());
    shell.env("LAB", EXE).env("TRELLIS_LAB", format!("h{}-{}", std::process::id(), test.len()));
    shell.env("TRELLIS_LAB_DIR", folder.path().join("labs")).env("TRELLIS_LAB_OFFLINE", "1");
    shell.env("TRELLIS_CONFIG", folder.path().join("contexts.json"));
    Some(String::from_utf8(shell.output().unwrap().stdout).unwrap())
}

#[test]
fn a_missing_essential_feature_stops_up_before_it_creates_anything() {
    // The limit belongs to the new user namespace.
    let script = r#"echo 0 >/proc/sys/user/max_net_namespaces || exit
        "$LAB" up --bare; echo "exit $?"; test -e "$TRELLIS_LAB_DIR" || echo nothing created"#;
    let Some(output) = run_unshared("essential_feature", &["--user", "--map-root-user"], script) else { return };
    assert!(output.contains("the lab will not work, because this machine lacks namespaces (create a"), "{output}");
    assert!(output.ends_with("exit 1\nnothing created\n"), "{output}");
}

#[test]
fn up_names_the_faults_that_will_not_work_and_they_refuse() {
    let script = r#"test ! -d /dev/net || mount -t tmpfs none /dev/net || exit
        "$LAB" up --bare --no-disks --control-planes 1 --workers 1 && "$LAB" kill n2
        echo ---; "$LAB" delay n2 10ms; echo "delay $?"; "$LAB" start n2; echo "start $?"; "$LAB" down"#;
    let Some(output) = run_unshared("faults", &["--mount"], script) else { return };
    let (up, later) = output.split_once("---").unwrap_or_else(|| panic!("{output}"));
    assert!(up.contains("will not work, because this machine lacks packet redirection (cannot create tap"), "{output}");
    // With netem, `delay` needs no tap device.
    let reason = "`delay` will not work, because this machine lacks both netem and packet redirection";
    let refuses = up.contains(reason);
    assert_eq!(later.contains(reason), refuses, "{output}");
    assert!(later.contains(&format!("delay {}\n", u8::from(refuses))) && later.contains("start 0\n"), "{output}");
}

#[test]
fn nodes_have_securityfs_if_the_host_has_apparmor() {
    if !std::fs::read_to_string("/proc/filesystems").unwrap().contains("securityfs") {
        eprintln!("SKIPPED: securityfs: this kernel has none");
        return;
    }
    let script = r#"mount -t tmpfs none /sys/kernel/security && mkdir /sys/kernel/security/apparmor || exit
        "$LAB" up --bare --no-disks --control-planes 1 --workers 0
        "$LAB" exec n1 -- stat -f -c 'type %T' /sys/kernel/security; "$LAB" down"#;
    let Some(output) = run_unshared("securityfs", &["--mount"], script) else { return };
    assert!(output.contains("type securityfs\n"), "{output}");
}

#[test]
fn a_lab_starts_beside_odd_mounts_warns_of_a_small_disk_and_ends_on_sigterm() {
    let script = r#"mkdir "$TRELLIS_LAB_DIR" && cd /usr/local || exit
        mount -t tmpfs -o size=200m none "$TRELLIS_LAB_DIR"; mount --bind /usr/bin share
        # Nothing serves it, so every access waits.
        test ! -e /dev/fuse || { exec 7<>/dev/fuse; mount -icn -t fuse.sshfs -o fd=7,rootmode=40000,user_id=0,group_id=0 nas sbin; }
        PATH=/usr/sbin:/usr/bin:/sbin:/bin
        "$LAB" up --bare --no-disks --control-planes 1 --workers 1 7>&-
        "$LAB" exec n1 -- ls /usr/local/share/env; "$LAB" pause n2
        own() { grep -slE "/trellis-lab-$TRELLIS_LAB/" /proc/[0-9]*/cgroup | cut -d/ -f3; }
        kill $(own)
        for _ in $(seq 150); do [ "$("$LAB" status 2>&1 | grep -c ' off ')" = 2 ] && echo ended && break; sleep 0.2; done
        "$LAB" down"#;
    let Some(output) = run_unshared("guest", &["--mount"], script) else { return };
    for expected in ["this lab may need 1536 MiB", "\n/usr/local/share/env\n", "\nended\n"] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
}

#[test]
fn a_node_has_no_file_of_the_developer() {
    let script = r#"for place in /srv /opt /home /var/tmp /usr/src; do
            mount -t tmpfs none $place && echo for-no-pod >$place/private || exit
        done
        cd "$(dirname "$TRELLIS_CONFIG")"; mkdir bin shared; echo for-no-pod >bin/private; echo shared >shared/file
        build() { printf '#!/bin/sh\necho %s\n' $1 >new; chmod 755 new; mv new bin/trellis; }
        build first
        SECRET=for-no-pod "$LAB" up --bare --control-planes 1 --workers 0 --bin-dir bin --mount shared:/mnt/shared 7<.
        node() { "$LAB" exec n1 -- sh -c "$1"; }
        echo ---
        node 'find /srv /opt /home /root /var/tmp /mnt -type f; ls -d /usr/src /etc/shadow /etc/ssh /proc/1/fd/*/bin 2>/dev/null'
        node 'grep -c for-no-pod /proc/1/environ; trellis'
        build second; "$LAB" up --bare --if-missing >/dev/null; node trellis
        echo ---; "$LAB" down"#;
    let Some(output) = run_unshared("no_file_of_the_developer", &["--mount"], script) else { return };
    let seen = output.split("---\n").nth(1);
    assert_eq!(seen, Some("/opt/trellis/bin/trellis\n/mnt/shared/file\n0\nfirst\nsecond\n"), "{output}");
}

#[test]
fn no_command_destroys_what_it_was_not_given_or_succeeds_for_an_unknown_name() {
    let script = r#"refused() { "$LAB" "$@" >/dev/null 2>&1 && echo "succeeded: $*"; }
        up="up --bare --no-disks --control-planes 1 --workers 0"
        refused down; "$LAB" down --if-exists || echo "failed: down --if-exists"
        mine=$TRELLIS_LAB_DIR/$TRELLIS_LAB; mkdir -p "$mine"; echo kept >"$mine/file"
        refused $up; refused down; cat "$mine/file"; rm -r "$mine"
        "$LAB" $up
        refused daemon stop n1 node-agnet; refused registry --stop
        refused expose --stop service/none; refused expose --stop host/none
        refused wipe n9; refused remove n9; refused snapshot delete none; refused snapshot restore none
        "$LAB" down"#;
    let Some(output) = run_unshared("unknown_names", &["--mount"], script) else { return };
    assert!(output.contains("\nkept\n") && output.ends_with(" removed\n"), "{output}");
    assert!(!output.contains("succeeded: ") && !output.contains("failed: "), "{output}");
}

#[test]
fn settings_survive_a_sudo_that_drops_the_environment() {
    let script = r#"TRELLIS_LAB_INVOKED_AS=lab sh -c 'env -i "$LAB" --inherit-sudo-environment status; true'"#;
    let Some(output) = run_unshared("sudo", &["--mount"], script) else { return };
    assert!(output.contains(&format!("lab \"h{}-4\" not found", std::process::id())), "{output}");
}
