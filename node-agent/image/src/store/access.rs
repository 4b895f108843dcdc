//! Who may use an image.
//!
//! An image's record lists *grants*, one for each way in which a registry has delivered it. A Pod may use the image if
//! it holds one of them. Otherwise it has to ask the registry, which adds its grant. The Secret that held
//! accepted credentials gets a grant of its own, which outlasts a change of its password.
//!
//! A manifest can name any layer, so a pull skips only the layers that its [`Reader`] could already read.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{ImageStore, Shared, records, records::Record};
use crate::{Auth, ImageError, Reference, layer, pull::blocking};

/// The grant of an image that was imported, or pulled without a Pod's credentials. Every Pod holds it.
pub const PUBLIC: &str = "public";
/// The grant of an image that a release before 0.5.0 pulled. Every Pod on this node holds it, but none elsewhere.
pub const PRELOADED: &str = "preloaded";
/// The oldest are dropped.
const MAX_GRANTS: usize = 64;

/// The grant of these credentials for the repository of `name`.
pub fn grant(name: &str, auth: &Auth) -> Result<String, ImageError> {
    Ok(grant_for(&crate::parse(name)?, auth))
}

/// The grant of the pull Secret with this UID for the repository of `name`, whatever its password.
pub fn secret_grant(name: &str, namespace: &str, uid: &str) -> Result<String, ImageError> {
    Ok(hashed_grant(&format!("secret:{namespace}"), &crate::parse(name)?, [namespace, uid]))
}

pub(crate) fn grant_for(reference: &Reference, auth: &Auth) -> String {
    let Auth::Basic { user, password } = auth else { return PUBLIC.to_owned() };
    hashed_grant("credential", reference, [user, password])
}

fn hashed_grant(prefix: &str, reference: &Reference, holder: [&str; 2]) -> String {
    let mut hash = Sha256::new();
    for part in [reference.registry(), reference.repository()].into_iter().chain(holder) {
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    layer::digest(hash).replacen("sha256", prefix, 1)
}

/// On whose behalf a layer is downloaded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    Anyone,
    /// Whoever may pull from this repository, as `registry/path`.
    Repository(String),
}

impl Reader {
    pub fn new(reference: &Reference, grant: &str) -> Self {
        if grant == PUBLIC { Self::Anyone } else { Self::Repository(repository(reference)) }
    }
}

fn repository(reference: &Reference) -> String {
    format!("{}/{}", reference.registry(), reference.repository())
}

/// How an image was obtained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub grants: Vec<String>,
    /// When the first node pulled or imported it.
    pub unix_millis: u64,
    /// Another node vouches for its contents, which were not verified against its ID.
    pub copied: bool,
}

/// For records that have none.
impl Default for Origin {
    fn default() -> Self {
        Self { grants: vec![PRELOADED.to_owned()], unix_millis: 0, copied: false }
    }
}

impl Origin {
    /// For an import that ends now, or a registry that is asked now.
    pub fn verified(grant: String) -> Self {
        let unix_millis = u64::try_from(jiff::Timestamp::now().as_millisecond()).unwrap_or(0);
        Self { grants: vec![grant], unix_millis, copied: false }
    }

    /// Keeps the grants of the record that this one replaces, unless those were for contents that only claimed this ID.
    pub(super) fn succeed(&mut self, before: &Origin) {
        if self.copied || !before.copied {
            let own = std::mem::replace(&mut self.grants, before.grants.clone());
            self.add(&own);
        }
    }

    /// Returns whether any was new.
    fn add(&mut self, grants: &[String]) -> bool {
        let before = self.grants.clone();
        for grant in grants {
            if !self.grants.iter().any(|known| known == grant || known == PUBLIC) {
                self.grants.push(grant.clone());
            }
            if self.grants.len() > MAX_GRANTS {
                self.grants.remove(usize::from(self.grants[0] == PRELOADED));
            }
        }
        self.grants != before
    }
}

impl Record {
    fn permits(&self, grants: &[String]) -> bool {
        let is_held = |grant: &String| grant == PUBLIC || grant == PRELOADED || grants.contains(grant);
        self.imported || self.origin.grants.iter().any(is_held)
    }

    fn is_open_to(&self, reader: &Reader) -> bool {
        let is_in =
            |wanted: &str| self.names.iter().flat_map(|name| crate::parse(name)).any(|r| repository(&r) == wanted);
        self.permits(&[]) || matches!(reader, Reader::Repository(wanted) if is_in(wanted))
    }

    pub(super) fn grants(&self) -> Vec<String> {
        if self.imported { vec![PUBLIC.to_owned()] } else { self.origin.grants.clone() }
    }
}

impl ImageStore {
    /// Whether a Pod with these grants may use the image.
    #[must_use]
    pub fn permits(&self, id: &str, grants: &[String]) -> bool {
        self.shared.index().by_id.get(id).is_some_and(|record| record.permits(grants))
    }

    /// Gives the image the grant `secret` if it has the grant `credential`. Returns whether that changed anything.
    pub async fn extend_grant(&self, id: &str, credential: &str, secret: &str) -> Result<bool, ImageError> {
        let (shared, id, credential, secret) =
            (self.shared.clone(), id.to_owned(), credential.to_owned(), secret.to_owned());
        let extend =
            move |record: &mut Record| record.origin.grants.contains(&credential) && record.origin.add(&[secret]);
        blocking(move || shared.update(&id, extend)).await
    }

    /// Records that a registry has the image under this name. A Pod need not fail because the disk refuses that.
    pub(crate) async fn record_answer(&self, id: &str, name: String, answer: Origin) {
        let (shared, own_id) = (self.shared.clone(), id.to_owned());
        let change = move |record: &mut Record| {
            record.origin.add(&answer.grants);
            if record.names.contains(&name) {
                let time = record.time_of(&name).max(answer.unix_millis);
                record.named_at.insert(name, time);
            }
            true
        };
        if let Err(error) = blocking(move || shared.update(&own_id, change)).await {
            tracing::warn!(image = id, %error, "cannot record that the registry has confirmed an image");
        }
    }
}

impl Shared {
    /// Whether the node has the layer, and `reader` has downloaded it or may use an image that contains it.
    pub fn may_read(&self, reader: &Reader, diff_id: &str) -> bool {
        let index = self.index();
        let Some(layer) = index.layers.get(diff_id) else { return false };
        let mut images = index.by_id.values().filter(|record| record.diff_ids.iter().any(|own| own == diff_id));
        layer.readers.contains(&Reader::Anyone)
            || layer.readers.contains(reader)
            || images.any(|record| record.is_open_to(reader))
    }

    pub(crate) fn add_reader(&self, reader: &Reader, diff_id: &str) {
        if let Some(layer) = self.index().layers.get_mut(diff_id).filter(|layer| layer.readers.len() < MAX_GRANTS) {
            layer.readers.insert(reader.clone());
        }
    }

    /// Writes the record if `change` returns true, and returns whether it did. Blocking.
    pub(super) fn update(&self, id: &str, change: impl FnOnce(&mut Record) -> bool) -> Result<bool, ImageError> {
        let mut index = self.index();
        let Some(record) = index.by_id.get_mut(id) else { return Ok(false) };
        let is_changed = change(record);
        if is_changed {
            records::write(&self.record(id)?, record)?;
        }
        Ok(is_changed)
    }
}
