//! Getting an image for a Pod: from this node, from another one, or from its registry.
use super::{Step, container::pull_credentials};
use crate::{evidence::pull::Attempt, image};
use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use trellis_image::{Auth, Image, ImageError, PullPolicy, RegistryFailure};
use trellis_image_sharing::{Copied, CopyError, Need, Pace, namespace_grant};
use trellis_proto::patience::stretched;

/// How long a replacement with the policy Always waits for the registry before it uses the node's copy.
const FAILOVER_REGISTRY_TIMEOUT: Duration = Duration::from_millis(500);
/// After this, a replacement is a Pod like any other.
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

impl Request<'_> {
    /// The image, and the message of its `Pulled` Event.
    pub async fn obtain(&mut self) -> Result<(Arc<Image>, String), ImageError> {
        let (name, began) = (self.attempt.name, Instant::now());
        let (image, source) = self.find().await?;
        self.remember(&image);
        let from = match source {
            Source::ThisNode => return Ok((image, format!("Container image \"{name}\" already present on machine"))),
            Source::Peer(node) => format!(" from node {node}"),
            Source::Registry => String::new(),
        };
        self.step.ctx.sharing.images_changed();
        let (ms, bytes) = (began.elapsed().as_millis(), image.size_bytes);
        Ok((image, format!("Successfully pulled image \"{name}\"{from} in {ms}ms. Image size: {bytes} bytes.")))
    }

    async fn find(&mut self) -> Result<(Arc<Image>, Source), ImageError> {
        let (ctx, name, policy) = (&self.step.ctx, self.attempt.name, self.attempt.policy);
        let full_name = trellis_image::normalize(name)?;
        let mut grants = vec![namespace_grant(self.step.namespace())];
        // Most images need no credentials, so the Secrets are not read yet.
        let mut own = self.usable(&grants)?;
        let mut auths = Vec::new();
        let is_current = match &own {
            Some(image) => ctx.sharing.is_current(&full_name, image).await,
            None => true,
        };
        if own.is_none() || policy == PullPolicy::Always {
            auths = pull_credentials(self.step, name).await;
            for auth in &auths {
                grants.push(trellis_image::sharing::grant(name, auth)?);
            }
            own = self.usable(&grants)?;
        }
        (self.attempt.was_present, self.attempt.credentials) = (own.is_some(), auths.len());
        if let Some(image) = own.clone().filter(|_| is_current && policy != PullPolicy::Always) {
            return Ok((image, Source::ThisNode));
        }
        if policy != PullPolicy::Never {
            self.step.note(false, "Pulling", format!("Pulling image \"{name}\""), self.container);
        }

        let may_skip_registry = policy == PullPolicy::Always && self.is_failover();
        let need = match (&own, policy) {
            (Some(_), _) if !is_current => Some(Need::Imported),
            (Some(_), _) => may_skip_registry.then_some(Need::Newer),
            (None, PullPolicy::Never) => Some(Need::Imported),
            (None, _) => Some(Need::Any),
        };
        let copied = match need {
            Some(need) => self.copy(&full_name, &grants, need, Pace::Fast).await,
            None => Err(CopyError::NotShared),
        };
        let mut slow_need = None;
        match copied {
            Ok(copied) if policy != PullPolicy::Always => return Ok(with_source(copied)),
            Ok(copied) => (own, self.attempt.was_present) = (Some(copied.image), true),
            Err(CopyError::Peers { some_were_slow: true, .. }) if policy != PullPolicy::Always => slow_need = need,
            Err(_) => {}
        }

        let pulled = match own {
            Some(image) if policy != PullPolicy::Always => return Ok((image, Source::ThisNode)),
            Some(image) if may_skip_registry => return self.pull_or(image, auths).await,
            _ => self.pull(auths).await,
        };
        match (pulled, slow_need) {
            (Ok(image), _) => Ok((image, Source::Registry)),
            (Err(error), Some(need)) => {
                self.copy(&full_name, &grants, need, Pace::Slow).await.map(with_source).or(Err(error))
            }
            (Err(error), None) => Err(error),
        }
    }

    /// This node's image, if the Pod may use it.
    fn usable(&self, grants: &[String]) -> Result<Option<Arc<Image>>, ImageError> {
        let store = &self.step.ctx.images;
        let image = store.take(self.attempt.name)?;
        Ok(image.filter(|image| store.permits(&image.id, grants) || self.marker(image).exists()))
    }

    /// A Pod that has had a private image keeps it, so that its containers restart after their Secret has changed.
    fn remember(&self, image: &Image) {
        if !self.step.ctx.images.permits(&image.id, &[])
            && let Err(error) = std::fs::write(self.marker(image), "")
        {
            tracing::debug!(%error, image = image.id, "cannot record that a Pod may use an image");
        }
    }

    fn marker(&self, image: &Image) -> PathBuf {
        self.step.dir.path().join(format!("image-{}", image.id.trim_start_matches("sha256:")))
    }

    fn is_failover(&self) -> bool {
        let metadata = &self.step.pod.metadata;
        let age = metadata
            .creation_timestamp
            .as_ref()
            .map(|created| jiff::Timestamp::now().as_second() - created.0.as_second());
        trellis_model::node_loss::replaces(metadata).is_some() && age.is_some_and(|age| age < FAILOVER_SECONDS)
    }

    async fn copy(&self, full_name: &str, grants: &[String], need: Need, pace: Pace) -> Result<Copied, CopyError> {
        let copied = self.step.ctx.sharing.copy(full_name, grants, need, pace).await;
        if let Err(error @ (CopyError::Peers { .. } | CopyError::Store(_))) = &copied {
            let message = format!("Failed to copy image \"{}\" from another node: {error}", self.attempt.name);
            self.step.note(true, "ImageCopyFailed", message, self.container);
        }
        copied
    }

    async fn pull(&self, auths: Vec<Auth>) -> Result<Arc<Image>, ImageError> {
        let Attempt { name, policy, .. } = self.attempt;
        image::ensure(self.step.ctx.images.clone(), name.to_owned(), policy, auths, Arc::clone(&self.tell)).await
    }

    /// Asks the registry, but does not let it hold up a failover. A refusal still counts.
    async fn pull_or(&self, own: Arc<Image>, auths: Vec<Auth>) -> Result<(Arc<Image>, Source), ImageError> {
        let limit = stretched(FAILOVER_REGISTRY_TIMEOUT);
        let why = match tokio::time::timeout(limit, self.pull(auths)).await {
            Ok(Err(error)) if error.registry_failure() == Some(RegistryFailure::Other) => error.to_string(),
            Ok(pulled) => return Ok((pulled?, Source::Registry)),
            Err(_) => format!("the pull did not finish within {}ms", limit.as_millis()),
        };
        let message = format!("Replacing a lost Pod with the node's copy of image \"{}\": {why}", self.attempt.name);
        self.step.note(true, "RegistrySkipped", message, self.container);
        Ok((own, Source::ThisNode))
    }
}

fn with_source(copied: Copied) -> (Arc<Image>, Source) {
    (copied.image, copied.peer.map_or(Source::ThisNode, Source::Peer))
}
