//! What runs the VMs, and how power is asked of it.

use std::net::SocketAddr;

use super::super::Power;

/// Who runs the VMs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Provider {
    Libvirt,
    VirtualBox,
}

/// What is done to a VM's power, or with one of its snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act<'a> {
    On,
    Cut,
    Pause,
    Resume,
    Ask,
    Save(&'a str),
    /// The VM must be off. Afterwards it is paused or off.
    Revert(&'a str),
    Delete(&'a str),
    /// Fails if the VM has no such snapshot.
    Find(&'a str),
}

impl Act<'_> {
    /// The state that shows that the command took effect.
    pub(super) fn goal(self) -> Option<Power> {
        match self {
            Self::On | Self::Resume => Some(Power::On),
            Self::Cut => Some(Power::Off),
            Self::Pause => Some(Power::Paused),
            Self::Ask | Self::Save(_) | Self::Revert(_) | Self::Delete(_) | Self::Find(_) => None,
        }
    }
}

impl Provider {
    pub(super) const ALL: [Self; 2] = [Self::Libvirt, Self::VirtualBox];

    /// The folder in `.vagrant/machines/NODE`.
    pub(super) fn folder(self) -> &'static str {
        match self {
            Self::Libvirt => "libvirt",
            Self::VirtualBox => "virtualbox",
        }
    }

    pub(super) fn command(self, act: Act<'_>, id: &str) -> Vec<String> {
        let words: &[&str] = match (self, act) {
            (Self::Libvirt, Act::On) => &["start", id],
            (Self::Libvirt, Act::Cut) => &["destroy", id],
            (Self::Libvirt, Act::Pause) => &["suspend", id],
            (Self::Libvirt, Act::Resume) => &["resume", id],
            (Self::Libvirt, Act::Ask) => &["domstate", id],
            (Self::Libvirt, Act::Save(name)) => &["snapshot-create-as", id, name],
            (Self::Libvirt, Act::Revert(name)) => &["snapshot-revert", id, name, "--paused"],
            (Self::Libvirt, Act::Delete(name)) => &["snapshot-delete", id, name],
            (Self::Libvirt, Act::Find(name)) => &["snapshot-info", id, name],
            (Self::VirtualBox, Act::Save(name)) => &["snapshot", id, "take", name],
            (Self::VirtualBox, Act::Revert(name)) => &["snapshot", id, "restore", name],
            (Self::VirtualBox, Act::Delete(name)) => &["snapshot", id, "delete", name],
            (Self::VirtualBox, Act::Find(name)) => &["snapshot", id, "showvminfo", name],
            (Self::VirtualBox, Act::On) => &["startvm", id, "--type", "headless"],
            (Self::VirtualBox, Act::Cut) => &["controlvm", id, "poweroff"],
            (Self::VirtualBox, Act::Pause) => &["controlvm", id, "pause"],
            (Self::VirtualBox, Act::Resume) => &["controlvm", id, "resume"],
            (Self::VirtualBox, Act::Ask) => &["showvminfo", id, "--machinereadable"],
        };
        let program: &[&str] =
            if matches!(self, Self::Libvirt) { &["virsh", "-c", "qemu:///system"] } else { &["VBoxManage"] };
        program.iter().chain(words).map(|w| (*w).to_owned()).collect()
    }

    /// `VBoxManage` fails while another session locks the VM, as one does for a moment after a power cut. libvirt waits.
    pub(super) fn retries(self) -> u32 {
        match self {
            Self::Libvirt => 0,
            Self::VirtualBox => 10,
        }
    }

    /// What a failed [`Act::Ask`] prints if the provider has no such VM.
    pub(super) fn not_found_message(self) -> &'static str {
        match self {
            Self::Libvirt => "failed to get domain",
            Self::VirtualBox => "VBOX_E_OBJECT_NOT_FOUND",
        }
    }

    /// The state's name in the output of [`Act::Ask`].
    pub(super) fn state(self, printed: &str) -> &str {
        match self {
            Self::Libvirt => printed.trim(),
            Self::VirtualBox => {
                let line = printed.lines().find_map(|line| line.strip_prefix("VMState="));
                line.unwrap_or_default().trim_matches('"')
            }
        }
    }

    /// `None` for a transitional or unknown state.
    pub(super) fn power(self, printed: &str) -> Option<Power> {
        match self.state(printed) {
            "running" | "idle" => Some(Power::On),
            // A crashed guest keeps its process, and needs a power cut before it can start.
            "paused" | "pmsuspended" | "crashed" | "gurumeditation" => Some(Power::Paused),
            "shut off" | "poweroff" | "saved" | "aborted" | "aborted-saved" | "teleported" => Some(Power::Off),
            _ => None,
        }
    }
}

/// From a line such as `Forwarding(0)="ssh,tcp,127.0.0.1,2222,,22"`, which only VirtualBox prints for [`Act::Ask`].
pub(super) fn forwarded_ssh_address(printed: &str) -> Option<SocketAddr> {
    let mut rules = printed.lines().filter(|line| line.starts_with("Forwarding("));
    let (_, rule) = rules.find_map(|line| line.split_once("=\"ssh,tcp,"))?;
    let mut fields = rule.split(',');
    Some(SocketAddr::new(fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}
