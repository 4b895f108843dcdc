//! The controllers of claims, volumes and storage classes. Binding itself is in [`crate::storage`].

mod attach;
#[cfg(test)]
mod attach_tests;
mod attributes_class;
#[cfg(test)]
mod binding_tests;
mod claim;
mod clones;
#[cfg(test)]
mod csi_tests;
mod default_class;
mod ephemeral;
mod expand;
mod external;
mod reclaim;
#[cfg(test)]
mod reclaim_tests;
#[cfg(test)]
mod safety_tests;
#[cfg(test)]
mod tests;

pub(crate) use attach::AttachController;
pub(crate) use attach::{Disk, holds_attachment};
pub(crate) use attributes_class::AttributesClassController;
pub(crate) use claim::ClaimController;
pub(crate) use default_class::{DefaultClassController, DefaultClassRecord};
pub(crate) use ephemeral::EphemeralVolumeController;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
pub(crate) use reclaim::VolumeController;

const COMPONENT: &str = "persistentvolume-controller";

fn remove_finalizer(meta: &mut ObjectMeta, finalizer: &str) {
    meta.finalizers.iter_mut().for_each(|all| all.retain(|name| name != finalizer));
    meta.finalizers.take_if(|all| all.is_empty());
}
