//! The names in a container's `securityContext.capabilities`.

use k8s_openapi::api::core::v1::Container;

/// Without `CAP_`, separated by spaces, in the order of their bit numbers (linux/capability.h).
pub const NAMES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE \
    NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE \
    SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL \
    SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE";

/// The entry of [`NAMES`] that `name` stands for, in any case and with or without `CAP_`.
pub(crate) fn lookup(name: &str) -> Option<&'static str> {
    let upper = name.to_ascii_uppercase();
    let short = upper.strip_prefix("CAP_").unwrap_or(&upper);
    NAMES.split_whitespace().find(|known| *known == short)
}

fn is_same(a: &str, b: &str) -> bool {
    a.eq_ignore_ascii_case(b) || lookup(a).is_some_and(|a| lookup(b) == Some(a))
}

/// The entries of `drop` that are also in `add`.
pub fn added_and_dropped(container: &Container) -> Vec<String> {
    let Some(lists) = container.security_context.as_ref().and_then(|s| s.capabilities.as_ref()) else {
        return Vec::new();
    };
    let is_added = |name: &&String| lists.add.iter().flatten().any(|added| is_same(added, name));
    lists.drop.iter().flatten().filter(is_added).cloned().collect()
}

/// Gives the container the capabilities that it had before release 0.5.0, when `add` took precedence over `drop`.
pub fn keep_added(container: &mut Container) {
    let both = added_and_dropped(container);
    if let Some(dropped) = container.security_context.as_mut().and_then(|s| s.capabilities.as_mut()?.drop.as_mut()) {
        dropped.retain(|name| !both.contains(name));
    }
}
