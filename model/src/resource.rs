//! The kinds that the API serves.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Node, Pod, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use crate::kind::Kind as Resource;
pub use crate::object::Object as AnyObject;

/// The Rust type of a served kind.
pub trait Typed: Clone + PartialEq + Serialize + DeserializeOwned + Into<AnyObject> + Send + Sync + 'static {
    /// The kind.
    const RESOURCE: Resource;
    /// Its metadata.
    fn meta(&self) -> &ObjectMeta;
    /// Its metadata, for changing.
    fn meta_mut(&mut self) -> &mut ObjectMeta;
    /// The object, if it is of this kind.
    fn from_any(object: &AnyObject) -> Option<&Self>;
}

macro_rules! typed {
    ($($name:ident),*) => {$(
        impl Typed for $name {
            const RESOURCE: Resource = Resource::$name;
            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }
            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
            fn from_any(object: &AnyObject) -> Option<&Self> {
                if let AnyObject::$name(o) = object { Some(o) } else { None }
            }
        }
    )*};
}
typed!(Namespace, Node, Pod, ReplicaSet, Deployment, NetworkPolicy, ConfigMap, Secret, Event);
