//! A CSI driver for the tests, which this program becomes when a Pod runs it with [`ARGUMENT`].
//!
//! All nodes mount one directory of the machine, which stands for network storage:
//!
//! | Below [`STORAGE`] | Holds |
//! |---|---|
//! | `volumes/HANDLE` | A volume's data |
//! | `attached/HANDLE` | The name of the node that it is attached to |
//! | `violations` | Each call that broke the rules; a test expects none |

mod controller;
mod node;

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

pub const ARGUMENT: &str = "--csi-driver";
pub const NAME: &str = "shared.csi.trellis.test";
pub const TOPOLOGY_KEY: &str = "csi.trellis.test/network";
/// The driver takes the volumes of Pods with this label from a node that is down.
pub const FAILOVER_LABEL: &str = "csi-failover";
/// Where the driver's Pods see the shared directory.
pub const STORAGE: &str = "/storage";

/// Runs the `node` plugin or the `controller`, and does not return.
pub fn main(role: &str) -> ExitCode {
    trellis_proto::tls::install_crypto();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    match role {
        "node" => runtime.block_on(node::serve()).unwrap(),
        _ => runtime.block_on(controller::run()),
    }
    ExitCode::FAILURE
}

fn volume_path(handle: &str) -> PathBuf {
    Path::new(STORAGE).join("volumes").join(handle)
}

fn attachment_path(handle: &str) -> PathBuf {
    Path::new(STORAGE).join("attached").join(handle)
}

fn report_violation(text: &str) {
    let mut file = File::options().create(true).append(true).open(Path::new(STORAGE).join("violations")).unwrap();
    writeln!(file, "{text}").unwrap();
}
