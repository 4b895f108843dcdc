//! The released `Object` enum.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use k8s_openapi::api::core::v1::{ConfigMap, Event, Namespace, Node, Pod, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;

use super::kind::{Kind, UnknownKind};
use crate::resource::registry::DynStrategy;
use crate::resource::{AnyObject, ObjectError, Resource};

/// An object of one of the kinds in [`Kind`]. [`AnyObject`] has all kinds.
#[derive(Clone, Debug, PartialEq)]
pub enum Object {
    /// core/v1 Namespace
    Namespace(Box<Namespace>),
    /// core/v1 Node
    Node(Box<Node>),
    /// core/v1 Pod
    Pod(Box<Pod>),
    /// apps/v1 ReplicaSet
    ReplicaSet(Box<ReplicaSet>),
    /// apps/v1 Deployment
    Deployment(Box<Deployment>),
    /// networking.k8s.io/v1 NetworkPolicy
    NetworkPolicy(Box<NetworkPolicy>),
    /// core/v1 ConfigMap
    ConfigMap(Box<ConfigMap>),
    /// core/v1 Secret
    Secret(Box<Secret>),
    /// core/v1 Event
    Event(Box<Event>),
}

/// Why bytes are not the object that they claim to be.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    /// The text is not JSON.
    #[error("not JSON: {0}")]
    Json(#[from] serde_json::Error),
    /// A field has the wrong type; the path says which.
    #[error("{kind} cannot be read: {field}: {message}")]
    Field {
        /// The kind that was expected.
        kind: Kind,
        /// `spec.replicas`; `(root)` for the object itself.
        field: String,
        /// What is wrong with the value.
        message: String,
    },
    /// The document names no kind.
    #[error("object has no {0}: every manifest needs apiVersion and kind")]
    NoKind(&'static str),
    /// The document names a kind that Trellis does not serve.
    #[error(transparent)]
    Unknown(#[from] UnknownKind),
}

macro_rules! each_kind {
    ($value:expr, $o:ident => $body:expr) => {
        match $value {
            Object::Namespace($o) => $body,
            Object::Node($o) => $body,
            Object::Pod($o) => $body,
            Object::ReplicaSet($o) => $body,
            Object::Deployment($o) => $body,
            Object::NetworkPolicy($o) => $body,
            Object::ConfigMap($o) => $body,
            Object::Secret($o) => $body,
            Object::Event($o) => $body,
        }
    };
}

impl From<ObjectError> for DecodeError {
    fn from(error: ObjectError) -> Self {
        match error {
            ObjectError::Json(e) => Self::Json(e),
            ObjectError::Field { kind, field, message } => {
                kind.try_into().map_or_else(Self::Unknown, |kind| Self::Field { kind, field, message })
            }
            ObjectError::NoKind(field) => Self::NoKind(field),
            ObjectError::Unknown(e) => Self::Unknown(e),
        }
    }
}

impl Object {
    pub(super) fn strategy(&self) -> &dyn DynStrategy {
        each_kind!(self, o => &**o)
    }

    pub(super) fn strategy_mut(&mut self) -> &mut dyn DynStrategy {
        each_kind!(self, o => &mut **o)
    }

    /// See [`AnyObject::decode`].
    pub fn decode(kind: Kind, json: &[u8]) -> Result<Object, DecodeError> {
        Ok(AnyObject::decode(kind.into(), json)?.try_into()?)
    }

    /// See [`AnyObject::from_value`].
    pub fn from_value(kind: Kind, value: &Value) -> Result<(Object, Vec<String>), DecodeError> {
        let (object, unknown) = AnyObject::from_value(kind.into(), value)?;
        Ok((object.try_into()?, unknown))
    }

    /// The object in this JSON text, if it is of `kind` and has no unknown or unsupported field.
    pub fn read_plain(kind: Kind, json: &[u8]) -> Option<Object> {
        let value: Value = serde_json::from_slice(json).ok()?;
        let (object, unknown) = Self::from_value(kind, &value).ok()?;
        let clean = unknown.is_empty() && crate::warnings::unacted(kind, &value).is_empty();
        (clean && Self::kind_of_value(&value).ok()? == kind).then_some(object)
    }

    /// See [`AnyObject::type_errors`].
    pub fn type_errors(kind: Kind, value: &Value) -> Vec<(String, String)> {
        AnyObject::type_errors(kind.into(), value)
    }

    /// See [`AnyObject::kind_of_value`].
    pub fn kind_of_value(value: &Value) -> Result<Kind, DecodeError> {
        Ok(AnyObject::kind_of_value(value)?.try_into()?)
    }

    /// See [`AnyObject::encode`].
    pub fn encode(&self) -> Vec<u8> {
        self.strategy().encode().unwrap_or_default()
    }

    /// See [`AnyObject::to_value`].
    pub fn to_value(&self) -> Value {
        self.strategy().to_value().unwrap_or_default()
    }

    /// Its metadata.
    pub fn meta(&self) -> &ObjectMeta {
        each_kind!(self, o => &o.metadata)
    }

    /// Its metadata, to be changed.
    pub fn meta_mut(&mut self) -> &mut ObjectMeta {
        each_kind!(self, o => &mut o.metadata)
    }

    /// `metadata.name`, empty when it has none yet.
    pub fn name(&self) -> &str {
        self.meta().name.as_deref().unwrap_or_default()
    }

    /// `metadata.namespace`, empty for cluster-scoped objects.
    pub fn namespace(&self) -> &str {
        self.meta().namespace.as_deref().unwrap_or_default()
    }

    /// `metadata.uid`, empty before admission.
    pub fn uid(&self) -> &str {
        self.meta().uid.as_deref().unwrap_or_default()
    }

    /// See [`AnyObject::with_status_of`].
    #[must_use]
    pub fn with_status_of(mut self, other: &Object) -> Object {
        self.strategy_mut().copy_status(&other.clone().into());
        self
    }

    /// See [`AnyObject::has_status`].
    pub fn has_status(kind: Kind) -> bool {
        AnyObject::has_status(kind.into())
    }
}

macro_rules! conversions {
    ($($variant:ident),*) => {
    $(
        impl From<$variant> for Object {
            fn from(o: $variant) -> Object {
                Object::$variant(Box::new(o))
            }
        }
        impl TryFrom<Object> for $variant {
            type Error = Object;
            fn try_from(o: Object) -> Result<$variant, Object> {
                match o {
                    Object::$variant(x) => Ok(*x),
                    other => Err(other),
                }
            }
        }
    )*

        impl Object {
            /// Its kind.
            pub fn kind(&self) -> Kind {
                match self {
                    $(Self::$variant(_) => Kind::$variant,)*
                }
            }
        }

        impl From<Kind> for Resource {
            fn from(kind: Kind) -> Self {
                match kind {
                    $(Kind::$variant => Self::$variant,)*
                }
            }
        }

        impl From<Object> for AnyObject {
            fn from(object: Object) -> Self {
                match object {
                    $(Object::$variant(o) => Self::$variant(o),)*
                }
            }
        }

        impl TryFrom<AnyObject> for Object {
            type Error = UnknownKind;
            fn try_from(object: AnyObject) -> Result<Self, UnknownKind> {
                match object {
                    $(AnyObject::$variant(o) => Ok(Self::$variant(o)),)*
                    other => Err(UnknownKind {
                        api_version: other.kind().api_version().to_owned(),
                        kind: other.kind().name().to_owned(),
                    }),
                }
            }
        }
    };
}
conversions!(Namespace, Node, Pod, ReplicaSet, Deployment, NetworkPolicy, ConfigMap, Secret, Event);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use serde_json::json;

    #[test]
    fn all_wrong_types_are_told() {
        let pod = serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "t"},
            "spec": {"hostNetwork": "yes", "containers": [
                {"name": 1, "image": "x", "command": "ls", "args": ["a", 2], "ports": [{"containerPort": "80"}]}, "text"]}});
        let fields: Vec<String> = Object::type_errors(Kind::Pod, &pod).into_iter().map(|(f, _)| f).collect();
        let mut sorted = fields.clone();
        sorted.sort();
        let c = |rest: &str| format!("spec.containers[{rest}");
        let want = [
            c("0].args[1]"),
            c("0].command"),
            c("0].name"),
            c("0].ports[0].containerPort"),
            c("1]"),
            "spec.hostNetwork".into(),
        ];
        assert_eq!(sorted, want);
        assert!(Object::type_errors(Kind::Pod, &serde_json::json!({"metadata": {"name": "t"}})).is_empty());
        assert_eq!(Object::type_errors(Kind::Pod, &serde_json::json!([])).len(), 1);
    }

    #[test]
    fn round_trip_with_api_version() {
        for k in Kind::ALL {
            let v = json!({"apiVersion": k.api_version(), "kind": k.name(), "metadata": {"name": "x"}});
            assert_eq!(Object::kind_of_value(&v).unwrap(), k);
            let (o, unknown) = Object::from_value(k, &v).unwrap();
            assert!(unknown.is_empty());
            assert_eq!(o.kind(), k);
            let again = Object::decode(k, &o.encode()).unwrap();
            assert_eq!(again, o);
            assert_eq!(o.to_value()["kind"], k.name());
        }
    }

    #[test]
    fn a_wrong_type_is_told_with_its_path() {
        let v = json!({"apiVersion":"v1","kind":"Pod","metadata":{"name":"x"},
            "spec":{"containers":[{"name":"a","ports":[{"containerPort":"eighty"}]}]}});
        let e = Object::from_value(Kind::Pod, &v).unwrap_err().to_string();
        assert!(e.contains("spec.containers[0].ports[0].containerPort"), "{e}");
    }

    #[test]
    fn unknown_fields_come_back() {
        let v = json!({"apiVersion":"v1","kind":"Pod","metadata":{"name":"x","colour":"red"},
            "spec":{"containers":[{"name":"a","imag":"y"}]}, "extra": 1});
        let (_, unknown) = Object::from_value(Kind::Pod, &v).unwrap();
        assert_eq!(unknown, ["extra", "metadata.colour", "spec.containers[0].imag"]);
    }

    #[test]
    fn no_kind() {
        assert!(matches!(Object::kind_of_value(&json!({})), Err(DecodeError::NoKind("apiVersion"))));
        assert!(matches!(
            Object::kind_of_value(&json!({"apiVersion":"v1","kind":"Service"})),
            Err(DecodeError::Unknown(_))
        ));
    }
}
