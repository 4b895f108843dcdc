//! The cluster's Services that have a ClusterIP, followed for the containers' environment. A copy in
//! `<data>/services.json` gives containers the same variables after a reboot without the control plane.
use crate::runtime::spec::service_env::{self, ServiceAddress};
use k8s_openapi::api::core::v1::Service;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use tokio::sync::{mpsc, watch};
use trellis_client::Event as Item;
use trellis_client::node::{follow, objects};
use trellis_proto::{client::Connection, node_config::write_private};

/// The format of the file.
const VERSION: u32 = 1;
/// How long a starting container waits for the first list if the file has stood in for it…
const WAIT_WITH_FILE: Duration = Duration::from_secs(2);
/// …and if there is no file.
const WAIT_WITHOUT_FILE: Duration = Duration::from_secs(10);
/// How often a cluster that does not serve Services is asked again while no Pod starts.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
/// The least time between two writes of the file.
const SAVE_PERIOD: Duration = Duration::from_secs(1);

/// By namespace, then by name.
type ByNamespace = BTreeMap<String, BTreeMap<String, ServiceAddress>>;

#[derive(Deserialize, Serialize)]
struct File<T> {
    version: u32,
    services: T,
}

/// What the control plane has answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Answer {
    #[default]
    Pending,
    Listed,
    /// Not all members are upgraded yet.
    NotServed,
}

/// The Services as last known.
#[derive(Debug, Default)]
pub struct Known {
    services: ByNamespace,
    answer: Answer,
}

impl Known {
    /// Whether the control plane has listed Services since the agent started.
    pub(crate) fn is_listed(&self) -> bool {
        self.answer == Answer::Listed
    }

    /// The ClusterIP of `kube-system/kube-dns`.
    pub(crate) fn dns_address(&self) -> Option<IpAddr> {
        Some(self.services.get("kube-system")?.get("kube-dns")?.ip)
    }

    /// The variables of a container in `namespace`. Those of `default/kubernetes` do not depend on
    /// `enable_service_links`, and a Service of that name in the Pod's own namespace takes its place.
    pub fn variables(&self, namespace: &str, enable_service_links: bool) -> Result<Vec<(String, String)>, String> {
        let api = self.services.get("default").and_then(|services| services.get_key_value("kubernetes"));
        let own = self.services.get(namespace).filter(|_| enable_service_links).into_iter().flatten();
        let visible: BTreeMap<&String, &ServiceAddress> = api.into_iter().chain(own).collect();
        service_env::variables(visible.into_iter().map(|(name, service)| (name.as_str(), service)))
    }
}

/// Follows the Services and answers from memory.
#[derive(Debug)]
pub struct ServiceCache {
    known: watch::Sender<Known>,
    wait: Duration,
}

impl ServiceCache {
    /// Reads the file and starts following.
    pub fn start(conn: Connection, data_dir: &Path) -> Arc<Self> {
        let path = data_dir.join("services.json");
        let saved = load(&path);
        let wait = if saved.is_some() { WAIT_WITH_FILE } else { WAIT_WITHOUT_FILE };
        let known = watch::Sender::new(Known { services: saved.unwrap_or_default(), answer: Answer::Pending });
        tokio::spawn(save(path, known.subscribe()));
        tokio::spawn(run(conn, known.clone()));
        Arc::new(Self { known, wait })
    }

    /// Reads the Services once the control plane has answered, or as last known if it does not. A cluster that did not
    /// serve Services is asked again first, so a Pod that is created after an upgrade never misses them.
    pub async fn read<T>(&self, read: impl FnOnce(&Known) -> T) -> T {
        self.known.send_if_modified(|known| {
            let ask_again = known.answer == Answer::NotServed;
            if ask_again {
                known.answer = Answer::Pending;
            }
            ask_again
        });
        let mut known = self.known.subscribe();
        let answered = async { known.wait_for(|known| known.answer != Answer::Pending).await.is_ok() };
        if tokio::time::timeout(self.wait, answered).await.is_err() {
            tracing::warn!("the control plane does not answer; using the Services as last known");
        }
        read(&self.known.borrow())
    }
}

async fn run(conn: Connection, known: watch::Sender<Known>) {
    loop {
        let (tx, mut items) = mpsc::channel(16);
        let publish = async {
            // A list in progress replaces what is known only when it is complete.
            let mut list = None;
            while let Some(item) = items.recv().await {
                apply(&known, &mut list, item);
            }
        };
        let (end, ()) = tokio::join!(follow(objects::<Service>(&conn, ""), tx), publish);
        if let Err(error) = end {
            tracing::debug!(%error, "the cluster does not serve Services yet");
        }
        known.send_modify(|known| known.answer = Answer::NotServed);
        let mut changes = known.subscribe();
        let asked = async { changes.wait_for(|known| known.answer == Answer::Pending).await.is_ok() };
        drop(tokio::time::timeout(RETRY_PERIOD, asked).await);
    }
}

fn apply(known: &watch::Sender<Known>, list: &mut Option<ByNamespace>, item: Item<Service>) {
    let (address, metadata) = match item {
        Item::Relist => return *list = Some(ByNamespace::new()),
        Item::Synced => {
            if let Some(services) = list.take() {
                known.send_replace(Known { services, answer: Answer::Listed });
            }
            return;
        }
        Item::Present(service) => (ServiceAddress::of(&service), service.metadata),
        Item::Gone(service) => (None, service.metadata),
    };
    let (namespace, name) = (metadata.namespace.unwrap_or_default(), metadata.name.unwrap_or_default());
    match list {
        Some(list) => set(list, namespace, name, address),
        None => known.send_if_modified(|known| set(&mut known.services, namespace, name, address)),
    };
}

/// Returns whether anything changed.
fn set(services: &mut ByNamespace, namespace: String, name: String, address: Option<ServiceAddress>) -> bool {
    if services.get(&namespace).and_then(|names| names.get(&name)) == address.as_ref() {
        return false;
    }
    let names = services.entry(namespace.clone()).or_default();
    match address {
        Some(address) => names.insert(name, address),
        None => names.remove(&name),
    };
    if names.is_empty() {
        services.remove(&namespace);
    }
    true
}

fn load(path: &Path) -> Option<ByNamespace> {
    let file: File<ByNamespace> = crate::state::persist::read_json(path)?;
    (file.version == VERSION).then_some(file.services)
}

async fn save(path: PathBuf, mut known: watch::Receiver<Known>) {
    while known.changed().await.is_ok() {
        let json = {
            let known = known.borrow_and_update();
            if known.answer == Answer::Pending {
                continue;
            }
            serde_json::to_vec(&File { version: VERSION, services: &known.services })
        };
        let file = path.clone();
        let written = tokio::task::spawn_blocking(move || {
            let json = json?;
            if std::fs::read(&file).is_ok_and(|old| old == json) { Ok(()) } else { write_private(&file, &json) }
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(path = %path.display(), %error, "cannot save the Services, retrying");
            known.mark_changed();
            tokio::time::sleep(RETRY_PERIOD).await;
        }
        tokio::time::sleep(SAVE_PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn service(namespace: &str, name: &str, ip: &str) -> Service {
        let spec = json!({"clusterIP": ip, "ports": [{"port": 80}]});
        serde_json::from_value(json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec})).unwrap()
    }

    fn hosts(known: &watch::Sender<Known>, namespace: &str, links: bool) -> Vec<String> {
        let all = known.borrow().variables(namespace, links).unwrap();
        all.iter().filter_map(|(name, ip)| Some(format!("{}={ip}", name.strip_suffix("_SERVICE_HOST")?))).collect()
    }

    #[test]
    fn a_container_sees_its_namespace_and_the_api() {
        let (known, mut list) = (watch::Sender::new(Known::default()), None);
        for (namespace, name, ip) in [
            ("default", "kubernetes", "10.96.0.1"),
            ("shop", "web", "10.96.0.2"),
            ("shop", "db", "None"),
            ("odd", "kubernetes", "10.96.0.3"),
        ] {
            apply(&known, &mut list, Item::Present(service(namespace, name, ip)));
        }
        assert_eq!(hosts(&known, "shop", true), ["KUBERNETES=10.96.0.1", "WEB=10.96.0.2"]);
        assert_eq!(hosts(&known, "shop", false), ["KUBERNETES=10.96.0.1"]);
        assert_eq!(hosts(&known, "odd", true), ["KUBERNETES=10.96.0.3"]);
        apply(&known, &mut list, Item::Gone(service("shop", "web", "10.96.0.2")));
        assert_eq!(hosts(&known, "shop", true), ["KUBERNETES=10.96.0.1"]);
    }

    #[test]
    fn a_list_takes_effect_when_it_is_complete() {
        let (known, mut list) = (watch::Sender::new(Known::default()), None);
        apply(&known, &mut list, Item::Present(service("shop", "old", "10.96.0.2")));
        apply(&known, &mut list, Item::Relist);
        apply(&known, &mut list, Item::Present(service("shop", "new", "10.96.0.3")));
        assert_eq!(hosts(&known, "shop", true), ["OLD=10.96.0.2"]);
        apply(&known, &mut list, Item::Synced);
        assert_eq!(hosts(&known, "shop", true), ["NEW=10.96.0.3"]);
        assert!(known.borrow().is_listed());
    }

    #[tokio::test]
    async fn services_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("services.json");
        let (known, mut list) = (watch::Sender::new(Known::default()), None);
        let saver = tokio::spawn(save(path.clone(), known.subscribe()));
        for item in [Item::Relist, Item::Present(service("kube-system", "kube-dns", "10.96.0.10")), Item::Synced] {
            apply(&known, &mut list, item);
        }
        drop(known);
        saver.await.unwrap();
        let restored = Known { services: load(&path).unwrap(), answer: Answer::Pending };
        assert_eq!(restored.dns_address(), "10.96.0.10".parse().ok());
    }
}
