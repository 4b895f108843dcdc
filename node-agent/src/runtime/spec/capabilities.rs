//! Limits a container to the capabilities that the node has. A node that is itself a container, or has an old
//! kernel, lacks some, and asking for one of those fails the start.
use k8s_openapi::api::core::v1::Container;
use oci_spec::runtime::{Capabilities, Spec};
use std::sync::LazyLock;
use trellis_model::linux_capabilities::NAMES;
use trellis_shim_protocol::defaults;

/// The agent's bounding set, which its shims inherit.
pub(crate) static AVAILABLE: LazyLock<Capabilities> = LazyLock::new(|| {
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    let mask = status.ok().and_then(|status| status.capbnd);
    from_mask(mask.unwrap_or(u64::MAX))
});

fn from_mask(mask: u64) -> Capabilities {
    let present = NAMES.split_whitespace().enumerate().filter(|(bit, _)| (mask >> bit) & 1 == 1);
    parse(&present.map(|(_, name)| name.to_owned()).collect::<Vec<_>>())
}

fn parse(names: &[String]) -> Capabilities {
    defaults::adjust_capabilities(names, &["ALL".to_owned()]).0
}

/// Removes what is not `available` from the spec. Returns those of them that the container asked for by name.
pub(crate) fn restrict(spec: &mut Spec, c: &Container, available: &Capabilities) -> Vec<String> {
    if let Some(process) = spec.process_mut()
        && let Some(wanted) = process.capabilities().as_ref().and_then(|sets| sets.bounding().as_ref())
    {
        let granted: Capabilities = wanted.intersection(available).copied().collect();
        process.set_capabilities(Some(defaults::capability_sets(&granted)));
    }
    let added = c.security_context.as_ref().and_then(|s| s.capabilities.as_ref()?.add.as_ref());
    let named = added.into_iter().flatten().filter(|name| !name.eq_ignore_ascii_case("ALL"));
    named.filter(|name| !parse(std::slice::from_ref(*name)).is_subset(available)).cloned().collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use oci_spec::runtime::Capability;

    #[test]
    fn a_container_gets_only_what_the_node_has() {
        assert_eq!(from_mask(u64::MAX), defaults::all_capabilities());
        let available = from_mask(!(1 << 24));
        assert!(available.len() == 40 && !available.contains(&Capability::SysResource));
        let mut spec = defaults::base_spec(vec!["x".to_owned()]);
        let all = defaults::capability_sets(&defaults::all_capabilities());
        spec.process_mut().as_mut().unwrap().set_capabilities(Some(all));
        let context = serde_json::json!({"capabilities": {"add": ["ALL", "NET_ADMIN", "SYS_RESOURCE"]}});
        let c = serde_json::from_value(serde_json::json!({"name": "c", "securityContext": context})).unwrap();
        assert_eq!(restrict(&mut spec, &c, &available), ["SYS_RESOURCE"]);
        assert_eq!(spec.process().as_ref().unwrap().capabilities(), &Some(defaults::capability_sets(&available)));
    }
}
