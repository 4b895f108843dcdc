//! The `policy` API group.

mod pod_disruption_budget;
