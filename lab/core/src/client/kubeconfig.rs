//! Undoes `trellis config kubeconfig --merge` when a lab is removed.

use std::{
    fs,
    os::unix::{fs::MetadataExt, process::CommandExt},
    path::Path,
    process::{Command, Stdio},
};

use trellis_proto::client::Contexts;

use super::contexts;

/// `cli` is used if there is no `trellis` next to this program. A failure is only a warning: the lab is gone.
pub fn remove_merged(context: &str, cli: &Path) {
    // The lab's own programs may be older, or have gone with it.
    let beside = std::env::current_exe().ok().map(|exe| exe.with_file_name("trellis"));
    let program = beside.as_deref().into_iter().chain([cli]).find(|path| path.is_file());
    for config in contexts::callers_file().into_iter().chain([Contexts::default_path()]) {
        let path = config.with_added_extension("kubeconfigs");
        let Ok(record) = fs::metadata(&path) else { continue };
        if !may_list(&path, context) {
            continue;
        }
        let mut command = Command::new(program.unwrap_or(Path::new("trellis")));
        command.args(["config", "kubeconfig", "--remove", "--context", context]).env("TRELLIS_CONFIG", &config);
        if nix::unistd::geteuid().is_root() {
            // The record names the files to change, so only its owner's rights may apply.
            command.uid(record.uid()).gid(record.gid());
        }
        if !command.stdin(Stdio::null()).status().is_ok_and(|status| status.success()) {
            eprintln!(
                "Warning: cannot update your kubeconfig; run `trellis config kubeconfig --remove --context {context}`"
            );
        }
    }
}

/// `--remove` fails for a context that it does not know. It also reports a record that cannot be read.
fn may_list(record: &Path, context: &str) -> bool {
    let Ok(Some(record)) = trellis_proto::file::read::<serde_json::Value>(record, 1) else { return true };
    record["merges"].as_array().is_none_or(|merges| merges.iter().any(|merge| merge["context"] == context))
}
