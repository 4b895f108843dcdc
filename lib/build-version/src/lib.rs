//! Embeds the commit in a program.
//!
//! A build script would rebuild its package's library, and everything above it, after each commit. A macro rebuilds only
//! the target that expands it, so use it only in a `main.rs`.
#![forbid(unsafe_code)]

use std::env;
use std::path::PathBuf;
use std::process::Command;

use proc_macro::TokenStream;

const VARIABLE: &str = "TRELLIS_COMMIT";
const DIGITS: usize = 8;

/// The version as a constant `&str`, such as `0.4.0+1a2b3c4d`.
///
/// The commit is `TRELLIS_COMMIT` if that is set, and otherwise git's `HEAD`. It is left out if the variable is empty,
/// or if git does not know the source.
#[proc_macro]
pub fn version(_: TokenStream) -> TokenStream {
    let code = match env::var(VARIABLE) {
        Ok(commit) => expansion(&commit, &[]),
        Err(_) => match head() {
            Some(commit) => expansion(&commit, &files_of_head()),
            None => expansion("", &[]),
        },
    };
    code.parse().unwrap_or_default()
}

/// Cargo rebuilds a target when a variable or a file that its source has read changes.
fn expansion(commit: &str, watched: &[String]) -> String {
    if !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return format!("compile_error!({:?})", format!("{VARIABLE} must be a commit hash or empty, not {commit:?}"));
    }
    let mut version = env!("CARGO_PKG_VERSION").to_owned();
    if !commit.is_empty() {
        version.push('+');
        version.extend(commit.chars().take(DIGITS));
    }
    let reads: Vec<String> = watched.iter().map(|file| format!("const _: &[u8] = include_bytes!({file:?});")).collect();
    format!("{{ const _: Option<&str> = option_env!({VARIABLE:?}); {} {version:?} }}", reads.concat())
}

fn package_dir() -> PathBuf {
    env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default().into()
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).current_dir(package_dir()).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}

fn head() -> Option<String> {
    // An unpacked source archive may lie inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    git(&["rev-parse", "--verify", "HEAD"])
}

/// The files that change when `HEAD` moves. The reflog covers a packed branch, which has no file.
fn files_of_head() -> Vec<String> {
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    let names = ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| Some(package_dir().join(git(&["rev-parse", "--git-path", name])?)));
    paths.filter(|path| path.is_file()).filter_map(|path| path.into_os_string().into_string().ok()).collect()
}
