//! The rules for `clusterIPs`, `ipFamilies` and `ipFamilyPolicy` that hold in every cluster.
//!
//! Admission knows which families the cluster has. It adds the second family and address, or refuses them.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ServiceSpec;

use crate::dual_stack::IpFamily;
use crate::field::{FieldError, Path};
use crate::service::{FamilyPolicy, HEADLESS, ServiceType, cluster_ips, has_any_family, is_headless};
use crate::validate::{endpoints, one_of, shown};

const UNCHANGEABLE: &str = "may not change once set";

fn items(list: &Option<Vec<String>>) -> &[String] {
    list.as_deref().unwrap_or_default()
}

fn names(families: impl IntoIterator<Item = IpFamily>) -> Vec<String> {
    families.into_iter().map(|family| family.name().to_owned()).collect()
}

pub(super) fn set_defaults(spec: &mut ServiceSpec) {
    if spec.cluster_ips.is_none() {
        spec.cluster_ips = spec.cluster_ip.clone().map(|ip| vec![ip]);
    }
    let any_family = has_any_family(spec);
    spec.ip_family_policy.get_or_insert_with(|| if any_family { "RequireDualStack" } else { "SingleStack" }.to_owned());
    if spec.ip_families.is_none() {
        let mut families: Vec<IpFamily> = cluster_ips(spec).map(IpFamily::of).take(2).collect();
        families.dedup();
        if families.is_empty() {
            families.push(IpFamily::V4);
        }
        spec.ip_families = Some(names(families));
    }
    if any_family
        && FamilyPolicy::of(spec) != FamilyPolicy::SingleStack
        && let [only] = items(&spec.ip_families)
        && let Some(first) = IpFamily::from_name(only)
    {
        spec.ip_families = Some(names([first, first.other()]));
    }
}

/// Keeps what an update leaves out, and releases the second family if it only sets the policy to `SingleStack`.
pub(super) fn carry_over(new: &mut ServiceSpec, old: &ServiceSpec) {
    if new.cluster_ip.is_none() {
        new.cluster_ip.clone_from(&old.cluster_ip);
    }
    if new.cluster_ip == old.cluster_ip {
        new.cluster_ips = new.cluster_ips.take().or_else(|| old.cluster_ips.clone());
    } else if new.cluster_ips == old.cluster_ips {
        // The client changed only `clusterIP`; validation reports that, not a mismatch of the two fields.
        new.cluster_ips = None;
    }
    if new.ip_family_policy.is_none() {
        new.ip_family_policy.clone_from(&old.ip_family_policy);
    }
    if FamilyPolicy::of(new) == FamilyPolicy::SingleStack {
        for (list, before) in [(&mut new.cluster_ips, &old.cluster_ips), (&mut new.ip_families, &old.ip_families)] {
            if list == before
                && let Some(list) = list
            {
                list.truncate(1);
            }
        }
    } else if new.ip_families.is_none() && is_headless(new) && items(&old.ip_families).len() == 2 {
        // It has no addresses to infer them from, and the default would look like a release of the second one.
        new.ip_families = Some(names(IpFamily::ALL));
    }
}

pub(super) fn validate(spec: &ServiceSpec, path: &Path, out: &mut Vec<FieldError>) {
    let policy_path = path.child("ipFamilyPolicy");
    let policy = spec.ip_family_policy.as_deref();
    one_of(out, &policy_path, policy, &["PreferDualStack", "RequireDualStack", "SingleStack"]);
    let known = out.len();
    validate_families(items(&spec.ip_families), &path.child("ipFamilies"), out);
    validate_addresses(spec, &path.child("clusterIPs"), out);
    if out.len() > known || policy != Some("SingleStack") {
        return;
    }
    let lists = [("cluster IPs", &spec.cluster_ips), ("IP families", &spec.ip_families)];
    if let Some((what, _)) = lists.iter().find(|(_, list)| items(list).len() == 2) {
        let why = format!("must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified");
        out.push(FieldError::invalid(&policy_path, "SingleStack", &why));
    }
}

fn validate_families(families: &[String], list: &Path, out: &mut Vec<FieldError>) {
    if families.len() > 2 {
        return out.push(FieldError::too_many(list, families.len(), 2));
    }
    let mut seen = BTreeSet::new();
    for (i, family) in families.iter().enumerate() {
        one_of(out, &list.index(i), Some(family), &["IPv4", "IPv6"]);
        if !seen.insert(family) {
            out.push(FieldError::duplicate(&list.index(i), family.as_str()));
        }
    }
}

fn validate_addresses(spec: &ServiceSpec, list: &Path, out: &mut Vec<FieldError>) {
    let Some(ips) = &spec.cluster_ips else { return };
    let invalid = |why: &str| FieldError::invalid(list, shown(ips), why);
    if spec.cluster_ip.is_none() {
        return out.push(invalid("must be empty when `clusterIP` is not specified"));
    }
    if ips.first() != spec.cluster_ip.as_ref() {
        return out.push(invalid("first value must match `clusterIP`"));
    }
    if ips.len() > 2 {
        return out.push(invalid("may only hold up to 2 values"));
    }
    if is_headless(spec) {
        if ips.len() > 1 {
            out.push(invalid("'None' must be the first and only value"));
        }
        if ServiceType::of(spec).has_node_ports() {
            let why = format!("may not be set to 'None' for {} services", spec.type_.as_deref().unwrap_or_default());
            out.push(FieldError::invalid(&list.index(0), HEADLESS, &why));
        }
        return;
    }
    let mut seen = BTreeSet::new();
    for (i, text) in ips.iter().enumerate() {
        let Some(family) = endpoints::ip(text, &list.index(i), out).map(IpFamily::of) else { continue };
        if !seen.insert(family) {
            out.push(invalid("may specify no more than one IP for each IP family"));
        }
        let expected = items(&spec.ip_families).get(i).and_then(|name| IpFamily::from_name(name));
        if let Some(expected) = expected.filter(|expected| *expected != family) {
            let why = format!("expected an {expected} value as indicated by `ipFamilies[{i}]`");
            out.push(FieldError::invalid(&list.index(i), text.as_str(), &why));
        }
    }
}

/// Neither Service is an ExternalName. Only the second family may come and go, but a headless Service may have any.
pub(super) fn validate_update(old: &ServiceSpec, new: &ServiceSpec, path: &Path, out: &mut Vec<FieldError>) {
    let (old_ips, new_ips) = (items(&old.cluster_ips), items(&new.cluster_ips));
    let (old_families, new_families) = (items(&old.ip_families), items(&new.ip_families));
    let first_change = |old: &[String], new: &[String]| old.iter().zip(new).position(|(old, new)| old != new);
    let changed_ip = if old.cluster_ip == new.cluster_ip { first_change(old_ips, new_ips) } else { Some(0) };
    if let Some(i) = changed_ip {
        out.push(FieldError::invalid(&path.child("clusterIPs").index(i), shown(&new.cluster_ips), UNCHANGEABLE));
    }
    if !is_headless(old) && !is_headless(new) && first_change(old_families, new_families).is_some() {
        out.push(FieldError::invalid(&path.child("ipFamilies").index(0), shown(&new.ip_families), UNCHANGEABLE));
    }
    if changed_ip.is_some() || FamilyPolicy::of(new) == FamilyPolicy::SingleStack {
        return;
    }
    let lists = [("cluster IP", old_ips, new_ips), ("IP family", old_families, new_families)];
    if let Some((what, ..)) = lists.iter().find(|(_, old, new)| new.len() < old.len()) {
        let why = format!("must be 'SingleStack' to release the secondary {what}");
        out.push(FieldError::invalid(&path.child("ipFamilyPolicy"), shown(&new.ip_family_policy), &why));
    }
}
