//! What NetworkPolicies allow, evaluated with the compiler that netd uses.

pub mod dns;
pub mod families;
pub mod flows;
pub mod graph;
pub mod mesh;
pub mod policies;
pub mod ports;
pub mod world;
