//! Settings below `/proc/sys/net`, which shows the calling thread's own network namespace.

use super::KernelError;

/// Sets one, e.g. `ipv4/ip_forward` to `1`; nothing is written when it has that value already.
pub fn set(name: &str, value: &str) -> Result<bool, KernelError> {
    let path = format!("/proc/sys/net/{name}");
    let failed = |source| KernelError::Refused { verb: "set", object: format!("{path} to {value}"), source };
    if std::fs::read_to_string(&path).map_err(failed)?.trim() == value {
        return Ok(false);
    }
    std::fs::write(&path, value).map_err(failed)?;
    Ok(true)
}

/// Sets one that is a number, unless it is as high already.
pub(crate) fn raise(name: &str, least: u64) -> Result<bool, KernelError> {
    let path = format!("/proc/sys/net/{name}");
    let failed = |source| KernelError::Refused { verb: "read", object: path.clone(), source };
    let is_enough = std::fs::read_to_string(&path).map_err(failed)?.trim().parse().is_ok_and(|now: u64| now >= least);
    if is_enough { Ok(false) } else { set(name, &least.to_string()) }
}

/// Whether the kernel has IPv6 at all. It does not if it was started with `ipv6.disable=1`.
pub(crate) fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6/conf").exists()
}

/// Reads one.
pub(crate) fn get(name: &str) -> Result<String, KernelError> {
    let path = format!("/proc/sys/net/{name}");
    let text = std::fs::read_to_string(&path).map_err(KernelError::refused("read", &path))?;
    Ok(text.trim().to_owned())
}

/// Turns IPv6 on for one of netd's own interfaces. It gets no address and no route by itself.
pub(crate) fn enable_ipv6(interface: &str) -> Result<(), KernelError> {
    for (name, value) in [("accept_ra", "0"), ("addr_gen_mode", "1"), ("disable_ipv6", "0")] {
        set(&format!("ipv6/conf/{interface}/{name}"), value)?;
    }
    Ok(())
}

/// Returns whether it was on. The setting does not exist if the interface is gone or its MTU is too small for IPv6, or
/// in a kernel without IPv6.
pub(crate) fn disable_ipv6(interface: &str) -> Result<bool, KernelError> {
    match set(&format!("ipv6/conf/{interface}/disable_ipv6"), "1") {
        Err(error) if error.errno() == Some(nix::libc::ENOENT) => Ok(false),
        result => result,
    }
}
