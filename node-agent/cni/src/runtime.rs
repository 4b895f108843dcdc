//! `ADD` and `DEL` for a Pod's whole plugin list. The caller runs one of them at a time for each Pod.

use std::io::ErrorKind;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use trellis_model::cni::{IGNORED_REASON, SLOW_REASON};
use trellis_proto::netd::AttachReply;

use crate::config::{self, List, Plugin};
use crate::exec::{self, Call, Operation};
use crate::record::{Link, Record, State};
use crate::{Error, PluginFailure, Settings, discovery, netns, pod};

/// A plugin that takes this long gets an Event, since its deadline is much later.
const SLOW_AFTER: Duration = Duration::from_secs(10);

/// A warning Event for the Pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// The Event's reason.
    pub reason: &'static str,
    /// Its message.
    pub message: String,
}

type Warn<'a> = &'a (dyn Fn(Warning) + Send + Sync);

/// A Pod that netd has attached, and whose containers have not started.
pub struct Sandbox<'a> {
    /// The Pod.
    pub pod: &'a Pod,
    /// The Pod's directory in the agent's data directory, which holds the record.
    pub dir: &'a Path,
    /// Its network namespace.
    pub netns: BorrowedFd<'a>,
    /// netd's answer.
    pub reply: &'a AttachReply,
}

/// The node's CNI runtime.
#[derive(Clone, Debug)]
pub struct Runtime {
    settings: Settings,
}

impl Runtime {
    /// Reads and writes nothing yet.
    pub fn new(settings: Settings) -> Self {
        Self { settings }
    }

    /// Whether [`Runtime::add`] is to be called for new Pods.
    pub fn is_enabled(&self) -> bool {
        self.settings.is_enabled()
    }

    /// To be called before any Pod starts, since it may be an installer that looks for the node's list.
    pub fn publish_list(&self) {
        if self.is_enabled()
            && let Err(error) = discovery::link_list(&self.settings.conf_dir)
        {
            tracing::warn!(%error, "cannot link the node's CNI list; Multus may take that of another network");
        }
    }

    /// For a node that runs no plugins: says which ones the Pod goes without.
    pub fn ignored(&self, pod: &Pod) -> Option<Warning> {
        let mut needs = pod::unmet_needs(pod, None);
        match config::active(&self.settings.conf_dir) {
            Ok(Some(list)) if list.external().next().is_some() => {
                let kinds: Vec<&str> = list.external().map(|plugin| plugin.kind.as_str()).collect();
                needs.push(format!("{} lists the CNI plugins {}", list.file.display(), kinds.join(", ")));
            }
            Err(Error::Config { file, .. }) => needs.push(format!("{} configures CNI plugins", file.display())),
            _ => {}
        }
        if needs.is_empty() {
            return None;
        }
        let message = format!(
            "The Pod runs without CNI plugins, although {}. To run them, set TRELLIS_CNI_PLUGINS=on on its node and \
             recreate the Pod",
            needs.join(", and ")
        );
        Some(Warning { reason: IGNORED_REASON, message })
    }

    /// Runs the node's plugins for a Pod, unless they have already succeeded in this namespace. Returns whether any have
    /// run, in which case netd must attach the Pod again.
    ///
    /// # Errors
    /// What an attempt leaves is undone by the next one, or by [`Runtime::delete`].
    pub async fn add(&self, sandbox: Sandbox<'_>, warn: Warn<'_>) -> Result<bool, Error> {
        let earlier = Record::load(sandbox.dir)?;
        if let Some(earlier) = &earlier {
            if matches!(earlier.state, State::Added(_)) && netns::is_same(sandbox.netns, &earlier.netns) {
                return Ok(true);
            }
            self.delete(sandbox.dir, warn).await?;
        }
        // No container may start on an `eth0` that a failed `DEL` has left in the place of netd's.
        netns::reveal_interface(&netns::path_of(sandbox.netns)).map_err(Error::Hidden)?;
        let list = config::active(&self.settings.conf_dir)?;
        let needs = pod::unmet_needs(sandbox.pod, list.as_ref());
        if !needs.is_empty() {
            let place = list.as_ref().map_or(&self.settings.conf_dir, |list| &list.file).display();
            let message = format!("A plugin is missing from {place} on the Pod's node: {}", needs.join(", and "));
            warn(Warning { reason: IGNORED_REASON, message });
        }
        let Some(list) = list.filter(|list| list.external().next().is_some()) else { return Ok(earlier.is_some()) };
        for plugin in list.external() {
            exec::find(&self.settings, &plugin.kind).map_err(|source| failed(&list, plugin, Operation::Add, source))?;
        }
        let record = Record::new(sandbox.pod, link(&sandbox)?, list, Path::new(netns::DIR))?;
        record.save(sandbox.dir).await?;
        netns::mount(sandbox.netns, &record.netns).map_err(Error::io(&record.netns))?;
        self.run_add(record, sandbox.dir, warn).await?;
        Ok(true)
    }

    async fn run_add(&self, mut record: Record, dir: &Path, warn: Warn<'_>) -> Result<(), Error> {
        // eth0 exists, so a list that does not begin with the built-in plugin is chained to it all the same.
        let mut result = record.built_in_result(&record.list.cni_version);
        let plugins: Vec<Plugin> = record.list.external().cloned().collect();
        for (index, plugin) in plugins.iter().enumerate() {
            match self.add_one(&record, plugin, &result, warn).await {
                Ok(next) => result = next,
                Err(error) => {
                    record.state = State::Failed(index);
                    record.save(dir).await?;
                    return Err(error);
                }
            }
        }
        if let Some(mac) = record.changed_mac(&result) {
            return Err(Error::MacChanged(mac));
        }
        record.state = State::Added(result);
        record.save(dir).await
    }

    /// For Multus, `eth0` is hidden until it calls the `trellis` plugin. After a failure it stays hidden until `DEL` has
    /// run, so that the plugin of another default network does not delete it.
    async fn add_one(
        &self,
        record: &Record,
        plugin: &Plugin,
        previous: &Value,
        warn: Warn<'_>,
    ) -> Result<Value, Error> {
        if !plugin.is_multus() {
            return self.call(record, plugin, Operation::Add, Some(previous), warn).await;
        }
        if let Some((dir, others)) = self.settings.bin_dirs.split_first().filter(|_| plugin.is_thick_multus()) {
            discovery::sync_wrappers(dir, others).map_err(Error::io(dir))?;
        }
        netns::hide_interface(&record.netns).map_err(Error::io(&record.netns))?;
        let result = self.call(record, plugin, Operation::Add, Some(previous), warn).await?;
        match netns::reveal_interface(&record.netns) {
            Ok(_) => Ok(result),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Err(Error::NotDelegated(record.list.file.clone()))
            }
            Err(error) => Err(Error::io(&record.netns)(error)),
        }
    }

    /// Runs `DEL` for the Pod with this directory, if it has a record, also while plugins are turned off.
    ///
    /// # Errors
    /// The first failure of a plugin that may still hold something, after all plugins have been called. A plugin that
    /// the node no longer has in its list, or whose `ADD` did not succeed, only causes a warning.
    pub async fn delete(&self, dir: &Path, warn: Warn<'_>) -> Result<(), Error> {
        let Some(record) = Record::load(dir)? else { return Ok(()) };
        let (result, added) = match &record.state {
            State::Added(result) => (Some(result).filter(|_| record.list.is_at_least("0.4.0")), usize::MAX),
            State::Failed(index) => (None, *index),
            State::Incomplete => (None, usize::MAX),
        };
        // A successful `ADD` may have started a daemon, which is left to its plugin.
        if !matches!(record.state, State::Added(_)) {
            exec::kill_leftovers(&record.container_id, Operation::Add).await;
        }
        exec::kill_leftovers(&record.container_id, Operation::Del).await;
        let plugins: Vec<&Plugin> = record.list.external().collect();
        let mut outcome = Ok(());
        for (index, plugin) in plugins.into_iter().enumerate().rev() {
            let Err(error) = self.call(&record, plugin, Operation::Del, result, warn).await else { continue };
            if index < added && self.is_configured(plugin) {
                outcome = outcome.and(Err(error));
            } else {
                warn(Warning { reason: "CNICleanupSkipped", message: format!("{error}; it is not called again") });
            }
        }
        outcome?;
        release(&record)?;
        Record::remove(dir)
    }

    /// Like [`Runtime::delete`] for a machine that leaves its cluster: each plugin gets one attempt.
    ///
    /// # Errors
    /// If the record cannot be read or removed, or the namespace not unmounted.
    pub async fn delete_once(&self, dir: &Path) -> Result<(), Error> {
        let disabled = Self::new(Settings { plugins: crate::settings::Switch::Off, ..self.settings.clone() });
        disabled.delete(dir, &|warning| tracing::warn!("{}", warning.message)).await
    }

    /// Whether new Pods get exactly this plugin. While the list cannot be read, they might.
    fn is_configured(&self, plugin: &Plugin) -> bool {
        let is_listed = |list: Option<List>| list.is_some_and(|list| list.plugins.contains(plugin));
        self.is_enabled() && config::active(&self.settings.conf_dir).map_or(true, is_listed)
    }

    async fn call(
        &self,
        record: &Record,
        plugin: &Plugin,
        operation: Operation,
        previous: Option<&Value>,
        warn: Warn<'_>,
    ) -> Result<Value, Error> {
        let request = record.request(plugin, previous);
        let call = Call { settings: &self.settings, record, kind: &plugin.kind, operation, request };
        let mut running = std::pin::pin!(call.run());
        let outcome = match tokio::time::timeout(SLOW_AFTER, &mut running).await {
            Ok(outcome) => outcome,
            Err(_) => {
                let message = format!(
                    "CNI plugin {:?} of {} has not finished {} after {} s; it is killed after {} s",
                    plugin.kind,
                    record.list.file.display(),
                    operation.name(),
                    SLOW_AFTER.as_secs(),
                    self.settings.timeout_seconds,
                );
                warn(Warning { reason: SLOW_REASON, message });
                running.await
            }
        };
        outcome.map_err(|source| failed(&record.list, plugin, operation, source))
    }
}

fn release(record: &Record) -> Result<(), Error> {
    if let Err(error) = netns::reveal_interface(&record.netns) {
        // This must not keep the Pod from being deleted.
        tracing::warn!(pod = record.link.pod_uid, %error, "cannot restore the name of eth0");
    }
    netns::unmount(&record.netns).map_err(Error::io(&record.netns))
}

fn link(sandbox: &Sandbox<'_>) -> Result<Link, Error> {
    let address = sandbox.reply.addresses.iter().find_map(|address| address.parse().ok());
    Ok(Link {
        pod_uid: sandbox.pod.metadata.uid.clone().unwrap_or_default(),
        address: address.ok_or(Error::NoAddress)?,
        gateway: sandbox.reply.gateway.parse().map_err(|_| Error::NoAddress)?,
        ipv6: sandbox.reply.addresses.iter().find_map(|address| address.parse().ok()),
    })
}

fn failed(list: &List, plugin: &Plugin, operation: Operation, source: PluginFailure) -> Error {
    Error::Plugin { plugin: plugin.kind.clone(), file: list.file.clone(), command: operation.name(), source }
}

#[cfg(test)]
#[path = "runtime_tests.rs"]
mod tests;
