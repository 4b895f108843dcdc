//! The handler `nvidia`: turns the device lists that NVIDIA's container runtime would read into CDI names.

use oci_spec::runtime::Spec;

use crate::cdi::CdiError;
use crate::record::Grant;

const VARIABLE: &str = "NVIDIA_VISIBLE_DEVICES";
const VENDOR: &str = "nvidia.com";
/// The vendor's other resources are network cards.
const RESOURCE_PREFIXES: [&str; 2] = ["nvidia.com/gpu", "nvidia.com/mig"];
/// With the strategy `volume-mounts`, the variable has this value, and each GPU is a mount in this directory.
const MOUNTED_LIST: &str = "/var/run/nvidia-container-devices";

pub(crate) fn is_gpu(grant: &Grant) -> bool {
    RESOURCE_PREFIXES.iter().any(|prefix| grant.resource.starts_with(prefix))
        || grant.env.contains_key(VARIABLE)
        || has_cdi_gpus(grant)
}

fn has_cdi_gpus(grant: &Grant) -> bool {
    grant.cdi_devices.iter().any(|name| is_own_vendor(name) && name.contains("/gpu="))
}

/// The GPUs in a plugin's answer, unless it also has their CDI names. The Pod's own variables and mounts do not count.
pub(crate) fn allocated(grant: &Grant) -> Result<Vec<String>, CdiError> {
    let Some(list) = grant.env.get(VARIABLE).filter(|_| !has_cdi_gpus(grant)) else { return Ok(Vec::new()) };
    if list != MOUNTED_LIST {
        return parse(list);
    }
    let paths = grant.edits.mounts.iter().map(|mount| &mount.container_path);
    let ids = paths.filter_map(|path| path.strip_prefix(MOUNTED_LIST).ok()?.to_str());
    ids.filter(|id| !id.starts_with("imex/")).map(cdi_name).collect()
}

/// The GPUs that the container or its image names.
pub(crate) fn visible(spec: &Spec) -> Result<Vec<String>, CdiError> {
    let env = spec.process().as_ref().and_then(|process| process.env().as_ref());
    let list = env.into_iter().flatten().rev().find_map(|entry| entry.strip_prefix(VARIABLE)?.strip_prefix('='));
    parse(list.unwrap_or_default())
}

fn parse(list: &str) -> Result<Vec<String>, CdiError> {
    let ids: Vec<&str> = list.split(',').map(str::trim).filter(|id| !id.is_empty()).collect();
    if ids.iter().any(|id| ["void", "none"].contains(id)) {
        return Ok(Vec::new());
    }
    ids.into_iter().map(cdi_name).collect()
}

fn cdi_name(id: &str) -> Result<String, CdiError> {
    if !id.contains('=') {
        return Ok(format!("{VENDOR}/gpu={id}"));
    }
    // The variable must not open the devices of other vendors' plugins.
    if is_own_vendor(id) { Ok(id.to_owned()) } else { Err(CdiError::ForeignVendor(id.to_owned())) }
}

fn is_own_vendor(name: &str) -> bool {
    let vendor = name.split('/').next().unwrap_or_default();
    vendor.strip_suffix(VENDOR).is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}
