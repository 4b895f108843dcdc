use trellis_proto::evidence::Run;

use super::complaints::{FileError, in_log};
use super::*;

fn judged(files: &Files, exit_code: i32, line: &str) -> Option<Code> {
    let runs = vec![Run { exit_code, finished_unix_millis: 1, ..Run::default() }];
    let facts = &ContainerFacts { runs, ..ContainerFacts::default() };
    let (pod, container) = (&Pod::default(), &Container::default());
    let inspected = Inspected { pod, container, facts, files, node_architecture: "amd64" };
    let log = [line.to_owned()];
    inspected.main_program().or_else(|| inspected.confirm(in_log(&log).first()?))?.code
}

fn file(path: &str) -> PathFacts {
    let (path, resolved, kind) = (path.into(), path.into(), FileKind::File.into());
    PathFacts { path, resolved, kind, may_read: true, may_write: true, may_execute: true, ..PathFacts::default() }
}

#[test]
fn paths_are_found_in_the_errors_of_common_runtimes() {
    for (line, error, path) in [
        ("/app/start: line 3: can't create /www/a: Read-only file system", FileError::ReadOnly, "/www/a"),
        (
            "2026/01/02 [emerg] 1#1: mkdir() \"/var/cache/x\" failed (13: Permission denied)",
            FileError::Denied,
            "/var/cache/x",
        ),
        ("FileNotFoundError: [Errno 2] No such file or directory: 'app.ini'", FileError::Missing, "app.ini"),
        ("Error: Cannot find module '/app/index.js'", FileError::Missing, "/app/index.js"),
        ("cat: can't open '/m/TV Shows/a (1).db': No such file", FileError::Missing, "/m/TV Shows/a (1).db"),
        (r#"{"msg":"open \"/m/my films\": permission denied"}"#, FileError::Denied, "/m/my films"),
        ("open /m/my films/a: no such file or directory", FileError::Missing, "/m/my films/a"),
        ("java.io.FileNotFoundException: /m/TV Shows (No such file or directory)", FileError::Missing, "/m/TV Shows"),
        ("cannot open /m/db for reading: No such file", FileError::Missing, "/m/db"),
        ("msg=\"/m/db does not exist\"", FileError::Missing, "/m/db"),
        ("panic: read /etc/app.yaml: is a directory", FileError::IsDirectory, "/etc/app.yaml"),
    ] {
        let log = [line.to_owned()];
        let found: Vec<_> = in_log(&log).into_iter().map(|complaint| (complaint.error, complaint.paths)).collect();
        assert_eq!(found, [(error, vec![path.to_owned()])], "{line}");
    }
    for line in ["GET /health 404 Not Found", "/bin/httpd: bind: Permission denied", "database 'shop' does not exist"] {
        assert!(in_log(&[line.to_owned()]).is_empty(), "{line}");
    }
}

#[test]
fn a_complaint_counts_only_if_the_node_confirms_it() {
    let mut files = Files { paths: vec![file("/data/db")], ..Files::default() };
    for error in ["permission denied", "no such file or directory", "read-only file system", "is a directory"] {
        assert_eq!(judged(&files, 1, &format!("open /data/db: {error}")), None, "{error}");
    }
    files.paths[0].may_write = false;
    assert_eq!(judged(&files, 1, "open /data/db: permission denied"), Some(Code::NotWritable));
    // The entrypoint has switched from root to another user.
    for (mode, code) in [(0o644, Some(Code::NotWritable)), (0o666, None)] {
        files.paths[0] = PathFacts { volume: "data".into(), mode, ..file("/data/db") };
        assert_eq!(judged(&files, 1, "open /data/db: permission denied"), code);
    }
}

#[test]
fn a_foreign_program_that_ran_in_an_emulator_is_not_blamed() {
    let program = Program { file: Some(file("/app")), architecture: "arm64".into(), ..Program::default() };
    let files = Files { program: Some(program), ..Files::default() };
    assert_eq!(judged(&files, CANNOT_EXECUTE, ""), Some(Code::WrongProcessor));
    assert_eq!(judged(&files, 1, ""), None);
}

#[test]
fn the_fix_for_the_cache_of_nginx_covers_its_pid_file() {
    for (mount, names_it) in [("/data", true), ("/var/run", false)] {
        let cache = PathFacts { kind: FileKind::Directory.into(), may_write: false, ..file("/var/cache/nginx") };
        let program = Some(Program { file: Some(file("/usr/sbin/nginx")), ..Program::default() });
        let files = &Files { program, paths: vec![cache], mounts: vec![file(mount)], ..Files::default() };
        let (pod, container, facts) = (&Pod::default(), &Container::default(), &ContainerFacts::default());
        let inspected = Inspected { pod, container, facts, files, node_architecture: "amd64" };
        let log = ["mkdir() \"/var/cache/nginx\" failed (13: Permission denied)".to_owned()];
        let fix = inspected.confirm(&in_log(&log)[0]).map(|finding| finding.fix);
        assert_eq!(fix.map(|fix| fix.contains("/var/run")), Some(names_it));
    }
}

#[test]
fn a_fix_quotes_its_path_and_keeps_data_off_an_empty_dir() {
    let directory = |path| PathFacts { kind: FileKind::Directory.into(), may_write: false, mode: 0o755, ..file(path) };
    let link = PathFacts { resolved: "/data/My Files".into(), volume: "data".into(), ..directory("/data/link") };
    for (path, error, words) in [
        (link, "has wrong ownership", "`chown -R 7 '/data/My Files'`"),
        (directory("/a&b"), "is too open", "`chmod 700 '/a&b'`"),
        (directory("/var/lib/db"), "permission denied", "at /var/lib/db: a claim, or an emptyDir if"),
        (directory("/tmp"), "permission denied", "such as an emptyDir, at /tmp"),
    ] {
        let log = [format!("directory {} {error}", path.path)];
        let program = Some(Program { file: Some(file("/bin/db")), ..Program::default() });
        let files = &Files { uid: 7, program, paths: vec![path], ..Files::default() };
        let (pod, container, facts) = (&Pod::default(), &Container::default(), &ContainerFacts::default());
        let inspected = Inspected { pod, container, facts, files, node_architecture: "amd64" };
        let fix = inspected.confirm(&in_log(&log)[0]).map(|finding| finding.fix).unwrap_or_default();
        assert!(fix.contains(words), "{log:?}: {fix}");
    }
}
