//! Finds the file errors in an application's last lines. They are only claims until the node confirms them.

use std::path::Path;

use crate::judge::connections;
use crate::text::mentions;

/// Earlier errors were evidently survived. The indented lines of a stack trace do not count.
const LAST_LINES: usize = 5;
const MAX_PATHS_PER_LINE: usize = 4;
const MAX_PATH_BYTES: usize = 512;
const PROGRAM_DIRECTORIES: [&str; 5] = ["/bin", "/usr/bin", "/usr/local/bin", "/sbin", "/usr/sbin"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileError {
    Missing,
    NoCommand,
    CannotExecute,
    Denied,
    ReadOnly,
    /// The log does not say why.
    CannotWrite,
    IsDirectory,
    NotOwner,
    TooOpen,
    NotEmpty,
    /// A web server finds no start page in a directory.
    NoIndex,
    /// The program cannot parse the file.
    Rejected,
}

/// The C library's words for each error, and those of common runtimes.
const PHRASES: [(FileError, &[&str]); 10] = [
    // A shell that is given a binary reports a syntax error.
    (FileError::CannotExecute, &["exec format error", "cannot execute binary", "bad interpreter", "syntax error"]),
    (FileError::ReadOnly, &["read-only file", "erofs"]),
    (FileError::Denied, &["permission denied", "eacces", "accessdenied", "not writable", "is denied"]),
    (FileError::IsDirectory, &["is a directory", "eisdir"]),
    (FileError::NotOwner, &["wrong ownership", "must be owned by", "dubious ownership", "not permitted"]),
    (FileError::TooOpen, &["group or world access", "too open", "has invalid permissions"]),
    (FileError::NotEmpty, &["exists but is not empty"]),
    (FileError::NoIndex, &["directory index of"]),
    (
        FileError::Missing,
        &[
            "no such file",
            "enoent",
            "nonexistent",
            "nosuchfile",
            "filenotfound",
            "file not found",
            "cannot find",
            "could not find",
            "does not exist",
            "unable to access",
            "can't open",
        ],
    ),
    (
        FileError::Rejected,
        &["directive", "unexpected \"", "unexpected end", "parse error", "parsing", "to parse", "unmarshal"],
    ),
];

#[derive(Debug)]
pub(super) struct Complaint<'a> {
    pub line: &'a str,
    pub error: FileError,
    /// The most likely first.
    pub paths: Vec<String>,
}

/// Newest first.
pub(super) fn in_log(log: &[String]) -> Vec<Complaint<'_>> {
    let lines = log.iter().rev().filter(|line| !line.starts_with(char::is_whitespace)).take(LAST_LINES);
    lines.filter_map(|line| parse(line)).collect()
}

fn parse(line: &str) -> Option<Complaint<'_>> {
    if let Some(start) = line.strip_suffix(": not found").or_else(|| line.strip_suffix(": command not found")) {
        let name = start.rsplit_once(": ")?.1;
        let paths = match name {
            _ if name.is_empty() || name.len() > MAX_PATH_BYTES || name.contains(char::is_whitespace) => return None,
            _ if name.contains('/') => {
                return Some(Complaint { line, error: FileError::Missing, paths: vec![name.into()] });
            }
            _ => PROGRAM_DIRECTORIES.map(|directory| format!("{directory}/{name}")).into(),
        };
        return Some(Complaint { line, error: FileError::NoCommand, paths });
    }
    // Python lists every fallback that it has tried, and calls them missing.
    if line.contains("No usable temporary directory found") {
        return Some(Complaint { line, error: FileError::CannotWrite, paths: vec!["/tmp".to_owned()] });
    }
    let (error, _) = PHRASES.into_iter().find(|(_, phrases)| mentions(line, phrases))?;
    let is_other_error = match error {
        // Other refused operations lack a capability.
        FileError::NotOwner => mentions(line, &["not permitted"]) && !mentions(line, &["chmod", "permissions of"]),
        FileError::Rejected | FileError::TooOpen => mentions(line, &["warn"]),
        // The client lacks a host, and not a file.
        FileError::Missing => mentions(line, &["connect"]) && connections::database_socket(line).is_some(),
        _ => false,
    };
    if is_other_error {
        return None;
    }
    // Redis writes to its working directory, and does not name it.
    if error == FileError::Denied && line.contains("append-only") {
        return Some(Complaint { line, error, paths: vec![".".to_owned()] });
    }
    // Programs put their own name before a message.
    let message = match line.split_once(": ") {
        _ if error == FileError::CannotExecute => line,
        _ if error == FileError::Rejected => line.trim_end_matches(|c: char| c.is_ascii_digit()),
        Some((program, rest)) if !program.contains(' ') && rest.contains(": ") => rest,
        _ => line,
    };
    let words = message.split(|c: char| c.is_whitespace() || "'\"`‘’()[]{},;=\\".contains(c));
    let words = words.map(|word| word.trim_end_matches([':', '.']));
    let starts = words.rev().filter(|word| is_path(word, message));
    let mut paths: Vec<String> = starts.map(|word| whole_path(word, message).unwrap_or(word).to_owned()).collect();
    paths.sort_by_key(|path| !path.starts_with('/'));
    paths.truncate(MAX_PATHS_PER_LINE);
    (!paths.is_empty()).then_some(Complaint { line, error, paths })
}

/// The path that begins with `word`, a slice of `message`, if it goes on after a space or a bracket.
fn whole_path<'m>(word: &str, message: &'m str) -> Option<&'m str> {
    let (before, rest) = message.split_at(word.as_ptr().addr() - message.as_ptr().addr());
    let path = match before.chars().next_back() {
        Some('"') => rest.split_once('"')?.0.trim_end_matches('\\'),
        Some('\'' | '`' | '‘') => rest.split_once(['\'', '`', '’'])?.0,
        _ => {
            let path = rest.split([':', '"', ',']).next()?.split(" (").next()?.trim_end_matches('.');
            let tail = path.strip_prefix(word)?.strip_prefix(' ')?;
            let is_prose = tail.starts_with(char::is_lowercase) && !tail.contains(['/', '.']);
            Some(path).filter(|_| !is_prose && Path::new(word).extension().is_none())?
        }
    };
    let is_sentence = path.contains(" /") || PHRASES.iter().any(|(_, phrases)| mentions(path, phrases));
    (is_path(path, message) && !is_sentence).then_some(path)
}

fn is_path(word: &str, message: &str) -> bool {
    // A missing token has a cause of its own.
    if word.len() < 2 || word.len() > MAX_PATH_BYTES || word.contains(':') || word.contains("/secrets/kubernetes.io/") {
        return false;
    }
    if word.starts_with('/') || word.starts_with("./") {
        return true;
    }
    // Other names count only where a system call's error quotes them.
    let is_system_error = mentions(message, &["no such file", ": permission denied", "errno", "read-only file"]);
    is_system_error && (message.contains(&format!("'{word}'")) || message.contains(&format!("open {word}:")))
}
