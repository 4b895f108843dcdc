//! The record of a Pod's attachment. It holds every parameter of `ADD`, because `DEL` must repeat them.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::Pod;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use trellis_proto::pod_link::{self, HOST_MAC, POD_INTERFACE};

use crate::Error;
use crate::config::{List, Plugin};

const FILE: &str = "cni.json";
const FORMAT: u32 = 1;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum State {
    /// `ADD` is running, or was interrupted.
    Incomplete,
    /// This many plugins succeeded, and the next one failed.
    Failed(usize),
    /// With the last plugin's result.
    Added(Value),
}

/// What netd has set up.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Link {
    pub(crate) pod_uid: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) gateway: Ipv4Addr,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6: Option<Ipv6Addr>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) version: u32,
    pub(crate) container_id: String,
    pub(crate) netns: PathBuf,
    pub(crate) arguments: String,
    pub(crate) capabilities: Map<String, Value>,
    pub(crate) link: Link,
    pub(crate) list: List,
    pub(crate) state: State,
}

impl Record {
    pub(crate) fn new(pod: &Pod, link: Link, list: List, netns_dir: &Path) -> Result<Self, Error> {
        // Plugins expect 64 hexadecimal digits.
        let id = uuid::Uuid::new_v4();
        let container_id = format!("{}{}", id.simple(), uuid::Uuid::new_v4().simple());
        Ok(Self {
            version: FORMAT,
            netns: netns_dir.join(format!("cni-{id}")),
            arguments: crate::pod::arguments(pod, &container_id),
            capabilities: crate::pod::capabilities(pod, &list)?,
            container_id,
            link,
            list,
            state: State::Incomplete,
        })
    }

    pub(crate) fn load(pod_dir: &Path) -> Result<Option<Self>, Error> {
        let path = pod_dir.join(FILE);
        let read = || -> io::Result<Option<Self>> {
            let bytes = match std::fs::read(&path) {
                Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                    return Ok(None);
                }
                bytes => bytes?,
            };
            let fields: Value = serde_json::from_slice(&bytes)?;
            if fields["version"] != FORMAT {
                return Err(io::Error::other(format!("format {} is not supported", fields["version"])));
            }
            Ok(Some(serde_json::from_value(fields)?))
        };
        read().map_err(Error::io(&path))
    }

    /// Returns once the record would survive a power failure.
    pub(crate) async fn save(&self, pod_dir: &Path) -> Result<(), Error> {
        let (record, dir) = (self.clone(), pod_dir.to_owned());
        let write = move || {
            std::fs::create_dir_all(&dir)?;
            trellis_atomic_file::write(&dir.join(FILE), &serde_json::to_vec(&record)?, 0o600)?;
            trellis_atomic_file::sync_directory_of(&dir)
        };
        let written = tokio::task::spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(Error::io(&pod_dir.join(FILE)))
    }

    /// If a power failure brings the record back, `DEL` runs again, which plugins must accept.
    pub(crate) fn remove(pod_dir: &Path) -> Result<(), Error> {
        let path = pod_dir.join(FILE);
        std::fs::remove_file(&path).map_err(Error::io(&path))
    }

    /// A plugin's standard input.
    pub(crate) fn request(&self, plugin: &Plugin, previous: Option<&Value>) -> Value {
        let mut fields = plugin.fields.clone();
        fields.insert("type".to_owned(), plugin.kind.clone().into());
        fields.insert("name".to_owned(), self.list.name.clone().into());
        fields.insert("cniVersion".to_owned(), self.list.cni_version.clone().into());
        fields.extend(previous.map(|result| ("prevResult".to_owned(), result.clone())));
        let mut declared = self.capabilities.clone();
        declared.retain(|name, _| plugin.has_capability(name));
        if !declared.is_empty() {
            fields.insert("runtimeConfig".to_owned(), declared.into());
        }
        fields.into()
    }

    /// netd's work as the result of `ADD`.
    pub(crate) fn built_in_result(&self, cni_version: &str) -> Value {
        let Link { pod_uid, address, gateway, ipv6 } = &self.link;
        let mut ips = vec![json!({"address": format!("{address}/32"), "gateway": gateway, "interface": 1})];
        let mut routes = vec![json!({"dst": "0.0.0.0/0", "gw": gateway})];
        if let Some(ipv6) = ipv6 {
            // Both addresses are the cluster's /96 followed by the IPv4 one.
            let prefix = ipv6.to_bits() & !u128::from(u32::MAX);
            let gateway = Ipv6Addr::from_bits(prefix | u128::from(gateway.to_bits()));
            ips.push(json!({"address": format!("{ipv6}/128"), "gateway": gateway, "interface": 1}));
            routes.push(json!({"dst": "::/0", "gw": gateway}));
        }
        if cni_version.starts_with("0.") {
            for (ip, version) in ips.iter_mut().zip(["4", "6"]) {
                ip["version"] = version.into();
            }
        }
        json!({
            "cniVersion": cni_version,
            "interfaces": [
                {"name": pod_link::host_interface(pod_uid), "mac": format_mac(HOST_MAC)},
                {"name": POD_INTERFACE, "mac": format_mac(pod_link::pod_mac(*address)), "sandbox": self.netns},
            ],
            "ips": ips,
            "routes": routes,
            "dns": {},
        })
    }

    /// The MAC address that a result gives `eth0`, if it is not netd's.
    pub(crate) fn changed_mac(&self, result: &Value) -> Option<String> {
        let is_in_pod = |interface: &&Value| interface["sandbox"].as_str().is_some_and(|path| !path.is_empty());
        let interfaces = result["interfaces"].as_array()?;
        let eth0 = interfaces.iter().filter(is_in_pod).find(|interface| interface["name"] == POD_INTERFACE)?;
        let mac = eth0["mac"].as_str().filter(|mac| !mac.is_empty())?;
        let original = format_mac(pod_link::pod_mac(self.link.address));
        (!mac.eq_ignore_ascii_case(&original)).then(|| mac.to_owned())
    }
}

fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}
