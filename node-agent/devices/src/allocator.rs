//! Chooses devices for a Pod's containers. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use trellis_model::devices::requested_by;

use crate::DeviceError;

pub(crate) type Ids = BTreeSet<String>;

/// What one container needs of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Request {
    pub container: String,
    pub resource: String,
    pub count: usize,
    /// An init container that is not a sidecar exits before the next container starts, which can reuse its devices.
    pub is_temporary: bool,
}

/// In the order in which the containers start.
pub(crate) fn requests(pod: &Pod) -> Vec<Request> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let init = spec.init_containers.iter().flatten().map(|c| (c, c.restart_policy.as_deref() != Some("Always")));
    let mut requests = Vec::new();
    for (container, is_temporary) in init.chain(spec.containers.iter().map(|c| (c, false))) {
        requests.extend(requested_by(container).into_iter().map(|(resource, count)| Request {
            container: container.name.clone(),
            resource,
            count: usize::try_from(count).unwrap_or(usize::MAX),
            is_temporary,
        }));
    }
    requests
}

/// The extended resources that a Pod's containers request, whether or not a device plugin provides them.
pub fn requested_resources(pod: &Pod) -> BTreeSet<String> {
    requests(pod).into_iter().map(|request| request.resource).collect()
}

/// The devices that a request can get.
#[derive(Debug)]
pub(crate) struct Candidates {
    /// Those that it gets in any case.
    pub required: Vec<String>,
    pub optional: Ids,
}

impl Candidates {
    /// A plugin's preference for a device that is not a candidate is ignored.
    pub fn choose(mut self, count: usize, preferred: &[String]) -> Ids {
        let mut chosen = self.required;
        chosen.extend(preferred.iter().filter_map(|id| self.optional.take(id)));
        chosen.into_iter().chain(self.optional).take(count).collect()
    }
}

/// What the earlier containers of a Pod have got, by resource.
#[derive(Debug, Default)]
pub(crate) struct Allocator {
    reusable: BTreeMap<String, Ids>,
    taken: BTreeMap<String, Ids>,
}

impl Allocator {
    /// `usable` are the healthy devices that no other Pod holds. The container had `previous` before a reboot.
    pub fn candidates(&self, request: &Request, mut usable: Ids, previous: &Ids) -> Result<Candidates, DeviceError> {
        for id in self.taken.get(&request.resource).into_iter().flatten() {
            usable.remove(id);
        }
        if usable.len() < request.count {
            return Err(DeviceError::Shortage {
                container: request.container.clone(),
                resource: request.resource.clone(),
                requested: request.count,
                available: usable.len(),
            });
        }
        let reusable = self.reusable.get(&request.resource).into_iter().flatten();
        let required = previous.iter().chain(reusable).filter_map(|id| usable.take(id)).take(request.count).collect();
        Ok(Candidates { required, optional: usable })
    }

    pub(crate) fn assign(&mut self, request: &Request, ids: &Ids) {
        let pool = if request.is_temporary { &mut self.reusable } else { &mut self.taken };
        pool.entry(request.resource.clone()).or_default().extend(ids.iter().cloned());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn ids(letters: &str) -> Ids {
        letters.chars().map(String::from).collect()
    }

    fn request(count: usize, is_temporary: bool) -> Request {
        Request { container: "c".into(), resource: "example.com/gpu".into(), count, is_temporary }
    }

    fn allocate(allocator: &mut Allocator, request: &Request, previous: &str, preferred: &str) -> Option<String> {
        let candidates = allocator.candidates(request, ids("abcd"), &ids(previous)).ok()?;
        let chosen = candidates.choose(request.count, &Vec::from_iter(preferred.chars().map(String::from)));
        allocator.assign(request, &chosen);
        Some(chosen.into_iter().collect())
    }

    #[test]
    fn containers_reuse_the_devices_of_init_containers_but_not_those_of_sidecars() {
        let mut allocator = Allocator::default();
        let mut next = |count, is_temporary| allocate(&mut allocator, &request(count, is_temporary), "", "dcba");
        assert_eq!(next(2, true).unwrap(), "cd");
        assert_eq!(next(1, false).unwrap(), "c", "a sidecar");
        assert_eq!(next(2, true).unwrap(), "bd");
        assert_eq!(next(3, false).unwrap(), "abd");
        assert_eq!(next(1, false), None);
    }

    #[test]
    fn a_container_keeps_its_previous_devices_where_they_are_usable() {
        for (previous, preferred, expected) in [("cd", "ab", "cd"), ("cx", "b", "bc"), ("", "xdd", "ad")] {
            let chosen = allocate(&mut Allocator::default(), &request(2, false), previous, preferred);
            assert_eq!(chosen.unwrap(), expected);
        }
    }
}
