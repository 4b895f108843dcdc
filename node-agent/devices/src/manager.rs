//! The node's plugins, and which Pod holds which device.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use k8s_openapi::api::core::v1::{Pod, PodStatus, ResourceHealth, ResourceStatus};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::Status;

use crate::allocator::{self, Allocator, Ids, Request};
use crate::inventory::Inventory;
use crate::plugin::Plugin;
use crate::record::{Grant, Record};
use crate::{DeviceError, Injection, NodeReport};

const MAX_RESOURCES: usize = 64;
/// Plugins notice that the agent has restarted by polling, and then register again.
const PLUGIN_WAIT: Duration = Duration::from_secs(15);

/// What a Pod is to get.
#[derive(Debug, Default)]
pub struct Claim {
    /// Resources that the Node lists as those of device plugins, which may not have registered yet.
    pub plugin_resources: BTreeSet<String>,
    /// Whether the Pod's RuntimeClass has the handler `nvidia`.
    pub nvidia_handler: bool,
}

#[derive(Debug)]
struct Resource {
    plugin: Arc<Plugin>,
    watcher: AbortHandle,
    inventory: Inventory,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// The devices are set aside, and the record is not complete or not saved.
    #[default]
    Reserved,
    /// The plugins have answered this agent, and the record is saved.
    Allocated,
    /// An earlier agent saved the record. Its answers do not outlast a reboot.
    Loaded,
    Corrupt,
}

#[derive(Debug, Default)]
struct Holder {
    record: Record,
    stage: Stage,
}

#[derive(Debug, Default)]
struct State {
    resources: BTreeMap<String, Resource>,
    /// By the Pod's UID.
    holders: BTreeMap<String, Holder>,
}

impl State {
    fn current(&self, resource: &str) -> Result<&Resource, DeviceError> {
        let found = self.resources.get(resource).filter(|found| found.inventory.is_current());
        found.ok_or_else(|| DeviceError::NotRegistered(resource.to_owned()))
    }

    /// The healthy devices that no other Pod holds.
    fn usable(&self, resource: &str, uid: &str) -> Result<Ids, DeviceError> {
        let mut usable = self.current(resource)?.inventory.healthy();
        let others = self.holders.iter().filter(|(holder, _)| *holder != uid);
        let grants = others.flat_map(|(_, holder)| &holder.record.grants).filter(|grant| grant.resource == resource);
        for id in grants.flat_map(|grant| &grant.ids) {
            usable.remove(id);
        }
        Ok(usable)
    }

    fn grant_mut(&mut self, uid: &str, request: &Request) -> &mut Grant {
        let grants = &mut self.holders.entry(uid.to_owned()).or_default().record.grants;
        let (container, resource) = (request.container.clone(), request.resource.clone());
        let found = grants.iter().position(|grant| grant.container == container && grant.resource == resource);
        let index = found.unwrap_or_else(|| {
            grants.push(Grant { container, resource, ..Grant::default() });
            grants.len() - 1
        });
        &mut grants[index]
    }
}

/// The device manager of a node.
#[derive(Debug)]
pub struct Manager {
    pub(crate) kubelet_dir: PathBuf,
    pods_dir: PathBuf,
    state: Mutex<State>,
    changes: watch::Sender<()>,
}

impl Manager {
    /// Loads the allocations from the Pods' directories in `pods_dir`. Plugins can register once [`Self::serve`] runs.
    pub fn open(kubelet_dir: &Path, pods_dir: &Path) -> Arc<Self> {
        let mut state = State::default();
        let entries = fs::read_dir(pods_dir).into_iter().flatten().flatten();
        for uid in entries.filter_map(|entry| entry.file_name().into_string().ok()) {
            let holder = match Record::read(&Record::path(pods_dir, &uid)) {
                Ok(None) => continue,
                Ok(Some(record)) => Holder { record, stage: Stage::Loaded },
                Err(error) => {
                    tracing::error!(uid, %error, "cannot read a Pod's device allocation");
                    Holder { record: Record::default(), stage: Stage::Corrupt }
                }
            };
            state.holders.insert(uid, holder);
        }
        let (kubelet_dir, pods_dir) = (kubelet_dir.to_owned(), pods_dir.to_owned());
        Arc::new(Self { kubelet_dir, pods_dir, state: Mutex::new(state), changes: watch::Sender::new(()) })
    }

    /// Whether it is settled which of the Pod's resources are devices.
    pub fn knows_pod(&self, uid: &str) -> bool {
        self.state().holders.get(uid).is_some_and(|holder| holder.stage != Stage::Reserved)
    }

    /// Whether a plugin has registered this resource.
    pub fn knows_resource(&self, resource: &str) -> bool {
        self.state().resources.contains_key(resource)
    }

    /// Signals when devices appear, disappear or change their health.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// What the Node is to show.
    pub fn report(&self) -> NodeReport {
        let (mut report, now) = (NodeReport::default(), Instant::now());
        let mut state = self.state();
        state.resources.retain(|_, resource| !(resource.inventory.has_expired(now) && resource.watcher.is_finished()));
        state.resources.iter().for_each(|(name, resource)| report.add(name, &resource.inventory));
        report
    }

    /// Allocates the Pod's devices and saves the result. None of its containers may be running.
    ///
    /// A Pod that an earlier agent served keeps its devices, unless they are no longer healthy, and the plugins are asked
    /// again. After an error, what was reserved stays so until [`Self::release`].
    pub async fn allocate(&self, pod: &Pod, claim: &Claim) -> Result<(), DeviceError> {
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        let path = Record::path(&self.pods_dir, uid);
        let mut requests = allocator::requests(pod);
        {
            let mut state = self.state();
            // The agent removes the directory of a Pod that was deleted while it was down, without a release.
            let is_gone = |uid: &str| !Record::path(&self.pods_dir, uid).exists();
            state.holders.retain(|uid, holder| holder.stage != Stage::Loaded || !is_gone(uid));
            let State { resources, holders } = &mut *state;
            let holder = holders.entry(uid.to_owned()).or_default();
            let is_held = |resource: &String| holder.record.grants.iter().any(|grant| grant.resource == *resource);
            let is_offered = |name: &String| resources.contains_key(name) || claim.plugin_resources.contains(name);
            match holder.stage {
                Stage::Corrupt => return Err(DeviceError::Corrupt(path)),
                Stage::Allocated if holder.record.nvidia_handler || !claim.nvidia_handler => return Ok(()),
                Stage::Allocated => requests.clear(),
                Stage::Loaded => requests.retain(|request| is_held(&request.resource)),
                Stage::Reserved => {
                    requests.retain(|request| is_held(&request.resource) || is_offered(&request.resource))
                }
            }
            holder.record.nvidia_handler |= claim.nvidia_handler;
        }
        let mut allocator = Allocator::default();
        for request in &requests {
            self.grant(uid, request, &mut allocator).await?;
        }
        let record = self.state().holders.entry(uid.to_owned()).or_default().record.clone();
        let target = path.clone();
        let saved = tokio::task::spawn_blocking(move || record.write(&target)).await;
        let saved = saved.unwrap_or_else(|error| Err(io::Error::other(error)));
        if let Some(holder) = self.state().holders.get_mut(uid) {
            holder.stage = match (&saved, holder.stage) {
                (Ok(()), _) => Stage::Allocated,
                // The next attempt must save it again.
                (Err(_), Stage::Allocated) => Stage::Loaded,
                (Err(_), stage) => stage,
            };
        }
        saved.map_err(|source| DeviceError::Save { path, source })
    }

    async fn grant(&self, uid: &str, request: &Request, allocator: &mut Allocator) -> Result<(), DeviceError> {
        let plugin = self.wait_for_plugin(&request.resource).await?;
        let candidates = |state: &mut State| {
            let usable = state.usable(&request.resource, uid)?;
            allocator.candidates(request, usable, &state.grant_mut(uid, request).ids)
        };
        let offered = candidates(&mut self.state())?;
        let preferred = plugin.preferred(&offered, request.count).await?;
        // Another Pod may have taken some of them during the call.
        let ids = {
            let mut state = self.state();
            let ids = candidates(&mut state)?.choose(request.count, &preferred);
            state.grant_mut(uid, request).ids.clone_from(&ids);
            ids
        };
        allocator.assign(request, &ids);
        let setup = plugin.allocate(&ids).await?;
        let mut state = self.state();
        let grant = state.grant_mut(uid, request);
        grant.needs_pre_start = plugin.options.pre_start_required;
        grant.set_up(setup);
        Ok(())
    }

    async fn wait_for_plugin(&self, resource: &str) -> Result<Arc<Plugin>, DeviceError> {
        let (mut changes, deadline) = (self.subscribe(), tokio::time::Instant::now() + PLUGIN_WAIT);
        loop {
            let plugin = self.state().current(resource).map(|found| Arc::clone(&found.plugin));
            if plugin.is_ok() || tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
                return plugin;
            }
        }
    }

    /// What a container that is about to start gets. A plugin is needed only if it has asked for `PreStartContainer`.
    pub async fn pre_start(&self, uid: &str, container: &str) -> Result<Injection, DeviceError> {
        let record = match self.state().holders.get(uid) {
            Some(Holder { stage: Stage::Corrupt, .. }) => {
                return Err(DeviceError::Corrupt(Record::path(&self.pods_dir, uid)));
            }
            Some(holder) => holder.record.clone(),
            None => Record::default(),
        };
        for grant in record.grants.iter().filter(|grant| grant.container == container && grant.needs_pre_start) {
            self.wait_for_plugin(&grant.resource).await?.pre_start(&grant.ids).await?;
        }
        Ok(Injection::new(&record, container))
    }

    /// Frees the devices of a Pod that has stopped for good.
    pub fn release(&self, uid: &str) {
        let was_held = self.state().holders.remove(uid).is_some();
        if was_held
            && let Err(error) = fs::remove_file(Record::path(&self.pods_dir, uid))
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(uid, %error, "cannot remove a Pod's device allocation");
        }
    }

    /// Adds the devices and their health to the statuses of a Pod's containers.
    pub fn describe(&self, uid: &str, status: &mut PodStatus) {
        let state = self.state();
        let Some(holder) = state.holders.get(uid) else { return };
        let describe = |grant: &Grant| {
            let inventory = state.resources.get(&grant.resource).map(|resource| &resource.inventory);
            let device = |id: &String| ResourceHealth {
                resource_id: id.clone(),
                message: None,
                health: Some(inventory.map_or("Unknown", |inventory| inventory.health(id)).to_owned()),
            };
            ResourceStatus { name: grant.resource.clone(), resources: Some(grant.ids.iter().map(device).collect()) }
        };
        for container in status.init_container_statuses.iter_mut().chain(&mut status.container_statuses).flatten() {
            let grants = holder.record.grants.iter();
            let own = grants.filter(|grant| grant.container == container.name && !grant.ids.is_empty());
            let resources: Vec<ResourceStatus> = own.map(describe).collect();
            container.allocated_resources_status = (!resources.is_empty()).then_some(resources);
        }
    }

    /// Follows the plugin's devices. It replaces an earlier plugin of the same resource.
    pub(crate) fn add_plugin(self: &Arc<Self>, plugin: Plugin) -> Result<(), Status> {
        let (name, plugin, now) = (plugin.resource.clone(), Arc::new(plugin), Instant::now());
        let mut state = self.state();
        let mut inventory = match state.resources.remove(&name) {
            Some(earlier) => {
                earlier.watcher.abort();
                earlier.inventory
            }
            None if state.resources.len() >= MAX_RESOURCES => {
                return Err(Status::resource_exhausted(format!("a node can have {MAX_RESOURCES} device plugins")));
            }
            None => Inventory::empty(now),
        };
        inventory.mark_stale(now);
        tracing::info!(resource = name, "registered a device plugin");
        let watcher = tokio::spawn(Arc::clone(self).follow(Arc::clone(&plugin))).abort_handle();
        state.resources.insert(name, Resource { plugin, watcher, inventory });
        Ok(())
    }

    async fn follow(self: Arc<Self>, plugin: Arc<Plugin>) {
        let watched = async {
            let mut lists = plugin.list_and_watch().await?;
            while let Some(list) = lists.message().await? {
                self.update(&plugin, |inventory| *inventory = Inventory::listed(list.devices));
            }
            Ok::<_, Status>(())
        };
        let error = watched.await.err();
        let reason = error.as_ref().map_or("it ended the stream", Status::message);
        tracing::warn!(resource = plugin.resource, reason, "lost a device plugin");
        self.update(&plugin, |inventory| inventory.mark_stale(Instant::now()));
    }

    fn update(&self, plugin: &Arc<Plugin>, change: impl FnOnce(&mut Inventory)) {
        let mut state = self.state();
        let own = state.resources.get_mut(&plugin.resource).filter(|found| Arc::ptr_eq(&found.plugin, plugin));
        let Some(resource) = own else { return };
        let before = resource.inventory.clone();
        change(&mut resource.inventory);
        if resource.inventory != before {
            self.changes.send_replace(());
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
