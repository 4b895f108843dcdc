//! The devices that each plugin has listed. No I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::allocator::Ids;
use crate::api::{Device, HEALTHY};

/// How long the devices of a plugin that has gone still count as capacity, as with the kubelet.
const GRACE_PERIOD: Duration = Duration::from_secs(300);
const MAX_DEVICES: usize = 65_536;
const MAX_ID_BYTES: usize = 256;

/// The devices of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Inventory {
    /// Whether each is healthy.
    devices: BTreeMap<String, bool>,
    /// Since when no plugin has confirmed the list.
    stale_since: Option<Instant>,
}

impl Inventory {
    pub fn empty(now: Instant) -> Self {
        Self { devices: BTreeMap::new(), stale_since: Some(now) }
    }

    /// Leaves out what exceeds the limits.
    pub fn listed(devices: Vec<Device>) -> Self {
        let valid = devices.into_iter().filter(|device| (1..=MAX_ID_BYTES).contains(&device.id.len()));
        let devices = valid.take(MAX_DEVICES).map(|device| (device.id, device.health == HEALTHY)).collect();
        Self { devices, stale_since: None }
    }

    pub(crate) fn mark_stale(&mut self, now: Instant) {
        self.stale_since.get_or_insert(now);
    }

    pub fn is_current(&self) -> bool {
        self.stale_since.is_none()
    }

    pub(crate) fn has_expired(&self, now: Instant) -> bool {
        self.stale_since.is_some_and(|since| now.saturating_duration_since(since) >= GRACE_PERIOD)
    }

    pub fn capacity(&self) -> usize {
        self.devices.len()
    }

    pub fn healthy(&self) -> Ids {
        self.with_health(true).cloned().collect()
    }

    /// A stale list has neither healthy nor unhealthy devices.
    pub(crate) fn with_health(&self, is_healthy: bool) -> impl Iterator<Item = &String> {
        let matching = self.devices.iter().filter(move |(_, health)| self.is_current() && **health == is_healthy);
        matching.map(|(id, _)| id)
    }

    /// As in a Pod's status. A device that is no longer listed has been unplugged.
    pub fn health(&self, id: &str) -> &'static str {
        match self.devices.get(id) {
            _ if !self.is_current() => "Unknown",
            Some(true) => HEALTHY,
            Some(false) | None => "Unhealthy",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_plugin_keeps_its_capacity_for_the_grace_period() {
        let device = |id: &str, health: &str| Device { id: id.into(), health: health.into() };
        let mut inventory = Inventory::listed(vec![device("a", HEALTHY), device("b", "Broken"), device("", HEALTHY)]);
        assert_eq!((inventory.capacity(), inventory.healthy().len()), (2, 1));
        assert_eq!(["a", "b", "gone"].map(|id| inventory.health(id)), ["Healthy", "Unhealthy", "Unhealthy"]);
        let now = Instant::now();
        inventory.mark_stale(now);
        inventory.mark_stale(now + GRACE_PERIOD / 2);
        assert_eq!((inventory.capacity(), inventory.healthy().len(), inventory.health("a")), (2, 0, "Unknown"));
        assert!(!inventory.has_expired(now + GRACE_PERIOD / 2) && inventory.has_expired(now + GRACE_PERIOD));
    }
}
