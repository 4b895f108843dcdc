//! Making a Pod's volumes ready, and keeping what they show of ConfigMaps, Secrets, tokens and the Pod fresh.
use super::{Step, expose, failure::Failure, image_volumes, nfs};
use crate::{
    api::{
        keys::Projected,
        refs::Held,
        tokens::{self, Tokens},
    },
    runtime::spec::{
        env::{Facts, Refs},
        resources,
    },
    volume::{
        self, Places, VolumeError, atomic,
        local::{self, Access},
        mounts, payload,
        persistent::{MountError, Resolver},
        used,
    },
};
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, ResourceRequirements, Volume};
use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};
use tokio::sync::watch;
use trellis_model::service_account::{ROOT_CA_CONFIG_MAP, ROOT_CA_KEY, token_owner};

/// After which a volume that could not be rewritten is tried again, though nothing changed: a disk was full.
const AGAIN: Duration = Duration::from_secs(60);

/// What a Pod's volumes are made of.
#[derive(Debug)]
pub(crate) struct Sources {
    /// The volumes.
    names: BTreeSet<String>,
    held: Held,
    tokens: Tokens,
    /// What the volumes show; `None` if that is not known. A rotation waits until it is dropped.
    shown: Option<Arc<Projected>>,
    is_exposed: bool,
}

/// Adds what the node itself provides: the tokens and the CA certificate.
fn with_tokens(mut refs: Refs, step: &Step, tokens: &Tokens, projected: &Projected) -> Refs {
    if tokens::are_needed(&step.pod) {
        refs.secrets.insert(tokens::secret_name(&step.pod), Arc::new(tokens.secret()));
        refs.config_maps.entry(ROOT_CA_CONFIG_MAP.to_owned()).or_insert_with(|| {
            let data = Some([(ROOT_CA_KEY.to_owned(), projected.ca_bundle.clone())].into());
            Arc::new(ConfigMap { data, ..ConfigMap::default() })
        });
    }
    refs
}

async fn renew(step: &Step, tokens: &mut Tokens) {
    if let Err(message) = tokens.renew().await {
        step.note(true, "FailedTokenRequest", message, None);
    }
}

async fn cached_tokens(step: &Step) -> Tokens {
    Tokens::cached(step.ctx.conn.clone(), Arc::clone(step.ctx.refs.kept()), Arc::clone(&step.pod)).await
}

/// The step for a Pod that has only these volumes.
fn narrowed(step: &Step, names: &BTreeSet<String>) -> Step {
    Step { pod: used::only(&step.pod, names), ..step.clone() }
}

/// Sets up the named volumes. The result is for [`keep_sources_fresh`], and `retry` for [`image_volumes::mount_all`].
pub(crate) async fn prepare(
    whole: &Step,
    names: BTreeSet<String>,
    retry: watch::Receiver<()>,
) -> Result<Sources, Failure> {
    let step = &narrowed(whole, &names);
    image_volumes::mount_all(step, retry).await?;
    let mut held = step.ctx.refs.hold(step.namespace(), volume::references(&step.pod));
    // The disk cache has one entry for all of a Pod's tokens.
    let mut tokens = cached_tokens(if tokens::are_needed(&step.pod) { whole } else { step }).await;
    let projected = Arc::clone(&step.ctx.projected.borrow());
    renew(step, &mut tokens).await;
    let refs = with_tokens(held.get().await?, step, &tokens, &projected);
    let (ctx, links) = (&step.ctx, step.dir.volumes());
    let claims = resolver(step, &links);
    let admitted = step.after_transfers().await;
    let mut csi_volumes = ctx.csi.volumes_of(step.uid());
    let warnings = claims.link_all(&mut csi_volumes).await?;
    drop(admitted);
    for warning in warnings {
        ctx.recorder.note(&step.pod, warning);
    }
    mount_csi(step, &csi_volumes).await?;
    nfs::ensure(step, &names).await.map_err(|error| format!("{error:#}"))?;
    let (copy, tokens_needed) = (step.clone(), tokens::are_needed(&step.pod));
    let done = tokio::task::spawn_blocking(move || make_all(&copy, &refs));
    if let Err(error) = done.await.map_err(|e| e.to_string())? {
        return Err(match &error {
            // The Secret of the Pod's tokens is the node's own, and is not watched.
            VolumeError::Missing { name, .. } | VolumeError::MissingKey { name, .. } if held.contains(name) => {
                Failure::missing(error.to_string(), held)
            }
            VolumeError::Io { volume, path, source } => Failure::lasting(format!(
                "MountVolume.SetUp failed for volume {volume:?} : {}: {source}",
                path.display()
            )),
            _ => Failure::lasting(error.to_string()),
        });
    }
    let is_exposed = expose::begin(step).await;
    Ok(Sources { names, held, tokens, shown: tokens_needed.then_some(projected), is_exposed })
}

fn resolver<'a>(step: &'a Step, links: &'a Path) -> Resolver<'a> {
    let Step { ctx, pod, .. } = step;
    Resolver { conn: &ctx.conn, heartbeat: &ctx.heartbeat, node: &ctx.node_name, data_dir: &ctx.data_dir, links, pod }
}

pub(super) async fn check_restores(step: &Step) -> Result<(), MountError> {
    resolver(step, &step.dir.volumes()).check_restores().await
}

/// Mounts lost CSI and NFS volumes again, so that no container starts on an empty directory.
pub(crate) async fn check_mounts(step: &Step, container: &Container) -> Result<(), String> {
    let mut names = used::at_start(&step.pod);
    names.extend(used::by_container(container).cloned());
    mount_csi(&narrowed(step, &names), &step.ctx.csi.volumes_of(step.uid())).await?;
    nfs::ensure(step, &used::by_container(container).cloned().collect()).await.map_err(|error| format!("{error:#}"))
}

/// Mounts the Pod's inline CSI volumes and those in `names`.
async fn mount_csi(step: &Step, names: &BTreeSet<String>) -> Result<(), String> {
    let is_wanted =
        || step.ctx.registry.get(step.uid()).is_none_or(|view| view.pod.metadata.deletion_timestamp.is_none());
    let volumes = step.pod.spec.as_ref().and_then(|spec| spec.volumes.as_deref()).unwrap_or_default();
    for volume in volumes {
        if volume.csi.is_some() || names.contains(&volume.name) {
            let mounted = step.ctx.csi.mount(&step.pod, volume, is_wanted).await;
            let failed = |error| format!("MountVolume.SetUp failed for volume {:?} : {error}", volume.name);
            if let Some(warning) = mounted.map_err(failed)? {
                step.ctx.recorder.note(&step.pod, warning);
            }
        }
    }
    Ok(())
}

/// Rewrites what changed and maintains CSI volumes, as long as it is polled; `object` has the Pod as it is now.
pub(crate) async fn keep_sources_fresh(step: Step, sources: Sources, object: watch::Receiver<Arc<Pod>>) {
    let step = narrowed(&step, &sources.names);
    let record = |note| step.ctx.recorder.note(&step.pod, note);
    let exposing = expose::maintain(&step, sources.is_exposed);
    tokio::join!(exposing, step.ctx.csi.maintain(&step.pod, &record), rewrite_on_change(step.clone(), sources, object));
}

async fn rewrite_on_change(mut step: Step, sources: Sources, mut object: watch::Receiver<Arc<Pod>>) {
    let Sources { names, mut held, mut tokens, mut shown, .. } = sources;
    if held.is_empty() && !volume::show_pod(&step.pod) && !tokens::are_needed(&step.pod) {
        return;
    }
    let mut rotations = step.ctx.projected.subscribe();
    let mut wanted = Arc::clone(&rotations.borrow_and_update());
    if shown.as_ref().is_none_or(|shown| shown.ca_bundle != wanted.ca_bundle) {
        rotations.mark_changed();
    }
    let needs_tokens = tokens::are_needed(&step.pod);
    let mut failed = false;
    loop {
        tokens.require_header(&wanted.token_header);
        let has_bundle = shown.as_ref().is_some_and(|shown| shown.ca_bundle == wanted.ca_bundle);
        if has_bundle && tokens.have_required_header() {
            shown = Some(Arc::clone(&wanted));
        }
        let refs = tokio::select! {
            refs = changed(&mut step.pod, &mut held, &mut object) => refs,
            () = tokio::time::sleep(AGAIN), if failed => Some(held.snapshot()),
            Ok(()) = rotations.changed() => {
                wanted = Arc::clone(&rotations.borrow_and_update());
                if !needs_tokens {
                    continue;
                }
                tokens.require_header(&wanted.token_header);
                Some(held.snapshot())
            }
            () = tokens.due() => {
                renew(&step, &mut tokens).await;
                Some(held.snapshot())
            }
        };
        let Some(refs) = refs else { return };
        let refs = with_tokens(refs, &step, &tokens, &wanted);
        let copy = narrowed(&step, &names);
        let done = tokio::task::spawn_blocking(move || refresh(&copy, &refs)).await;
        let errors = done.unwrap_or_default();
        failed = !errors.is_empty();
        if needs_tokens && tokens.have_required_header() {
            shown = Some(Arc::clone(&wanted));
        }
        for error in errors {
            // The old content stays, as in Kubernetes: better than none.
            step.note(true, "FailedMount", error.to_string(), None);
        }
    }
}

/// Rewrites each volume that shows objects; one that cannot be does not hold up the others.
fn refresh(step: &Step, refs: &Refs) -> Vec<VolumeError> {
    let spec = step.pod.spec.as_ref();
    let volumes = spec.and_then(|s| s.volumes.as_deref()).unwrap_or_default();
    let writer = Writer::new(step, refs);
    volumes.iter().filter_map(|v| writer.payload(v).err()).collect()
}

/// Waits until a ConfigMap, a Secret, or what a volume may show of `pod` changes; takes the newer Pod.
async fn changed(pod: &mut Arc<Pod>, held: &mut Held, object: &mut watch::Receiver<Arc<Pod>>) -> Option<Refs> {
    let old = Arc::clone(pod);
    // An ephemeral container can add another user.
    let owner = |pod: &Pod| pod.spec.as_ref().and_then(token_owner);
    let differs = |new: &Arc<Pod>| {
        old.metadata.labels != new.metadata.labels
            || old.metadata.annotations != new.metadata.annotations
            || owner(&old) != owner(new)
            || (volume::show_pod(&old) && !container_resources(&old).eq(container_resources(new)))
    };
    tokio::select! {
        refs = held.changed() => refs,
        Ok(new) = object.wait_for(differs) => {
            *pod = Arc::clone(&new);
            Some(held.snapshot())
        }
    }
}

/// They change when the Pod is resized.
fn container_resources(pod: &Pod) -> impl Iterator<Item = &Option<ResourceRequirements>> {
    let containers = pod.spec.iter().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    containers.map(|container| &container.resources).chain(pod.spec.iter().map(|spec| &spec.resources))
}

/// Where this Pod's volumes lie.
pub(crate) fn places(step: &Step) -> Places {
    let memory = volume::memory_dir(&step.ctx.run_dir, step.uid());
    let kubelet = step.ctx.kubelet.root().to_owned();
    let (disk, mut published) = (step.dir.volumes(), step.ctx.csi.paths(step.uid()));
    published.extend(volume::nfs::paths(&step.ctx.kubelet, &step.pod, &disk));
    Places { disk, memory, published, kubelet }
}

/// What all volumes of a Pod are written with.
struct Writer<'a> {
    step: &'a Step,
    refs: &'a Refs,
    facts: Facts,
    places: Places,
}

impl<'a> Writer<'a> {
    fn new(step: &'a Step, refs: &'a Refs) -> Self {
        Self { step, refs, facts: step.ctx.facts(&step.pod, &step.pod_ips()), places: places(step) }
    }

    /// Writes what a volume shows of objects; answers whether it is of that kind.
    fn payload(&self, v: &Volume) -> Result<bool, VolumeError> {
        let Some(mut content) = payload::of(v, &self.step.pod, self.refs, &self.facts)? else { return Ok(false) };
        payload::restrict_tokens(&mut content, v, &self.step.pod);
        let path = self.places.of(v);
        let failed = |source| VolumeError::Io { volume: v.name.clone(), path: path.clone(), source };
        let access = Access::of(v, &self.step.pod);
        let create = if path.starts_with(&self.places.memory) { local::secret_directory } else { local::directory };
        create(&path, access).map_err(failed)?;
        atomic::write(&path, &content, access.group, &mounts::nested_in(&self.step.pod, &v.name)).map_err(failed)?;
        Ok(true)
    }
}

fn make_all(step: &Step, refs: &Refs) -> Result<(), VolumeError> {
    let writer = Writer::new(step, refs);
    private(&writer.places.memory);
    let limit = resources::pod_cgroup(&step.pod).memory_bytes.and_then(|bytes| i64::try_from(bytes).ok());
    let memory_bytes = limit.unwrap_or(i64::MAX).min(writer.facts.allocatable_memory_bytes);
    let make = |v: &Volume| match v {
        _ if writer.payload(v)? => Ok(()),
        Volume { empty_dir: Some(source), .. } => {
            let source = local::capped(source, memory_bytes);
            local::empty_dir(&writer.places.of(v), &v.name, &source, Access::of(v, &step.pod))
        }
        // Without a type it is created only for a container's start: an init container may put a file there.
        Volume { host_path: Some(source), .. } if source.type_.as_deref().is_none_or(str::is_empty) => Ok(()),
        Volume { host_path: Some(source), .. } => local::host_path(&v.name, source),
        Volume { persistent_volume_claim: None, ephemeral: None, image: None, csi: None, nfs: None, .. } => {
            Err(VolumeError::Unsupported(v.name.clone()))
        }
        _ => Ok(()),
    };
    // One that fails does not hold up the others.
    let results: Vec<_> = step.pod.spec.iter().flat_map(|s| s.volumes.iter().flatten()).map(make).collect();
    results.into_iter().collect()
}

/// The folder of all Pods' secrets is root's alone.
fn private(memory: &Path) {
    use std::os::unix::fs::PermissionsExt;
    let Some(all) = memory.parent() else { return };
    let made = std::fs::create_dir_all(all)
        .and_then(|()| std::fs::set_permissions(all, std::fs::Permissions::from_mode(0o700)));
    if let Err(error) = made {
        tracing::error!(path = %all.display(), %error, "cannot make the directory of Secret volumes private");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn pod(label: &str, annotation: &str, phase: &str) -> Arc<Pod> {
        let pod = json!({"metadata": {"labels": {"a": label}, "annotations": {"b": annotation}},
            "status": {"phase": phase}});
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[tokio::test]
    async fn volumes_follow_the_labels_and_annotations_of_their_pod() {
        let (mut shown, mut held) = (pod("1", "1", "Pending"), Held::default());
        let (tx, mut object) = watch::channel(Arc::clone(&shown));
        for (new, follows) in [
            (pod("1", "1", "Running"), false),
            (pod("2", "1", "Running"), true),
            (pod("2", "2", "Running"), true),
            (pod("2", "2", "Failed"), false),
        ] {
            tx.send_replace(Arc::clone(&new));
            let news = futures::FutureExt::now_or_never(changed(&mut shown, &mut held, &mut object));
            assert_eq!(news.is_some(), follows, "{new:?}");
            assert_eq!(shown == new, follows);
        }
    }

    #[tokio::test]
    async fn a_downward_api_volume_follows_a_resize() {
        let sized = |memory: &str| -> Arc<Pod> {
            let container = json!({"name": "c", "resources": {"limits": {"memory": memory}}});
            let spec = json!({"containers": [container], "volumes": [{"name": "v", "downwardAPI": {}}]});
            Arc::new(serde_json::from_value(json!({"spec": spec})).unwrap())
        };
        let (_tx, mut object) = watch::channel(sized("2Gi"));
        let (mut shown, mut held) = (sized("1Gi"), Held::default());
        assert!(futures::FutureExt::now_or_never(changed(&mut shown, &mut held, &mut object)).is_some());
    }
}
