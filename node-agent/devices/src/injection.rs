//! Puts a container's devices into its OCI spec.

use std::path::Path;

use oci_spec::runtime::Spec;

use crate::cdi::{self, CdiError, Ownership};
use crate::record::{Grant, Record};
use crate::{DeviceError, nvidia};

/// The RuntimeClass handler under which `NVIDIA_VISIBLE_DEVICES` selects CDI devices.
pub const NVIDIA_HANDLER: &str = "nvidia";
/// In ascending order of priority.
const CDI_DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// Where the list of a container's NVIDIA GPUs comes from.
#[derive(Debug, Default)]
enum GpuList {
    /// The Pod has another handler.
    #[default]
    Ignored,
    /// The Pod has requested GPUs, so each of its containers gets only its own.
    Allocation,
    /// The Pod has requested none, like the device plugin itself.
    Variable,
}

/// What one container gets from device plugins and from its RuntimeClass.
#[derive(Debug, Default)]
pub struct Injection {
    grants: Vec<Grant>,
    gpus: GpuList,
}

impl Injection {
    pub(crate) fn new(pod: &Record, container: &str) -> Self {
        let gpus = match pod.nvidia_handler {
            false => GpuList::Ignored,
            true if pod.grants.iter().any(nvidia::is_gpu) => GpuList::Allocation,
            true => GpuList::Variable,
        };
        Self { grants: pod.grants.iter().filter(|grant| grant.container == container).cloned().collect(), gpus }
    }

    /// Adds the plugins' variables to the container's own, which take precedence.
    pub fn add_variables(&self, env: &mut Vec<(String, String)>) {
        for (name, value) in self.grants.iter().flat_map(|grant| &grant.env) {
            if env.iter().all(|(own, _)| own != name) {
                env.push((name.clone(), value.clone()));
            }
        }
    }

    /// Adds device nodes, their cgroup rules, mounts and hooks. Reads the node's devices and CDI specifications.
    pub fn apply(&self, spec: &mut Spec) -> Result<(), DeviceError> {
        Ok(self.apply_from(&CDI_DIRECTORIES.map(Path::new), spec)?)
    }

    pub(crate) fn apply_from(&self, directories: &[&Path], spec: &mut Spec) -> Result<(), CdiError> {
        let mut names: Vec<String> = self.grants.iter().flat_map(|grant| grant.cdi_devices.clone()).collect();
        match self.gpus {
            GpuList::Ignored => {}
            GpuList::Allocation => {
                for grant in &self.grants {
                    names.extend(nvidia::allocated(grant)?);
                }
            }
            GpuList::Variable => names.extend(nvidia::visible(spec)?),
        }
        for grant in &self.grants {
            // As with the kubelet, a volume of the Pod takes precedence over a plugin's mount.
            let mut edits = grant.edits.clone();
            edits.mounts.retain(|mount| !cdi::has_bind_mount_at(spec, &mount.container_path));
            edits.apply(spec, Ownership::Host)?;
        }
        if names.is_empty() {
            return Ok(());
        }
        let registry = cdi::Registry::load(directories);
        registry.edits(&names)?.into_iter().try_for_each(|edits| edits.apply(spec, Ownership::Process))
    }
}
