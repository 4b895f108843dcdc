//! What garbage collection knows of every object.

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use memchr::memmem::Finder;
use serde::de::IgnoredAny;
use trellis_apiserver::ops::encode::IN_CLEAR;
use trellis_model::Resource;
use trellis_model::resource::is_custom_group;
use trellis_store::Stored;

/// What garbage collection needs to know of any object.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Meta {
    /// Its revision.
    pub revision: u64,
    /// The revision at which it was created.
    pub created: u64,
    /// metadata.generation, for kinds that are cached decoded.
    pub generation: Option<i64>,
    /// metadata.uid.
    pub uid: Arc<str>,
    /// metadata.ownerReferences.
    pub owners: Vec<Owner>,
    /// metadata.finalizers.
    pub finalizers: Vec<String>,
    /// Its deletion was asked for.
    pub deleting: bool,
    /// Content is encrypted.
    pub sealed: bool,
    /// It is encrypted, and an older version wrote it: nothing is known but its owners' uids.
    pub outdated: bool,
}

/// One owner reference.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Owner {
    /// The owner's uid.
    pub uid: Arc<str>,
    /// Its kind, if that is registered. Only then can its absence be known.
    pub resource: Option<Resource>,
    /// `KIND.GROUP`, if a CustomResourceDefinition may define its kind.
    pub custom_kind: Option<Box<str>>,
    /// Its name, if it is the controller.
    pub controller_name: Option<Arc<str>>,
    /// blockOwnerDeletion.
    pub blocks: bool,
}

fn owner(reference: &OwnerReference) -> Owner {
    let group = reference.api_version.split_once('/').map(|(group, _)| group).filter(|group| is_custom_group(group));
    Owner {
        uid: Arc::from(reference.uid.as_str()),
        resource: Resource::from_api_version_kind(&reference.api_version, &reference.kind).ok(),
        custom_kind: group.map(|group| format!("{}.{group}", reference.kind).into()),
        controller_name: (reference.controller == Some(true)).then(|| Arc::from(reference.name.as_str())),
        blocks: reference.block_owner_deletion == Some(true),
    }
}

/// Of an object that is decoded.
pub(super) fn meta_of(revision: u64, meta: &ObjectMeta) -> Meta {
    Meta {
        revision,
        uid: Arc::from(meta.uid.as_deref().unwrap_or_default()),
        owners: meta.owner_references.iter().flatten().map(owner).collect(),
        finalizers: meta.finalizers.clone().unwrap_or_default(),
        deleting: meta.deletion_timestamp.is_some(),
        ..Meta::default()
    }
}

/// Where none of these stands, the index says all there is. (Inside of text they would be escaped; as a key of
/// the content they cost a closer look.)
static TELLING: LazyLock<[Finder<'static>; 2]> =
    LazyLock::new(|| ["\"finalizers\"", "\"deletionTimestamp\""].map(Finder::new));

/// Of an object that nothing else is read of: labels, annotations and content are passed over.
pub(super) fn read_meta(revision: u64, stored: &Stored) -> Result<Meta, serde_json::Error> {
    let mentions = |word: &Finder<'_>| word.find(&stored.json).is_some();
    if stored.index.owners.is_empty() && !TELLING.iter().any(mentions) {
        return Ok(Meta { revision, uid: Arc::from(stored.index.uid.as_str()), ..Meta::default() });
    }
    #[derive(serde::Deserialize)]
    struct Slim<'a> {
        #[serde(borrow)]
        metadata: SlimMeta<'a>,
    }
    let slim = serde_json::from_slice::<Slim<'_>>(&stored.json)?.metadata;
    Ok(Meta { uid: Arc::from(slim.uid.as_deref().unwrap_or_default()), ..slim.meta(revision) })
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct SlimMeta<'a> {
    #[serde(borrow)]
    uid: Option<Cow<'a, str>>,
    owner_references: Option<Vec<OwnerReference>>,
    finalizers: Option<Vec<String>>,
    deletion_timestamp: Option<IgnoredAny>,
}

impl SlimMeta<'_> {
    /// All but the uid.
    fn meta(self, revision: u64) -> Meta {
        Meta {
            revision,
            owners: self.owner_references.iter().flatten().map(owner).collect(),
            finalizers: self.finalizers.unwrap_or_default(),
            deleting: self.deletion_timestamp.is_some(),
            ..Meta::default()
        }
    }
}

/// Of an object whose content is encrypted.
pub(super) fn sealed_meta(revision: u64, stored: &Stored) -> Result<Meta, serde_json::Error> {
    let index = &stored.index;
    let meta = match index.field(IN_CLEAR) {
        Some(said) => serde_json::from_str::<SlimMeta<'_>>(said)?.meta(revision),
        None => {
            let owner = |uid: &String| Owner { uid: Arc::from(uid.as_str()), ..Owner::default() };
            let owners: Vec<Owner> = index.owners.iter().map(owner).collect();
            Meta { revision, outdated: !owners.is_empty(), owners, ..Meta::default() }
        }
    };
    Ok(Meta { uid: Arc::from(index.uid.as_str()), sealed: true, ..meta })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use serde_json::json;
    use trellis_model::AnyObject;

    use super::*;

    #[test]
    fn what_the_index_does_not_say_is_read() {
        let owner = json!([
            {"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": "u2", "blockOwnerDeletion": true},
            {"apiVersion": "bitnami.com/v1alpha1", "kind": "SealedSecret", "name": "s", "uid": "u3"}]);
        let plain = json!({"name": "x", "namespace": "n", "uid": "u1", "labels": {"a": "b"}});
        let with = |field: &str, value: serde_json::Value| {
            let mut meta = plain.clone();
            meta[field] = value;
            meta
        };
        let metas = [
            plain.clone(),
            with("finalizers", json!(["a.b/c"])),
            with("deletionTimestamp", json!("2026-01-02T03:04:05Z")),
            with("ownerReferences", owner),
        ];
        let sealer = trellis_apiserver::ops::Sealer::new(trellis_proto::pki::Key::generate());
        let stored = |object: &AnyObject| trellis_apiserver::ops::encode::encode(object, &sealer).unwrap().stored;
        for meta in metas {
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": meta});
            let (object, _) = AnyObject::from_value(Resource::Secret, &secret).unwrap();
            let all = Meta { sealed: true, ..meta_of(7, object.meta()) };
            assert_eq!(sealed_meta(7, &stored(&object)).unwrap(), all, "{secret}");
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": meta,
                "data": {"finalizers": "\"deletionTimestamp\""}});
            for data in [true, false] {
                let mut map = map.clone();
                if !data {
                    map.as_object_mut().unwrap().remove("data");
                }
                let (object, _) = AnyObject::from_value(Resource::ConfigMap, &map).unwrap();
                assert_eq!(read_meta(7, &stored(&object)).unwrap(), meta_of(7, object.meta()), "{map}");
            }
        }
    }
}
