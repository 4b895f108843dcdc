#![allow(clippy::unwrap_used)]

use std::{
    io::{BufRead, BufReader, Write},
    process::{Child, ChildStdout, Command, Stdio},
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use super::*;
use crate::faults::state::WHOLE;

/// A traced shell, in a directory that has the volume `data`.
struct Shell {
    interceptor: Option<Interceptor>,
    child: Child,
    output: BufReader<ChildStdout>,
    directory: tempfile::TempDir,
}

impl Shell {
    fn with(fault: Interception) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("data");
        let mut command = Command::new("bash");
        command.current_dir(&directory).env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let (pid, output) = (child.id().cast_signed(), BufReader::new(child.stdout.take().unwrap()));
        let mut shell = Self { interceptor: None, child, output, directory };
        shell.run("mkdir data; printf old > data/log");
        let interceptor = shell.interceptor.insert(Interceptor::start(|_| Role::Target).unwrap());
        interceptor.attach(move || vec![pid]).unwrap();
        interceptor.add(fault, vec![Volume::open("data", &volume).unwrap()], 1).unwrap();
        shell
    }

    fn run(&mut self, script: &str) -> String {
        writeln!(self.child.stdin.as_mut().unwrap(), "{{ {script}; }} 2>&1; printf '\\0'").unwrap();
        let mut output = Vec::new();
        self.output.read_until(0, &mut output).unwrap();
        String::from_utf8(output).unwrap().trim_end_matches(['\0', '\n']).to_owned()
    }

    /// Returns the number of hits.
    fn end(&mut self, kind: Kind) -> u64 {
        self.interceptor.take().unwrap().tally(kind).unwrap().hits
    }

    #[track_caller]
    fn assert_offset(&mut self, seconds: i64) {
        let now = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().cast_signed();
        for script in ["date +%s", "echo $EPOCHSECONDS", "echo ${EPOCHREALTIME%.*}"] {
            let (before, read) = (now(), self.run(script).parse::<i64>().unwrap());
            assert!((before - 1..=now()).contains(&(read - seconds)), "{script}: {read} at {before}");
        }
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.interceptor = None;
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn errors(operations: Operations) -> Interception {
    Interception::DiskError { operations, share: WHOLE, file: "log".to_owned().try_into().unwrap() }
}

#[test]
fn writes_fail_only_on_the_selected_files_and_only_during_the_fault() {
    let mut shell = Shell::with(errors(Operations::All));
    assert_eq!(shell.run("printf a > log; printf b > data/other; cat log data/other"), "ab");
    for script in ["cat log >> data/log", "sync data/log", "truncate -s 1 data/log"] {
        assert!(shell.run(script).contains("Input/output error"), "{script}");
    }
    assert!(shell.end(Kind::DiskError) >= 3);
    assert_eq!(shell.run("printf er >> data/log; sync data/log; cat data/log"), "older");
}

#[test]
fn a_failed_sync_discards_overwrites_and_appends() {
    let mut shell = Shell::with(errors(Operations::Sync));
    assert_eq!(shell.run("printf e 1<> data/log; printf er >> data/log; cat data/log"), "elder");
    for script in ["sync data/log", "echo x | dd of=data/log conv=notrunc oflag=dsync"] {
        assert!(shell.run(script).contains("Input/output error"), "{script}");
    }
    assert_eq!(shell.end(Kind::DiskError), 2);
    assert_eq!(shell.run("sync data/log; cat data/log"), "old");
}

#[test]
fn a_failed_sync_keeps_what_an_earlier_sync_has_saved() {
    for sync in ["sync -f data", "ln data/log data/link; sync data/link", "cd data; mv log a; sync a; mv a log; cd .."]
    {
        let mut shell = Shell::with(errors(Operations::Sync));
        assert_eq!(shell.run(&format!("printf er >> data/log; {sync}")), "", "{sync}");
        assert!(shell.run("printf lost >> data/log; sync data/log").contains("Input/output error"), "{sync}");
        assert_eq!(shell.run("cat data/log"), "older", "{sync}");
    }
}

#[test]
fn only_syncs_in_the_volume_are_delayed() {
    let delay = Duration::from_millis(300);
    let mut shell = Shell::with(Interception::DiskSlow { delay, file: FilePattern::default() });
    let start = Instant::now();
    assert_eq!(shell.run("echo a | tee log > data/log; sync log data/log"), "");
    assert!(start.elapsed() >= delay);
    assert_eq!(shell.end(Kind::DiskSlow), 1);
}

#[test]
fn a_held_sync_waits_for_its_release_and_then_meets_the_other_faults() {
    let mut shell = Shell::with(Interception::HoldSyncs { file: "log".to_owned().try_into().unwrap() });
    shell.run("echo a > data/other; sync data/other; { sync data/log 2> result; touch done; } & :");
    let interceptor = shell.interceptor.as_ref().unwrap();
    let look = || interceptor.held_sync().unwrap().ok_or_else(String::new);
    let held = crate::base::wait::until("the sync", Duration::from_secs(60), look).unwrap();
    assert_eq!(held.file.as_deref(), Some("log"));
    assert_eq!(shell.run("ls"), "data\nresult");

    let volume = Volume::open("data", &shell.directory.path().join("data")).unwrap();
    let interceptor = shell.interceptor.as_ref().unwrap();
    interceptor.add(errors(Operations::Sync), vec![volume], 1).unwrap();
    assert_eq!(interceptor.remove(Kind::HoldSyncs).unwrap().hits, 1);
    assert!(shell.run("wait; cat result").contains("Input/output error"));
}

#[test]
fn the_clock_of_running_and_new_processes_jumps_and_returns() {
    for seconds in [3600, -3600] {
        let mut shell = Shell::with(Interception::ClockJump { millis: seconds * 1000 });
        shell.assert_offset(seconds);
        assert_eq!(shell.run("trap 'echo caught' USR1; kill -USR1 $$"), "caught");
        assert!(shell.end(Kind::ClockJump) >= 3);
        shell.assert_offset(0);
    }
}

/// The test runs itself in the shell. An unshifted deadline would be in the past, and end the sleep at once.
#[test]
fn a_deadline_follows_the_shifted_clock() {
    const IS_TRACED: &str = "TRELLIS_TEST_TRACED";
    if std::env::var_os(IS_TRACED).is_some() {
        let (start, length) = (Instant::now(), Duration::from_millis(200));
        let deadline = (UNIX_EPOCH.elapsed().unwrap() + length).try_into().unwrap();
        rustix::thread::clock_nanosleep_absolute(rustix::thread::ClockId::Realtime, &deadline).unwrap();
        assert!((length / 2..Duration::from_secs(3000)).contains(&start.elapsed()));
        return;
    }
    let mut shell = Shell::with(Interception::ClockJump { millis: -3_600_000 });
    let program = std::env::current_exe().unwrap();
    let output = shell.run(&format!("{IS_TRACED}=1 {program:?} a_deadline_follows_the_shifted_clock"));
    assert!(output.contains("1 passed"), "{output}");
}
