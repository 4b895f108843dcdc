//! Type erasure for strategies, and the macro that turns the list of kinds into [`Resource`] and [`AnyObject`].
//!
//! Each strategy is instantiated here once, so no other crate compiles generic code per kind.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::{AnyObject, Resource, ResourceInfo, Strategy, Subresource};
use crate::field::FieldError;
use crate::strict::{self, StrictError};

/// An object and the paths of its unknown fields.
type Decoded = Result<(AnyObject, Vec<String>), StrictError>;

/// The parts of a strategy that need no object.
pub(crate) struct Descriptor {
    pub group: &'static str,
    pub version: &'static str,
    pub api_version: &'static str,
    pub kind: &'static str,
    pub plural: &'static str,
    pub info: ResourceInfo,
    pub convert: fn(&mut Value),
    pub decode: fn(Resource, &[u8]) -> serde_json::Result<AnyObject>,
    pub decode_strict: fn(Resource, &Value) -> Decoded,
    pub type_errors: fn(&Value) -> Vec<StrictError>,
    pub warnings: fn(&Value, &mut Vec<String>),
}

impl Descriptor {
    pub(crate) const fn of<T: Strategy + k8s_openapi::Resource>() -> Self {
        Self {
            group: T::GROUP,
            version: T::VERSION,
            api_version: T::API_VERSION,
            kind: T::KIND,
            plural: T::URL_PATH_SEGMENT,
            info: T::INFO,
            convert: T::convert,
            decode: |_, json| serde_json::from_slice::<T>(json).map(Into::into),
            decode_strict: |_, value| strict::decode::<T>(value).map(|(object, unknown)| (object.into(), unknown)),
            type_errors: strict::errors::<T>,
            warnings: T::warnings,
        }
    }
}

/// [`Strategy`] as a trait object. Methods that take a second object ignore one of another kind.
pub(crate) trait DynStrategy {
    fn resource(&self) -> Resource;
    fn metadata(&self) -> &ObjectMeta;
    fn metadata_mut(&mut self) -> &mut ObjectMeta;
    fn encode(&self) -> serde_json::Result<Vec<u8>>;
    fn encode_metadata_first(&self) -> serde_json::Result<Vec<u8>>;
    fn to_value(&self) -> serde_json::Result<Value>;
    fn set_defaults(&mut self);
    fn prepare_create(&mut self);
    fn prepare_update(&mut self, old: &AnyObject);
    fn copy_status(&mut self, from: &AnyObject);
    fn spec_changed(&self, old: &AnyObject) -> bool;
    fn validate(&self, out: &mut Vec<FieldError>);
    fn validate_create(&self, out: &mut Vec<FieldError>);
    fn validate_update(&self, old: &AnyObject, out: &mut Vec<FieldError>);
    fn copy_subresource(&mut self, from: &AnyObject, subresource: Subresource);
    fn validate_subresource(&self, old: &AnyObject, subresource: Subresource, out: &mut Vec<FieldError>);
    fn fields(&self) -> Vec<(&'static str, String)>;
    fn row(&self, now: Timestamp) -> Vec<String>;
}

impl<T: Strategy> DynStrategy for T {
    fn resource(&self) -> Resource {
        T::RESOURCE
    }
    fn metadata(&self) -> &ObjectMeta {
        self.meta()
    }
    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        self.meta_mut()
    }
    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }
    fn encode_metadata_first(&self) -> serde_json::Result<Vec<u8>> {
        crate::struct_fields::encode_metadata_first(self)
    }
    fn to_value(&self) -> serde_json::Result<Value> {
        serde_json::to_value(self)
    }
    fn set_defaults(&mut self) {
        Strategy::set_defaults(self);
    }
    fn prepare_create(&mut self) {
        Strategy::prepare_create(self);
    }
    fn prepare_update(&mut self, old: &AnyObject) {
        if let Some(old) = T::from_any(old) {
            Strategy::prepare_update(self, old);
        }
    }
    fn copy_status(&mut self, from: &AnyObject) {
        if let Some(from) = T::from_any(from) {
            Strategy::copy_status(self, from);
        }
    }
    fn spec_changed(&self, old: &AnyObject) -> bool {
        T::from_any(old).is_some_and(|old| Strategy::spec_changed(self, old))
    }
    fn validate(&self, out: &mut Vec<FieldError>) {
        Strategy::validate(self, out);
    }
    fn validate_create(&self, out: &mut Vec<FieldError>) {
        Strategy::validate_create(self, out);
    }
    fn validate_update(&self, old: &AnyObject, out: &mut Vec<FieldError>) {
        if let Some(old) = T::from_any(old) {
            Strategy::validate_update(self, old, out);
        }
    }
    fn copy_subresource(&mut self, from: &AnyObject, subresource: Subresource) {
        if let Some(from) = T::from_any(from) {
            Strategy::copy_subresource(self, from, subresource);
        }
    }
    fn validate_subresource(&self, old: &AnyObject, subresource: Subresource, out: &mut Vec<FieldError>) {
        if let Some(old) = T::from_any(old) {
            Strategy::validate_subresource(self, old, subresource, out);
        }
    }
    fn fields(&self) -> Vec<(&'static str, String)> {
        Strategy::fields(self)
    }
    fn row(&self, now: Timestamp) -> Vec<String> {
        Strategy::row(self, now)
    }
}

/// Takes paths below the module `api`, which must be in scope.
macro_rules! registry {
    ($($group:ident::$version:ident::$name:ident,)*) => {
        /// Calls a macro with the list of built-in kinds, each as `group::version::Kind,`.
        #[doc(hidden)]
        #[macro_export]
        macro_rules! with_builtin_kinds {
            ($callback:ident) => { $callback! { $($group::$version::$name,)* } };
        }

        /// A kind that the API serves.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Resource {
            $(#[doc = concat!(stringify!($group), "/", stringify!($version), " ", stringify!($name))] $name,)*
            /// A kind that a CustomResourceDefinition defines.
            Custom($crate::resource::CustomKind),
        }

        /// A typed object of any served kind.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub enum AnyObject {
            $(
                #[doc = concat!(stringify!($group), "/", stringify!($version), " ", stringify!($name))]
                $name(Box<api::$group::$version::$name>),
            )*
            /// A custom resource.
            Custom(Box<$crate::resource::CustomObject>),
        }

        impl Resource {
            /// Every built-in kind, in the order in which objects are best created.
            pub const ALL: [Resource; [$(Resource::$name),*].len()] = [$(Resource::$name),*];

            pub(crate) fn descriptor(self) -> &'static $crate::resource::registry::Descriptor {
                use $crate::resource::registry::Descriptor;
                match self {
                    $(Self::$name => {
                        static DESCRIPTOR: Descriptor = Descriptor::of::<api::$group::$version::$name>();
                        &DESCRIPTOR
                    })*
                    Self::Custom(kind) => kind.descriptor(),
                }
            }
        }

        impl AnyObject {
            pub(crate) fn strategy(&self) -> &dyn $crate::resource::registry::DynStrategy {
                match self {
                    $(Self::$name(object) => &**object,)*
                    Self::Custom(object) => &**object,
                }
            }

            pub(crate) fn strategy_mut(&mut self) -> &mut dyn $crate::resource::registry::DynStrategy {
                match self {
                    $(Self::$name(object) => &mut **object,)*
                    Self::Custom(object) => &mut **object,
                }
            }
        }

        $(
            impl $crate::resource::Typed for api::$group::$version::$name {
                const RESOURCE: Resource = Resource::$name;
                fn meta(&self) -> &k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                    &self.metadata
                }
                fn meta_mut(&mut self) -> &mut k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
                    &mut self.metadata
                }
                fn from_any(object: &AnyObject) -> Option<&Self> {
                    if let AnyObject::$name(object) = object { Some(object) } else { None }
                }
                fn from_owned(object: AnyObject) -> Option<Self> {
                    object.try_into().ok()
                }
            }

            impl From<api::$group::$version::$name> for AnyObject {
                fn from(object: api::$group::$version::$name) -> Self {
                    Self::$name(Box::new(object))
                }
            }

            impl TryFrom<AnyObject> for api::$group::$version::$name {
                type Error = AnyObject;
                fn try_from(object: AnyObject) -> Result<Self, AnyObject> {
                    if let AnyObject::$name(object) = object { Ok(*object) } else { Err(object) }
                }
            }
        )*
    };
}
pub(crate) use registry;
