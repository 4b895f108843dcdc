//! The `rbac.authorization.k8s.io` API group.

mod bindings;
mod roles;
#[cfg(test)]
mod tests;
