//! Kinds that CustomResourceDefinitions add at run time.
//!
//! [`Resource`] is `Copy` and hands out `&'static` names, so the names of a custom kind are interned and never freed.
//! [`CustomKinds`] bounds that memory. The schema is not interned: a kind refers to it weakly, and the control plane,
//! which implements [`CustomSchema`], replaces it when the definition changes.

mod object;

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::registry::Descriptor;
use super::{Column, Resource, ResourceInfo, Scope, Subresource};
use crate::field::FieldError;

pub use object::CustomObject;

/// The feature level of custom resources.
const FEATURE_LEVEL: u32 = 2;

/// The behavior of one version of a custom kind. `content` is an object without `apiVersion`, `kind` and `metadata`.
pub trait CustomSchema: Send + Sync {
    /// The version's `openAPIV3Schema`.
    fn openapi(&self) -> &Value;
    /// The revision of the definition that this was built from.
    fn revision(&self) -> u64;
    /// Removes the fields that the schema does not describe, and returns their paths.
    fn prune(&self, content: &mut Map<String, Value>) -> Vec<String>;
    /// Fills in the schema's defaults.
    fn set_defaults(&self, content: &mut Map<String, Value>);
    /// Checks a whole object, as the successor of `old` if there is one.
    fn validate(&self, object: &Value, old: Option<&Value>, out: &mut Vec<FieldError>);
    /// One cell for each column after NAME.
    fn cells(&self, object: &Value, now: Timestamp) -> Vec<String>;
}

/// Where the scale subresource finds its fields, as JSON pointers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ScalePaths<S = &'static str> {
    /// The desired number of replicas.
    pub spec_replicas: S,
    /// The observed number of replicas.
    pub status_replicas: S,
    /// A label selector in the syntax of `-l`. Built-in kinds have [`ResourceInfo::selector_path`] instead.
    pub label_selector: Option<S>,
}

/// Everything about one version of a custom kind except its schema.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct CustomInfo {
    /// `example.com`
    pub group: String,
    /// `v1`
    pub version: String,
    /// `Widget`
    pub kind: String,
    /// `WidgetList`
    pub list_kind: String,
    /// `widgets`
    pub plural: String,
    /// `widget`
    pub singular: String,
    /// Whether objects live in a Namespace.
    pub namespaced: bool,
    /// Abbreviations.
    pub short_names: Vec<String>,
    /// Groups of kinds such as `all`.
    pub categories: Vec<String>,
    /// Whether it has the status subresource.
    pub has_status: bool,
    /// Its scale subresource.
    pub scale: Option<ScalePaths<String>>,
    /// The header of each column after NAME, and whether only `-o wide` shows it.
    pub columns: Vec<(String, bool)>,
    /// Paths such as `spec.color`.
    pub selectable_fields: Vec<String>,
    /// The warning for clients of a deprecated version.
    pub deprecation_warning: Option<String>,
}

struct Interned {
    info: &'static CustomInfo,
    descriptor: Descriptor,
    schema: RwLock<Option<Weak<dyn CustomSchema>>>,
}

/// One version of a custom kind. Two are equal if their groups and kinds are, as they then address the same objects.
#[derive(Clone, Copy)]
pub struct CustomKind(&'static Interned);

impl CustomKind {
    fn leak(info: CustomInfo) -> Self {
        let info: &'static CustomInfo = Box::leak(Box::new(info));
        let strs = |all: &'static [String]| &*all.iter().map(String::as_str).collect::<Vec<_>>().leak();
        let columns = info.columns.iter().map(|(name, wide)| Column { name, wide: *wide });
        let columns = std::iter::once(Column::new("NAME")).chain(columns).collect::<Vec<_>>().leak();
        let scope = if info.namespaced { Scope::Namespaced } else { Scope::Cluster };
        let descriptor = Descriptor {
            group: &info.group,
            version: &info.version,
            api_version: format!("{}/{}", info.group, info.version).leak(),
            kind: &info.kind,
            plural: &info.plural,
            info: ResourceInfo {
                short_names: strs(&info.short_names),
                categories: strs(&info.categories),
                subresources: match (info.has_status, &info.scale) {
                    (true, Some(_)) => &[Subresource::Status, Subresource::Scale],
                    (true, None) => &[Subresource::Status],
                    (false, Some(_)) => &[Subresource::Scale],
                    (false, None) => &[],
                },
                has_generation: true,
                selectable_fields: strs(&info.selectable_fields),
                ..ResourceInfo::new(scope, FEATURE_LEVEL, columns)
            },
            convert: |_| {},
            decode: object::decode,
            decode_strict: object::decode_strict,
            type_errors: object::type_errors,
            warnings: |_, _| {},
        };
        Self(Box::leak(Box::new(Interned { info, descriptor, schema: RwLock::new(None) })))
    }

    /// The kind of a stored object whose definition is not at hand. It has no version, scope or schema, and decodes
    /// objects as they are stored, which is enough to edit their metadata and to delete them.
    ///
    /// The names are never freed, so they must come from the store, not from a request.
    pub fn of_stored(group: &str, kind: &str) -> Self {
        static KINDS: Mutex<BTreeMap<(&str, &str), CustomKind>> = Mutex::new(BTreeMap::new());
        let mut kinds = KINDS.lock().unwrap_or_else(PoisonError::into_inner);
        let known: &BTreeMap<(&str, &str), CustomKind> = &kinds;
        if let Some(found) = known.get(&(group, kind)) {
            return *found;
        }
        let plural = kind.to_ascii_lowercase();
        let new = Self::leak(CustomInfo { group: group.into(), kind: kind.into(), plural, ..CustomInfo::default() });
        kinds.insert(new.identity(), new);
        new
    }

    /// Its names, subresources and columns.
    pub fn info(self) -> &'static CustomInfo {
        self.0.info
    }

    pub(crate) fn descriptor(self) -> &'static Descriptor {
        &self.0.descriptor
    }

    fn identity(self) -> (&'static str, &'static str) {
        (self.0.descriptor.group, self.0.descriptor.kind)
    }
}

impl PartialEq for CustomKind {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for CustomKind {}

impl Ord for CustomKind {
    fn cmp(&self, other: &Self) -> Ordering {
        if std::ptr::eq(self.0, other.0) { Ordering::Equal } else { self.identity().cmp(&other.identity()) }
    }
}

impl PartialOrd for CustomKind {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for CustomKind {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.identity().hash(state);
    }
}

impl fmt::Debug for CustomKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.0.descriptor.kind, self.0.descriptor.api_version)
    }
}

/// The interned custom kinds of one API server.
#[derive(Debug, Default)]
pub struct CustomKinds {
    known: HashMap<&'static CustomInfo, CustomKind>,
    bytes: usize,
}

impl CustomKinds {
    /// The most memory that interned names take: about 30,000 typical versions.
    pub const MAX_BYTES: usize = 32 * 1024 * 1024;

    /// The kind for `info`, which uses `schema` for as long as the caller holds it. Equal infos share their memory.
    /// `None` if a new one would exceed [`CustomKinds::MAX_BYTES`].
    pub fn intern(&mut self, info: CustomInfo, schema: &Arc<dyn CustomSchema>) -> Option<Resource> {
        let kind = match self.known.get(&info) {
            Some(kind) => *kind,
            None => {
                // The debug text has every string, and enough punctuation to cover their headers.
                let bytes = self.bytes + size_of::<Interned>() + 2 * format!("{info:?}").len();
                if bytes > Self::MAX_BYTES {
                    return None;
                }
                self.bytes = bytes;
                let kind = CustomKind::leak(info);
                self.known.insert(kind.info(), kind);
                kind
            }
        };
        *kind.0.schema.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::downgrade(schema));
        Some(Resource::Custom(kind))
    }
}

/// Whether a CustomResourceDefinition may use this API group.
pub fn is_custom_group(group: &str) -> bool {
    const WITHOUT_STORAGE: [&str; 4] =
        ["authentication.k8s.io", "authorization.k8s.io", "events.k8s.io", "metrics.k8s.io"];
    group.contains('.') && !WITHOUT_STORAGE.contains(&group) && Resource::ALL.iter().all(|kind| kind.group() != group)
}

impl Resource {
    fn custom_info(self) -> Option<&'static CustomInfo> {
        if let Self::Custom(kind) = self { Some(kind.info()) } else { None }
    }

    /// The kind of a key in the store; see [`CustomKind::of_stored`].
    pub fn of_stored(group: &str, kind: &str) -> Option<Self> {
        let built_in = Self::ALL.into_iter().find(|r| r.name() == kind && r.group() == group);
        built_in.or_else(|| is_custom_group(group).then(|| Self::Custom(CustomKind::of_stored(group, kind))))
    }

    /// Whether a CustomResourceDefinition defines it.
    pub fn is_custom(self) -> bool {
        matches!(self, Self::Custom(_))
    }

    /// The current schema of a custom kind. `None` for a built-in kind, and once the definition no longer serves this
    /// version with these names and columns.
    pub fn custom_schema(self) -> Option<Arc<dyn CustomSchema>> {
        let Self::Custom(kind) = self else { return None };
        kind.0.schema.read().unwrap_or_else(PoisonError::into_inner).as_ref()?.upgrade()
    }

    /// `pod`
    pub fn singular(self) -> String {
        self.custom_info().map_or_else(|| self.name().to_ascii_lowercase(), |info| info.singular.clone())
    }

    /// `PodList`
    pub fn list_kind(self) -> String {
        self.custom_info().map_or_else(|| format!("{}List", self.name()), |info| info.list_kind.clone())
    }

    /// The warning for clients of a deprecated version.
    pub fn deprecation_warning(self) -> Option<&'static str> {
        self.custom_info()?.deprecation_warning.as_deref()
    }

    /// The fields behind the scale subresource, if the kind has one.
    pub fn scale_paths(self) -> ScalePaths {
        match self.custom_info().and_then(|info| info.scale.as_ref()) {
            Some(paths) => ScalePaths {
                spec_replicas: &paths.spec_replicas,
                status_replicas: &paths.status_replicas,
                label_selector: paths.label_selector.as_deref(),
            },
            None => ScalePaths {
                spec_replicas: "/spec/replicas",
                status_replicas: "/status/replicas",
                label_selector: None,
            },
        }
    }
}
