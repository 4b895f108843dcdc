//! The `[survival]` table: the rules by which `chaos kill-nodes` gives each kill an outcome.

use std::time::Duration;

use serde::Deserialize;
use toml::Table;
use trellis_model::Resource;

use crate::objects::Workload;

/// The most entries that each list may have.
pub(super) const MAX_ENTRIES: usize = 1000;

/// Workloads are written as `[[NAMESPACE/]KIND/]NAME`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct Survival {
    /// What the verdict calls the application.
    pub application: Option<String>,
    /// They belong to the application even if no check depends on them.
    pub workloads: Vec<String>,
    /// They may be down for as long as their node is. A URL is that of a page whose body may change.
    pub accept: Vec<String>,
    /// The checks see only their health endpoint or port.
    pub health_only: Vec<String>,
    /// The checks that could not be used, each with the reason.
    pub left_out: Vec<String>,
    /// Whether `max_outage` also limits the start of a single replica elsewhere, as it does when `[expect]` states it.
    pub fixed_limit: bool,
    /// Whether a node stays off beyond its fault's duration, until the outcome is known.
    pub wait: bool,
    /// It has no effect. The reports of release 0.9.0 have it.
    #[serde(rename = "strict")]
    _strict: bool,
    /// The limit for the writes of data checks.
    #[serde(skip)]
    pub max_outage: Duration,
    /// Whether `[expect]` has `max_outage`.
    #[serde(skip)]
    pub has_stated_limit: bool,
    /// How much later than in a lab the cluster replaces a lost Pod.
    #[serde(skip)]
    pub reaction: Duration,
}

impl Survival {
    /// The form that names no other workload.
    pub fn full_name(workload: &Workload) -> String {
        format!("{}/{}/{}", workload.namespace, workload.kind, workload.name)
    }

    pub fn names(text: &str, workload: &Workload) -> bool {
        let is_kind = |word: &str| {
            let served = Resource::from_resource_name(word).map_or(word, |kind| kind.name());
            served.eq_ignore_ascii_case(&workload.kind)
        };
        let mut parts = text.rsplitn(3, '/');
        parts.next() == Some(workload.name.as_str())
            && parts.next().is_none_or(is_kind)
            && parts.next().is_none_or(|namespace| namespace == workload.namespace)
    }

    pub(super) fn lists(&self) -> [(&'static str, &[String]); 4] {
        [
            ("workloads", &self.workloads),
            ("accept", &self.accept),
            ("health_only", &self.health_only),
            ("left_out", &self.left_out),
        ]
    }

    pub(super) fn to_table(&self) -> Table {
        let mut table = Table::new();
        table.extend(self.application.clone().map(|name| ("application".to_owned(), name.into())));
        for (key, list) in self.lists().into_iter().filter(|(_, list)| !list.is_empty()) {
            table.insert(key.to_owned(), list.to_vec().into());
        }
        table.insert("fixed_limit".to_owned(), self.fixed_limit.into());
        table.insert("wait".to_owned(), self.wait.into());
        table
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_workload_has_short_and_full_names() {
        let db = Workload::new("StatefulSet", "shop", "db");
        for name in ["db", "sts/db", "statefulsets/db", "shop/statefulset/db", &Survival::full_name(&db)] {
            assert!(Survival::names(name, &db), "{name}");
        }
        for name in ["", "d", "deployment/db", "shop/db", "default/sts/db", "a/shop/sts/db"] {
            assert!(!Survival::names(name, &db), "{name}");
        }
        assert!(Survival::names("cluster/db", &Workload::new("Cluster", "shop", "db")));
    }
}
