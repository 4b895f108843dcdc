//! Getting an image for a Pod: from this node, from another one, or from its registry.
//!
//! A copy of a tag may be out of date. A replacement, and any Pod that would start from a spare copy, therefore *checks*
//! it with the registry first, and goes without that answer only if it does not come promptly. After a reboot, a Pod
//! with the policy `Always` does the same with the image that it had. Any Pod goes without the answer if a rate limit
//! withholds it.
use super::{
    Step,
    container::pull_secrets,
    last_pull::{LastPull, Outcome},
};
use crate::{
    evidence::pull::Attempt,
    image::{self, access::Access},
    pod::machine::Persisted,
    state::{metrics::Operation, persist},
};
use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};
use trellis_image::{Image, ImageError, PullPolicy, RegistryFailure, Resolved};
use trellis_image_sharing::{CopyError, Delivery, Location, Pace, Winner};
use trellis_proto::patience::stretched;

/// How long a check waits for the registry's answer. It does not limit a download.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// The same after a reboot, when the network may still be coming up.
const REBOOT_CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// For this long, a Pod's further containers do not wait again for a registry that was silent.
const SILENCE: Duration = Duration::from_secs(5);
/// After this, a replacement that has started is a Pod like any other.
const FAILOVER_SECONDS: i64 = 300;

/// A Pod's need for one image.
pub(super) struct Request<'a> {
    pub step: &'a Step,
    /// `None` for an image volume.
    pub container: Option<&'a str>,
    /// Collects the evidence for `why`.
    pub attempt: Attempt<'a>,
    pub tell: image::Tell,
}

enum Source {
    ThisNode,
    Peer(String),
    Registry,
}

type Found = (Arc<Image>, Source);

impl Request<'_> {
    /// The image, and the message of its `Pulled` Event.
    pub(crate) async fn obtain(&mut self) -> Result<(Arc<Image>, String), ImageError> {
        let (name, began) = (self.attempt.name, Instant::now());
        let full_name = trellis_image::normalize(name)?;
        let may_check = self.may_check()?;
        // Most images need no credentials, so the Secrets are not read yet.
        let mut access = Access::new(&full_name, self.step.namespace(), &[])?;
        if may_check || self.attempt.policy == PullPolicy::Always || self.usable(&access)?.is_none() {
            access = Access::new(&full_name, self.step.namespace(), &pull_secrets(self.step).await)?;
        }
        let (image, source) = match self.attempt.policy {
            PullPolicy::Always => self.find_always(&full_name, &access, may_check).await?,
            _ => self.find(&full_name, &access, may_check).await?,
        };
        self.remember(&image, &access, may_check).await;
        let from = match source {
            Source::ThisNode => return Ok((image, format!("Container image \"{name}\" already present on machine"))),
            Source::Peer(node) => format!(" from node {node}"),
            Source::Registry => String::new(),
        };
        self.step.ctx.sharing.images_changed();
        let (ms, bytes) = (began.elapsed().as_millis(), image.size_bytes);
        Ok((image, format!("Successfully pulled image \"{name}\"{from} in {ms}ms. Image size: {bytes} bytes.")))
    }

    /// With `IfNotPresent`, a Pod checks once, and only what can have moved.
    fn may_check(&self) -> Result<bool, ImageError> {
        let (store, name) = (&self.step.ctx.images, self.attempt.name);
        Ok(match self.attempt.policy {
            PullPolicy::Never => false,
            PullPolicy::Always => self.is_failover() && self.last_pull().outcome() != Some(Outcome::Refused),
            PullPolicy::IfNotPresent if name.contains('@') => false,
            PullPolicy::IfNotPresent => match store.get(name)? {
                Some(image) if image.imported || self.marker("checked", &image.id).exists() => false,
                Some(image) => self.is_failover() || store.spare_only().contains(&image.id),
                None => self.is_failover(),
            },
        })
    }

    async fn find_always(&mut self, full_name: &str, access: &Access, may_check: bool) -> Result<Found, ImageError> {
        let found = match self.unconfirmed_image() {
            Some(image) => {
                (self.attempt.was_present, self.attempt.credentials) = (true, access.auths.len());
                self.note_pulling();
                let timeout = if may_check { CHECK_TIMEOUT } else { REBOOT_CHECK_TIMEOUT };
                self.check(full_name, access, None, Some(image), timeout).await
            }
            None => self.find(full_name, access, may_check).await,
        };
        let found = found.or_else(|error| self.despite_rate_limit(error, access));
        match &found {
            Ok((image, _)) => self.last_pull().record(Outcome::Image(image.id.clone())).await,
            Err(ImageError::Refused { .. }) => self.last_pull().record(Outcome::Refused).await,
            Err(_) => {}
        }
        found
    }

    /// This node's image, if only a rate limit keeps the registry from confirming it.
    fn despite_rate_limit(&self, error: ImageError, access: &Access) -> Result<Found, ImageError> {
        let was_refused = self.last_pull().outcome() == Some(Outcome::Refused);
        if was_refused || error.registry_failure() != Some(RegistryFailure::LookupLimited) {
            return Err(error);
        }
        let Some(image) = self.usable(access)? else { return Err(error) };
        self.note_skipped(&image, &error.to_string());
        Ok((image, Source::ThisNode))
    }

    fn note_skipped(&self, image: &Image, why: &str) {
        let message = format!("Using an unchecked copy of image \"{}\" ({}): {why}", self.attempt.name, image.id);
        self.step.note(true, "RegistrySkipped", message, self.container);
    }

    /// The image that the Pod had last, unless the registry has refused it, or has served it since the node booted.
    fn unconfirmed_image(&self) -> Option<Arc<Image>> {
        let (store, last_pull) = (&self.step.ctx.images, self.last_pull());
        if last_pull.is_confirmed() {
            return None;
        }
        match last_pull.outcome() {
            Some(Outcome::Refused) => None,
            Some(Outcome::Image(id)) => store.take(&id).ok()?,
            // Release 0.6.0 recorded no outcome.
            None => {
                let image = store.take(self.attempt.name).ok()??;
                let state: Persisted = persist::read_json(&self.step.dir.state())?;
                let has_used = state.image_ids().any(|id| image::gc::is(&image, id));
                has_used.then_some(image)
            }
        }
    }

    fn last_pull(&self) -> LastPull {
        let memory_dir = crate::volume::memory_dir(&self.step.ctx.run_dir, self.step.uid());
        LastPull::new(self.step.dir.path(), &memory_dir, self.attempt.name)
    }

    fn confirm(&self) {
        if self.attempt.policy == PullPolicy::Always {
            self.last_pull().confirm();
        }
    }

    fn note_pulling(&self) {
        self.step.note(false, "Pulling", format!("Pulling image \"{}\"", self.attempt.name), self.container);
    }

    async fn find(&mut self, full_name: &str, access: &Access, may_check: bool) -> Result<Found, ImageError> {
        let (ctx, policy) = (&self.step.ctx, self.attempt.policy);
        let is_always = policy == PullPolicy::Always;
        let own = self.usable(access)?;
        (self.attempt.was_present, self.attempt.credentials) = (own.is_some(), access.auths.len());
        let has_missed_import = match &own {
            Some(image) => !ctx.sharing.is_current(full_name, image).await,
            None => false,
        };
        let mut location = None;
        if own.is_none() || has_missed_import || may_check {
            location = ctx.sharing.find(full_name, &access.grants).await;
        }
        let location = location.filter(|Location { image: entry, .. }| match &own {
            _ if has_missed_import || policy == PullPolicy::Never => entry.all_nodes,
            Some(own) if own.id == entry.id => false,
            // An import to other nodes replaces only a spare copy.
            Some(own) if entry.imported => {
                let is_older = ctx.images.summary(full_name).is_some_and(|own| own.unix_millis < entry.unix_millis);
                is_older && ctx.images.spare_only().contains(&own.id)
            }
            _ => true,
        });
        let checks = may_check
            && match &location {
                Some(location) => is_always || !location.image.imported,
                None => own.is_some() && (is_always || ctx.images.is_copy_of_pull(full_name)),
            };
        if let Some(image) = own.clone().filter(|_| !is_always && !checks && location.is_none()) {
            return Ok((image, Source::ThisNode));
        }
        if policy != PullPolicy::Never {
            self.note_pulling();
        }
        if checks {
            return self.check(full_name, access, location, own, CHECK_TIMEOUT).await;
        }
        match self.fetch(access, policy, location, own).await? {
            (_, Source::ThisNode | Source::Peer(_)) if is_always => {
                self.attempt.was_present = true;
                self.pull(access, policy, Arc::default()).await
            }
            found => Ok(found),
        }
    }

    /// What the registry has. Without its answer, the latest copy that is to be had.
    async fn check(
        &self,
        full_name: &str,
        access: &Access,
        location: Option<Location>,
        own: Option<Arc<Image>>,
        timeout: Duration,
    ) -> Result<Found, ImageError> {
        let is_always = self.attempt.policy == PullPolicy::Always;
        let mut why = match self.resolve(full_name, access, timeout).await {
            Some(Ok(resolved)) => match self.fetch_resolved(&resolved, access, location.clone()).await {
                Err(error) if error.registry_failure() == Some(RegistryFailure::DownloadLimited) => {
                    format!("the tag has moved to {}, which cannot be downloaded: {error}", resolved.digest())
                }
                found => return found.inspect(|_| self.confirm()),
            },
            // With IfNotPresent, any other Pod would start despite a refusal.
            Some(Err(error)) if is_always && !error.registry_failure().is_some_and(RegistryFailure::is_outage) => {
                return Err(error);
            }
            Some(Err(error)) => error.to_string(),
            None => format!("the registry did not answer within {}ms", stretched(timeout).as_millis()),
        };
        let latest = location.as_ref().map(|location| location.image.id.clone());
        let (image, source) = self.fetch(access, PullPolicy::Always, location, own).await?;
        if !matches!(source, Source::Registry) {
            if let Some(latest) = latest.filter(|latest| *latest != image.id) {
                why += &format!("; the tag has since moved to {latest}, which no node could provide");
            }
            self.note_skipped(&image, &why);
        }
        Ok((image, source))
    }

    /// `None` if the registry is silent.
    async fn resolve(
        &self,
        full_name: &str,
        access: &Access,
        timeout: Duration,
    ) -> Option<Result<Resolved, ImageError>> {
        let silent = self.marker("silent", full_name.split('/').next().unwrap_or_default());
        let noticed = fs::metadata(&silent).and_then(|file| file.modified());
        if noticed.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < stretched(SILENCE))) {
            return None;
        }
        let answer = image::resolve(&self.step.ctx.images, self.attempt.name, access.auths.clone());
        tokio::time::timeout(stretched(timeout), answer).await.inspect_err(|_| mark(&silent)).ok()
    }

    async fn fetch_resolved(
        &self,
        resolved: &Resolved,
        access: &Access,
        location: Option<Location>,
    ) -> Result<Found, ImageError> {
        let store = &self.step.ctx.images;
        if let Some(image) = store.confirm(resolved).await? {
            return Ok((image, Source::Registry));
        }
        let location = location.filter(|location| location.image.served_digest == resolved.digest());
        let found = self.fetch(access, PullPolicy::Always, location, None).await?;
        // A copy has the time and the grants of an earlier answer.
        store.confirm(resolved).await?;
        Ok(found)
    }

    /// From other nodes, or from the registry if that is faster. If no node delivers, `own` comes before the registry.
    async fn fetch(
        &self,
        access: &Access,
        policy: PullPolicy,
        location: Option<Location>,
        own: Option<Arc<Image>>,
    ) -> Result<Found, ImageError> {
        let (sharing, has_own) = (&self.step.ctx.sharing, own.is_some());
        let delivery = match &location {
            None => None,
            // A registry may have something else under the name of an import.
            Some(location) if location.image.imported => self.copy(location, has_own).await,
            Some(location) => {
                let copy = || async move {
                    let delivery = self.copy(location, has_own).await;
                    (delivery.is_some() || has_own).then_some(delivery)
                };
                let pulled_bytes = Arc::default();
                let pull = self.pull(access, policy, Arc::clone(&pulled_bytes));
                match sharing.race(copy, pull, &pulled_bytes).await? {
                    Winner::Copy(delivery) => delivery,
                    Winner::Pull(found) => return Ok(found),
                }
            }
        };
        if let Some(delivery) = delivery
            && let Ok(copied) = sharing.keep(delivery).await.inspect_err(|error| self.copy_failed(error))
        {
            return Ok((copied.image, copied.peer.map_or(Source::ThisNode, Source::Peer)));
        }
        match own {
            Some(image) => Ok((image, Source::ThisNode)),
            None => self.pull(access, policy, Arc::default()).await,
        }
    }

    /// Slow peers get a second chance, unless the Pod can start without them or needs the registry anyway.
    async fn copy(&self, location: &Location, has_own: bool) -> Option<Delivery> {
        let needs_registry = self.attempt.policy == PullPolicy::Always && !self.is_failover();
        for pace in [Pace::Fast, Pace::Slow] {
            match self.step.ctx.sharing.copy(location, pace).await.inspect_err(|error| self.copy_failed(error)) {
                Err(CopyError::Peers { some_were_slow: true, .. }) if !has_own && !needs_registry => {}
                copied => return copied.ok(),
            }
        }
        None
    }

    fn copy_failed(&self, error: &CopyError) {
        if matches!(error, CopyError::Peers { .. } | CopyError::Store(_)) {
            let message = format!("Failed to copy image \"{}\" from another node: {error}", self.attempt.name);
            self.step.note(true, "ImageCopyFailed", message, self.container);
        }
    }

    async fn pull(&self, access: &Access, policy: PullPolicy, bytes: Arc<AtomicU64>) -> Result<Found, ImageError> {
        let (store, name) = (self.step.ctx.images.clone(), self.attempt.name.to_owned());
        let began = Instant::now();
        let image = image::ensure(store, name, policy, access.auths.clone(), Arc::clone(&self.tell), bytes).await;
        if policy != PullPolicy::Never {
            self.step.ctx.registry.metrics.record_operation(Operation::PullImage, began, image.is_err());
        }
        Ok((image.inspect(|_| self.confirm())?, Source::Registry))
    }

    /// This node's image, if the Pod may use it.
    fn usable(&self, access: &Access) -> Result<Option<Arc<Image>>, ImageError> {
        let store = &self.step.ctx.images;
        let image = store.take(self.attempt.name)?;
        Ok(image.filter(|image| store.permits(&image.id, &access.grants) || self.marker("image", &image.id).exists()))
    }

    async fn remember(&self, image: &Image, access: &Access, is_checked: bool) {
        let (store, id) = (&self.step.ctx.images, image.id.as_str());
        // A Pod that has had a private image keeps it, so that its containers restart after their Secret is gone.
        if !store.permits(id, &[]) {
            mark(&self.marker("image", id));
        }
        if is_checked {
            mark(&self.marker("checked", id));
        }
        let unmarked = store.set_spare_only(id, false).await;
        match unmarked.and(access.record(store, id).await) {
            Ok(true) => self.step.ctx.sharing.images_changed(),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, image = id, "cannot record that a Pod uses an image"),
        }
    }

    /// An empty file in the Pod's directory, about an image's ID or a registry.
    fn marker(&self, kind: &str, subject: &str) -> PathBuf {
        self.step.dir.path().join(format!("{kind}-{}", subject.trim_start_matches("sha256:")))
    }

    fn is_failover(&self) -> bool {
        let metadata = &self.step.pod.metadata;
        let age = metadata
            .creation_timestamp
            .as_ref()
            .map(|created| jiff::Timestamp::now().as_second() - created.0.as_second());
        // It may have waited for a node throughout a long power cut.
        let is_pending = self.step.pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Pending"));
        let is_new = is_pending || age.is_some_and(|age| age < FAILOVER_SECONDS);
        is_new && trellis_model::node_loss::replaces(metadata).is_some()
    }
}

fn mark(marker: &Path) {
    if let Err(error) = fs::write(marker, "") {
        tracing::debug!(%error, file = %marker.display(), "cannot write a Pod's image marker");
    }
}
