//! The `autoscaling` API group.

mod horizontal_pod_autoscaler;
#[cfg(test)]
mod tests;
mod validation;
