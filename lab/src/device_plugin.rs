//! `trellis-lab device-plugin`, the daemon behind a node's test devices.

use std::path::Path;

use trellis_devices::test_plugin::TestPlugin;
use trellis_lab_core::{Result, base::concurrency::local_runtime, node::devices};

const KUBELET_DIR: &str = "/var/lib/kubelet";

pub(crate) fn main(count: usize) -> Result<()> {
    let plugin = TestPlugin {
        resource: devices::RESOURCE.to_owned(),
        ids: devices::ids(count.min(devices::MAX_PER_NODE)),
        host_path: devices::HOST_PATH.into(),
        unhealthy_dir: devices::UNHEALTHY_DIR.into(),
    };
    local_runtime()?.block_on(plugin.run(Path::new(KUBELET_DIR)));
    Ok(())
}
