//! Pulling from a registry that speaks the OCI distribution protocol.
//!
//! Layers come in parallel and are unpacked while they arrive; a digest that does not match fails
//! the pull before anything is visible. A layer that the node has and the caller may read is not
//! fetched, and nothing at all of an image whose tag still means what it meant the last time.

mod fetch;

use std::{
    collections::{BTreeMap, HashMap},
    io,
    sync::{Arc, Mutex, PoisonError},
};

use futures::{FutureExt, StreamExt, TryStreamExt, future::BoxFuture, stream};
use oci_client::{Reference, errors::OciDistributionError};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex as AsyncMutex;

use crate::{
    Image, ImageConfiguration, ImageError, ImageStore, RegistryFailure,
    archive::DOCUMENT_MAX_BYTES,
    download,
    hosts::{Endpoint, Hosts},
    json, layer,
    manifest::{Descriptor, Document, Manifest},
    platform::{self, Platform},
    registry,
    remote::{Remote, RemoteError, at_most},
    store::{
        Held, NewImage,
        access::{Origin, PUBLIC, Reader, grant_for},
        read_config,
    },
};

/// Layers of one image fetched at once; the store bounds unpacking over all images besides.
const LAYERS_AT_ONCE: usize = 3;
/// Kubernetes' runtimes allow 127; overlayfs itself 500.
pub(crate) const LAYERS_MAX: usize = 128;

/// Indexes within an index.
pub(crate) const INDEX_DEPTH_MAX: usize = 2;
/// The user name by which Docker's credential helpers mark an identity token.
pub(crate) const IDENTITY_TOKEN_USER: &str = "<token>";

/// Who we are to a registry.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum Auth {
    /// Nobody.
    #[default]
    Anonymous,
    /// A user; also exchanged for a bearer token where the registry asks for one.
    Basic {
        /// Name.
        user: String,
        /// Password or access token.
        password: String,
    },
}

impl Auth {
    /// An OAuth 2 refresh token: `identitytoken` in a Docker configuration.
    #[must_use]
    pub fn identity_token(token: &str) -> Self {
        Self::Basic { user: IDENTITY_TOKEN_USER.to_owned(), password: token.to_owned() }
    }
}

impl std::fmt::Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Anonymous => f.write_str("Anonymous"),
            Self::Basic { user, .. } => write!(f, "Basic({user})"),
        }
    }
}

/// Kubernetes' imagePullPolicy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullPolicy {
    /// Ask the registry each time; what is present is not fetched again.
    Always,
    /// Pull what the node lacks.
    IfNotPresent,
    /// Use what the node has.
    Never,
}

/// How far a pull is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Bytes received of all layers, as compressed; those of layers present before included.
    pub received_bytes: u64,
    /// Their sum from the manifest.
    pub total_bytes: u64,
    /// Layers in place, those present before included.
    pub layers_done: usize,
    /// All layers.
    pub layers: usize,
}

type OnProgress = Arc<dyn Fn(Progress) + Send + Sync>;

/// A registry's answer to what a name stands for.
#[derive(Clone, Debug)]
pub struct Resolved {
    name: String,
    digest: String,
    origin: Origin,
}

impl Resolved {
    /// Of the manifest or index.
    #[must_use]
    pub fn digest(&self) -> &str {
        &self.digest
    }
}

impl ImageStore {
    /// Asks the mirrors and the registry as a pull does, but downloads no layer and waits for no other pull.
    pub async fn resolve(&self, name: &str, auth: &Auth) -> Result<Resolved, ImageError> {
        let pull = Pull { store: self, name, auth, reference: crate::parse(name)?, on_progress: Arc::new(drop) };
        pull.run(&|remote, grant| pull.resolve(remote, grant).boxed()).await
    }

    /// The node's image of that name, if it is what the registry has. The credentials that asked may use it from now on.
    pub async fn confirm(&self, resolved: &Resolved) -> Result<Option<Arc<Image>>, ImageError> {
        let known = self.shared.served(&resolved.name).filter(|(_, digest)| *digest == resolved.digest);
        let Some((id, _)) = known else { return Ok(None) };
        // It may have been collected or replaced meanwhile.
        let Some(image) = self.take(&resolved.name)?.filter(|image| image.id == id) else { return Ok(None) };
        if !self.shared.is_complete(&id).await {
            return Ok(None);
        }
        self.record_answer(&id, resolved.name.clone(), resolved.origin.clone()).await;
        Ok(Some(image))
    }

    /// Makes sure that the node has the image, as the policy says. Several callers asking for one
    /// name share one pull. An image that only other credentials have pulled counts as absent.
    pub async fn ensure(
        &self,
        name: &str,
        policy: PullPolicy,
        auth: &Auth,
        progress: impl Fn(Progress) + Send + Sync + 'static,
    ) -> Result<Arc<Image>, ImageError> {
        let reference = crate::parse(name)?;
        let grants = [grant_for(&reference, auth)];
        let present = || Ok::<_, ImageError>(self.take(name)?.filter(|image| self.permits(&image.id, &grants)));
        match (policy, present()?) {
            (PullPolicy::Never | PullPolicy::IfNotPresent, Some(image)) => return Ok(image),
            (PullPolicy::Never, None) => return Err(ImageError::NotPresent { name: name.to_owned() }),
            _ => {}
        }
        let lock = Keyed::lock(&self.shared.pulls, reference.whole());
        let _one = lock.mutex.lock().await;
        if policy == PullPolicy::IfNotPresent
            && let Some(image) = present()?
        {
            return Ok(image);
        }
        let pull = Pull { store: self, name, auth, reference, on_progress: Arc::new(progress) };
        pull.run(&|remote, grant| pull.download(remote, grant).boxed()).await
    }
}

/// What to do at a mirror or registry, given the grant that its answer earns.
type Action<'a, T> = dyn Fn(Arc<Remote>, String) -> BoxFuture<'a, Result<T, ImageError>> + Sync + 'a;

struct Pull<'a> {
    store: &'a ImageStore,
    name: &'a str,
    auth: &'a Auth,
    reference: Reference,
    on_progress: OnProgress,
}

impl Pull<'_> {
    async fn run<T>(&self, action: &Action<'_, T>) -> Result<T, ImageError> {
        let shared = &self.store.shared;
        let hosts = shared.registry_config.get().map(|file| Hosts::load(file)).transpose()?.unwrap_or_default();
        let (mirrors, registry) = hosts.endpoints(&self.reference, self.auth, &shared.options.insecure_registries);
        let mut failures = String::new();
        for mirror in &mirrors {
            let reason = match self.try_endpoint(mirror, action).await {
                Ok(done) => return Ok(done),
                Err(ImageError::Registry { reason, .. } | ImageError::Refused { reason, .. }) => reason,
                Err(error) => error.to_string(),
            };
            tracing::warn!(image = self.name, mirror = mirror.host, reason, "cannot pull from a mirror");
            failures += &format!("; mirror {}: {reason}", mirror.host);
        }
        let mut result = None;
        if *self.auth == Auth::Anonymous
            && let Some(auth) = hosts.credentials(&self.reference)
        {
            match self.try_endpoint(&Endpoint { auth, ..registry.clone() }, action).await {
                // The image may be public.
                Err(ImageError::Refused { .. }) => failures += "; it refused the user in this node's registries.json",
                other => result = Some(other),
            }
        }
        let result = match result {
            Some(result) => result,
            None => self.try_endpoint(&registry, action).await,
        };
        result.map_err(|mut error| {
            if let ImageError::Registry { reason, .. } | ImageError::Refused { reason, .. } = &mut error {
                reason.push_str(&failures);
            }
            error
        })
    }

    /// Falls back to the endpoint's next scheme only if the server has not responded at all.
    async fn try_endpoint<T>(&self, endpoint: &Endpoint, action: &Action<'_, T>) -> Result<T, ImageError> {
        // A mirror does not see the Pod's credentials, and serves every Pod alike.
        let grant = if endpoint.upstream.is_some() { PUBLIC.to_owned() } else { grant_for(&self.reference, self.auth) };
        let mut schemes = endpoint.schemes.iter();
        loop {
            let scheme = schemes.next().copied().unwrap_or("https");
            let remote = Remote::new(endpoint, scheme, Arc::clone(&self.store.shared.blocked));
            let remote = Arc::new(remote.map_err(|e| self.registry(&e))?);
            match action(Arc::clone(&remote), grant.clone()).await {
                Err(error) if schemes.len() > 0 && !remote.has_responded() => {
                    tracing::debug!(%error, "trying plain HTTP")
                }
                result => return result,
            }
        }
    }

    async fn resolve(&self, remote: Arc<Remote>, grant: String) -> Result<Resolved, ImageError> {
        let origin = Origin::verified(grant);
        let digest = match self.digest(&remote).await? {
            Some(digest) => digest,
            None => self.document(&remote, self.which()).await?.1,
        };
        Ok(Resolved { name: self.reference.whole(), digest, origin })
    }

    async fn download(&self, remote: Arc<Remote>, grant: String) -> Result<Arc<Image>, ImageError> {
        // Dated before the download, during which the tag may move.
        let (remote, origin) = (&remote, Origin::verified(grant.clone()));
        let mut served = None;
        if self.store.shared.served(&self.reference.whole()).is_some() {
            served = self.digest(remote).await?;
        }
        if let Some(digest) = served.clone()
            && let Some(image) = self.store.confirm(&self.resolved(digest, &origin)).await?
        {
            return Ok(image);
        }
        let (manifest, manifest_digest, served) = match self.manifest(remote).await {
            Ok(found) => found,
            Err(error) => return self.without_download(remote, served, &origin, error).await,
        };
        let config = match self.config(remote, &manifest.config).await {
            Ok(config) => config,
            Err(error) => return self.without_download(remote, Some(served), &origin, error).await,
        };
        let found = layer::digest(Sha256::new_with_prefix(&config));
        if found != manifest.config.digest {
            return Err(self.wrong_digest("configuration", found, &manifest.config.digest));
        }
        let (parsed, config) = read_config(self.name, &config)?;
        let diff_ids = self.diff_ids(&manifest, &parsed)?;
        let held = self.layers(remote, &Reader::new(&self.reference, &grant), &manifest, &diff_ids).await?;
        let new = NewImage {
            id: manifest.config.digest,
            manifest_digest,
            index_digest: None,
            names: vec![self.reference.whole()],
            served: BTreeMap::from([(self.reference.whole(), served)]),
            diff_ids,
            config,
            imported: false,
            origin,
            packed: Vec::new(),
        };
        let shared = Arc::clone(&self.store.shared);
        let image = blocking(move || shared.commit(new)).await?;
        drop(held);
        Ok(image)
    }

    /// What the registry is asked for: a digest or a tag.
    fn which(&self) -> &str {
        self.reference.digest().or(self.reference.tag()).unwrap_or("latest")
    }

    /// What the name stands for, if the registry tells that without a download.
    async fn digest(&self, remote: &Remote) -> Result<Option<String>, ImageError> {
        let digest = remote.digest(self.which()).await.map_err(|e| self.refused("manifest", e))?;
        Ok(digest.filter(|digest| digest.starts_with("sha256:")))
    }

    fn resolved(&self, digest: String, origin: &Origin) -> Resolved {
        Resolved { name: self.reference.whole(), digest, origin: origin.clone() }
    }

    /// If `error` is a rate limit, the node may still have the image, under this or another tag of the repository.
    /// `served` is the name's digest, if that is known already.
    async fn without_download(
        &self,
        remote: &Remote,
        mut served: Option<String>,
        origin: &Origin,
        error: ImageError,
    ) -> Result<Arc<Image>, ImageError> {
        if error.registry_failure() != Some(RegistryFailure::DownloadLimited) {
            return Err(error);
        }
        let (shared, name) = (Arc::clone(&self.store.shared), self.reference.whole());
        // For a name that it has pulled before, the node has just asked.
        if served.is_none() && shared.served(&name).is_none() {
            served = self.digest(remote).await?;
        }
        let Some(digest) = served else { return Err(error.with_failure(RegistryFailure::LookupLimited)) };
        let resolved = self.resolved(digest.clone(), origin);
        blocking(move || shared.name_by_digest(&name, &digest)).await?;
        self.store.confirm(&resolved).await?.ok_or(error)
    }

    /// The image's manifest and its digest, of an index the one for this machine; and the digest of what the
    /// registry has under the image's name, the manifest or the index.
    async fn manifest(&self, remote: &Remote) -> Result<(Manifest, String, String), ImageError> {
        let (mut document, served) = self.document(remote, self.which()).await?;
        let (mut digest, mut depth) = (served.clone(), 0);
        loop {
            let entries = match (document.config, document.manifests) {
                (Some(config), _) => return Ok((Manifest { config, layers: document.layers }, digest, served)),
                (None, Some(entries)) if depth <= INDEX_DEPTH_MAX => entries,
                (None, Some(_)) => return Err(self.malformed("its indexes are nested too deeply".to_owned())),
                (None, None) => {
                    let reason = "its manifest has no configuration; Docker's schema 1 is not supported";
                    return Err(self.malformed(reason.to_owned()));
                }
            };
            let Some(best) = best_entry(&entries) else {
                let none = OciDistributionError::ImageManifestNotFoundError("no entry for this platform".into());
                return Err(self.registry(&none));
            };
            (document, digest) = self.document(remote, &best.digest).await?;
            depth += 1;
        }
    }

    /// A manifest or index by tag or digest; its bytes are those that the digest promises.
    async fn document(&self, remote: &Remote, which: &str) -> Result<(Document, String), ImageError> {
        let (bytes, promised) = remote.manifest(which).await.map_err(|e| self.refused("manifest", e))?;
        let found = layer::digest(Sha256::new_with_prefix(&bytes));
        let asked = which.contains(':').then(|| which.to_owned());
        // A registry may say it with another algorithm; what was asked for counts in any case.
        let promised = promised.filter(|d| d.starts_with("sha256:"));
        let other = asked.iter().chain(&promised).find(|expected| **expected != found).cloned();
        if let Some(expected) = other {
            return Err(self.wrong_digest("manifest", found, &expected));
        }
        let manifest = json::from_slice(&bytes).map_err(|e| self.malformed(format!("its manifest: {e}")))?;
        Ok((manifest, found))
    }

    /// The configuration's bytes: no more of them than the manifest says, and than one may have.
    async fn config(&self, remote: &Arc<Remote>, descriptor: &Descriptor) -> Result<Vec<u8>, ImageError> {
        let size = u64::try_from(descriptor.size).unwrap_or(u64::MAX);
        if size > DOCUMENT_MAX_BYTES {
            let reason = format!("its configuration has {size} bytes, the limit is {DOCUMENT_MAX_BYTES}");
            return Err(self.malformed(reason));
        }
        let blob =
            download::blob(remote, &descriptor.digest, size, 0).await.map_err(|e| self.refused("configuration", e))?;
        match at_most(blob, size).await {
            Ok((bytes, true)) => Ok(bytes),
            Ok((_, false)) => {
                Err(self.malformed(format!("its configuration is longer than the {size} bytes its manifest says")))
            }
            Err(e) => {
                let (name, registry) = (self.name.to_owned(), self.reference.registry().to_owned());
                Err(ImageError::Registry {
                    name,
                    registry,
                    failure: RegistryFailure::Other,
                    reason: registry::chain(&e),
                })
            }
        }
    }

    fn diff_ids(&self, manifest: &Manifest, config: &ImageConfiguration) -> Result<Vec<String>, ImageError> {
        let diff_ids = config.rootfs().diff_ids().clone();
        if diff_ids.len() != manifest.layers.len() {
            let reason =
                format!("{} layers in the manifest, {} in the configuration", manifest.layers.len(), diff_ids.len());
            return Err(self.malformed(reason));
        }
        if diff_ids.len() > LAYERS_MAX {
            return Err(self.malformed(format!("{} layers, the limit is {LAYERS_MAX}", diff_ids.len())));
        }
        Ok(diff_ids)
    }

    async fn layers(
        &self,
        remote: &Arc<Remote>,
        reader: &Reader,
        manifest: &Manifest,
        diff_ids: &[String],
    ) -> Result<Vec<Held>, ImageError> {
        let total_bytes = manifest.layers.iter().map(|l| u64::try_from(l.size).unwrap_or(0)).sum();
        let start = Progress { received_bytes: 0, total_bytes, layers_done: 0, layers: diff_ids.len() };
        let progress = Arc::new(Mutex::new(start));
        // Not `map` over the stream: its closure would make the future of `ensure` not Send.
        let mut layers = Vec::with_capacity(diff_ids.len());
        for (descriptor, diff_id) in manifest.layers.iter().zip(diff_ids) {
            layers.push(self.layer(remote, reader, descriptor, diff_id, Arc::clone(&progress)));
        }
        stream::iter(layers).buffer_unordered(LAYERS_AT_ONCE).try_collect().await
    }

    async fn layer(
        &self,
        remote: &Arc<Remote>,
        reader: &Reader,
        descriptor: &Descriptor,
        diff_id: &str,
        progress: Arc<Mutex<Progress>>,
    ) -> Result<Held, ImageError> {
        let shared = &self.store.shared;
        let lock = Keyed::lock(&shared.unpacking, diff_id.to_owned());
        let _one = lock.mutex.lock().await;
        let (store, wanted) = (Arc::clone(shared), diff_id.to_owned());
        let may_read = shared.may_read(reader, diff_id);
        let held = match blocking(move || Ok(may_read.then(|| store.reuse(&wanted)).flatten())).await? {
            Some(held) => {
                self.tell(&progress, |p| p.received_bytes += u64::try_from(descriptor.size).unwrap_or(0));
                held
            }
            None => self.fetch(remote, descriptor, diff_id, &progress).await?,
        };
        shared.add_reader(reader, diff_id);
        self.tell(&progress, |p| p.layers_done += 1);
        Ok(held)
    }

    fn tell(&self, progress: &Mutex<Progress>, change: impl FnOnce(&mut Progress)) {
        update(progress, &self.on_progress, change);
    }

    fn registry(&self, error: &OciDistributionError) -> ImageError {
        registry::explain(self.name, self.reference.registry(), self.auth, error)
    }

    fn refused(&self, what: &str, error: RemoteError) -> ImageError {
        match error {
            RemoteError::Registry(error) => self.registry(&error),
            RemoteError::Limited(error) => self.registry(&error).with_failure(RegistryFailure::DownloadLimited),
            RemoteError::Broken(error) => self.registry(&error.into()),
            RemoteError::TooLong { size: Some(size), limit } => {
                self.malformed(format!("its {what} has {size} bytes, the limit is {limit}"))
            }
            RemoteError::TooLong { size: None, limit } => {
                self.malformed(format!("its {what} exceeds the limit of {limit} bytes"))
            }
        }
    }

    fn malformed(&self, reason: String) -> ImageError {
        ImageError::Malformed { name: self.name.to_owned(), reason }
    }

    fn wrong_digest(&self, what: &'static str, found: String, expected: &str) -> ImageError {
        ImageError::Digest { name: self.name.to_owned(), what, found, expected: expected.to_owned() }
    }
}

fn best_entry(entries: &[Descriptor]) -> Option<&Descriptor> {
    let rank = |entry: &Descriptor| entry.platform.as_ref().map_or(Some(platform::UNSPECIFIED), Platform::rank);
    entries.iter().filter_map(|entry| Some((rank(entry)?, entry))).min_by_key(|(rank, _)| *rank).map(|(_, entry)| entry)
}

fn update(progress: &Mutex<Progress>, tell: &OnProgress, change: impl FnOnce(&mut Progress)) {
    let now = {
        let mut progress = progress.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut progress);
        *progress
    };
    tell(now);
}

pub(crate) fn verify(
    name: &str,
    unpacked: &layer::Unpacked,
    blob_digest: &str,
    diff_id: &str,
) -> Result<(), ImageError> {
    let wrong = |what, found: &str, expected: &str| ImageError::Digest {
        name: name.to_owned(),
        what,
        found: found.to_owned(),
        expected: expected.to_owned(),
    };
    if unpacked.blob_digest != blob_digest {
        return Err(wrong("a layer", &unpacked.blob_digest, blob_digest));
    }
    if unpacked.diff_id != diff_id {
        return Err(wrong("an uncompressed layer", &unpacked.diff_id, diff_id));
    }
    Ok(())
}

type Locks = Mutex<HashMap<String, Arc<AsyncMutex<()>>>>;

/// A lock by name that leaves the table with its last user, so that the table stays as small as
/// what is under way.
pub(crate) struct Keyed<'a> {
    locks: &'a Locks,
    key: String,
    pub mutex: Arc<AsyncMutex<()>>,
}

impl<'a> Keyed<'a> {
    pub fn lock(locks: &'a Locks, key: String) -> Self {
        let mut table = locks.lock().unwrap_or_else(PoisonError::into_inner);
        let mutex = Arc::clone(table.entry(key.clone()).or_default());
        Self { locks, key, mutex }
    }
}

impl Drop for Keyed<'_> {
    fn drop(&mut self) {
        let mut table = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        // The table's own and this one.
        if Arc::strong_count(&self.mutex) <= 2 {
            table.remove(&self.key);
        }
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImageError> + Send + 'static,
) -> Result<T, ImageError> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) => Err(ImageError::Io { path: "image store".into(), source: io::Error::other(error) }),
    }
}
