//! What the scripts behind `make` say to someone who has just got the sources.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

#[test]
fn who_has_no_cargo_is_told_how_to_get_it() {
    // A PATH without apt-get and sudo, where all the packages that would be asked for seem to be there: nothing is
    // installed on this machine.
    let programs = tempfile::tempdir().unwrap();
    for name in ["cc", "pkg-config"] {
        let program = programs.path().join(name);
        fs::write(&program, "#!/bin/sh\n").unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut need = Command::new(root.join("scripts/need"));
    need.arg("build").current_dir(root).env_clear().env("PATH", programs.path()).env("CARGO", "absent-cargo");
    let ran = need.output().unwrap();
    let told = String::from_utf8(ran.stderr).unwrap();
    let lines: Vec<&str> = told.lines().map(str::trim_start).collect();
    assert!(matches!(lines[..], ["missing: cargo", way] if way.starts_with("get it: curl ")), "{told}");
    assert_eq!(ran.status.code(), Some(1));
}

/// Runs `scripts/test-summary`; returns whether it succeeded, and its output.
fn summarize(log: &str, allow_list: Option<&str>) -> (bool, String) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/test-summary"));
    for (name, text) in [("log", Some(log)), ("allowed", allow_list)] {
        if let Some(text) = text {
            fs::write(dir.path().join(name), text).unwrap();
            command.arg(name);
        }
    }
    let ran = command.current_dir(dir.path()).output().unwrap();
    (ran.status.success(), String::from_utf8(ran.stdout).unwrap())
}

/// Two unit tests with the same reason, one of which skips twice, an ignored test, a scenario and a step.
const LOG_WITH_SKIPS: &str = "     Running unittests src/lib.rs (target/debug/deps/a)
test slow ... ignored, a measurement
successes:
---- unpack::owners stdout ----
SKIPPED: not root
SKIPPED: owners: no xattrs
---- unpack::devices stdout ----
SKIPPED: not root
successes:
test result: ok. 5 passed; 0 failed; 1 ignored; 0 measured; 0 filtered out
     Running tests/e2e/main.rs (target/debug/deps/e2e)
SKIPPED: e2e pulls: no registry
test pulls ... ok
test result: ok. 2 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out
exit: 0
SKIPPED: three virtual machines: no QEMU
step: 77 three virtual machines
not run: make test-vm: slow
";

#[test]
fn skips_are_counted_per_test() {
    let (succeeded, output) = summarize(LOG_WITH_SKIPS, None);
    assert!(succeeded && output.ends_with("\n4 passed, 0 failed, 6 skipped\n"), "{output}");
    for line in ["unpack::owners: no xattrs", "unpack::devices: not root", "e2e pulls: no registry"] {
        assert!(output.contains(&format!("\nskipped: {line}\n")), "{output}");
    }
}

#[test]
fn a_skip_that_is_not_on_the_allow_list_is_a_failure() {
    let most = "# e2e\n\nslow: ignored\nnot root\nno QEMU\nmake test-vm\n";
    let (succeeded, output) = summarize(LOG_WITH_SKIPS, Some(most));
    assert!(!succeeded && output.ends_with("\n4 passed, 2 failed, 4 skipped\n"), "{output}");
    assert!(output.contains("FAILED:  skipped, but not in allowed: e2e pulls: no registry\n"), "{output}");
    let (succeeded, output) = summarize(LOG_WITH_SKIPS, Some(&format!("{most}no xattrs\ne2e pulls\n")));
    assert!(succeeded && output.ends_with("\n4 passed, 0 failed, 6 skipped\n"), "{output}");
}

#[test]
fn every_kind_of_failure_fails_the_summary() {
    let passing = "test result: ok. 1 passed; 0 failed; 0 ignored\n";
    let failing = "test a ... FAILED\nfailures:\n---- a stdout ----\nSKIPPED: a part\n\
                   test result: FAILED. 1 passed; 1 failed; 0 ignored\n";
    for (log, cause) in [
        (format!("{failing}exit: 101\n"), "a"),
        (format!("{passing}exit: 101\n"), "a test program, see above"),
        (format!("step: 1 rustfmt and clippy\n{passing}exit: 0\n"), "rustfmt and clippy"),
        (passing.to_owned(), "the log ends before the tests did"),
    ] {
        let (succeeded, output) = summarize(&log, None);
        let expected = format!("FAILED:  {cause}\n1 passed, 1 failed, 0 skipped\n");
        assert!(!succeeded && output.ends_with(&expected), "{output}");
    }
}

/// Runs `scripts/test-programs` on shell scripts with these names, in one directory; returns its log.
fn run_programs(jobs: &str, scripts: &[(&str, &str)]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut list = String::new();
    for (name, script) in scripts {
        let program = dir.path().join(format!("{name}-0123abcd"));
        fs::write(&program, script).unwrap();
        list.push_str(&format!("{}\t{}\n", dir.path().display(), program.display()));
    }
    fs::write(dir.path().join("list"), list).unwrap();
    let ran = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../scripts/test-programs"))
        .envs([("TRELLIS_TEST_JOBS", jobs), ("TRELLIS_TEST_RUNNER", "timeout 60 sh")])
        .stdin(fs::File::open(dir.path().join("list")).unwrap())
        .output()
        .unwrap();
    format!("{}exit: {}\n", String::from_utf8(ran.stdout).unwrap(), ran.status.code().unwrap())
}

#[test]
fn concurrent_programs_keep_their_own_skips() {
    // None ends before all have printed their first lines.
    let script = |name: &str| {
        format!(
            "echo successes:; echo '---- {name} stdout ----'; touch {name}
            until [ -e a ] && [ -e b ] && [ -e c ]; do sleep 0.05; done
            echo 'SKIPPED: reason {name}'; echo 'test result: ok. 3 passed; 0 failed; 0 ignored'"
        )
    };
    let log = run_programs("3", &[("api", &script("a")), ("other", &script("b")), ("simulation", &script("c"))]);
    let (succeeded, output) = summarize(&log, None);
    assert!(succeeded && output.ends_with("\n6 passed, 0 failed, 3 skipped\n"), "{log}{output}");
    for name in ["a", "b", "c"] {
        assert!(output.contains(&format!("skipped: {name}: reason {name}\n")), "{output}");
    }
}

#[test]
fn a_program_that_fails_or_crashes_is_counted_once_and_stops_no_other() {
    let programs = [
        ("api", "echo 'test a ... FAILED'; echo 'test result: FAILED. 1 passed; 1 failed; 0 ignored'; exit 101"),
        ("simulation", "printf 'test b ... '; exit 255"),
        ("other", "echo 'test result: ok. 2 passed; 0 failed; 0 ignored'"),
    ];
    for jobs in ["1", "2"] {
        let log = run_programs(jobs, &programs);
        let (succeeded, output) = summarize(&log, None);
        assert!(log.ends_with("exit: 1\n") && output.contains("simulation exited with code 255"), "{log}{output}");
        assert!(!succeeded && output.ends_with("\n3 passed, 2 failed, 0 skipped\n"), "{output}");
    }
}
