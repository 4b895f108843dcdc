//! Generates the reference pages of the cluster settings and the gRPC services, and checks that they are current.

mod client_api;
mod descriptors;

use std::{collections::BTreeMap, error::Error, fmt::Write as _, fs};

use prost::Message;
use trellis_model::settings;

use self::descriptors::{Descriptors, File, Service};

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference");
const REGENERATE: &str = "TRELLIS_UPDATE_DOCS=1 cargo test -p trellis-transport reference";

/// A service that is not named here is one between daemons, and is not listed.
const FOR_CLIENTS: &[(&str, &str)] = &[
    ("Access", "[Access reviews, tokens and user certificates](../security/access.md)"),
    ("Backups", "[Backups with volumes](../storage/recovery.md), and the results of scheduled backups"),
    ("Certificates", "[Expired and expiring certificates](../operate/operate.md)"),
    ("Cluster", "Membership and joining"),
    ("ClusterSettings", "[Cluster settings](settings.md)"),
    ("Discovery", "The [served kinds](kinds.md), their schemas, and table rows"),
    ("DualStackFlows", "[Recent connections](../network/flows.md) over IPv4 and IPv6"),
    ("Evictions", "Deleting a Pod within its [disruption budget](../workloads/scheduling.md)"),
    ("Flows", "[Recent connections and failed DNS names](../network/flows.md)"),
    ("ImageCatalog", "[Images that nodes copy from each other](../workloads/images.md#images-between-nodes)"),
    ("ImagePruning", "[Removing unused images](../workloads/images.md#listing-and-removing)"),
    ("Images", "The image store of one node"),
    ("Inspections", "[Evidence about a Pod](../security/security.md) from its node"),
    ("KeyRotation", "[Key rotation](../security/key-rotation.md)"),
    ("ManagedWrites", "[Writes with a field manager](api.md#writes), and patches of every type"),
    ("Metrics", "CPU and memory usage of nodes and Pods"),
    (
        "NamespaceRestoreOperations",
        "[Restoring or copying one Namespace](../storage/restore-namespace.md), and checking the result",
    ),
    ("NamespaceRestores", "[Restoring one Namespace](../storage/restore-namespace.md)"),
    ("Paths", "[Testing the paths between nodes](../network/broken-paths.md)"),
    ("Pods", "Streams that a member proxies to the Pod's node agent"),
    ("Probes", "A test connection from a Pod's network namespace"),
    ("Recovery", "[Backups and revocation](../storage/recovery.md)"),
    ("Refusals", "[Requests that the API has refused](../security/security.md)"),
    ("Resources", "Objects of every kind"),
    ("RestoreChecks", "The checks of a [restore's dry run](../storage/recovery.md)"),
    ("Restores", "[Restoring volumes](../storage/recovery.md)"),
    ("ScheduledBackups", "Listing and starting [scheduled backups](../storage/recovery.md#scheduled-backups)"),
    ("Support", "[Support bundles](../diagnose/support-bundle.md)"),
    ("Upgrades", "[Holding an upgrade](../operate/upgrade.md)"),
    ("VolumeTrash", "[Deleted and replaced volume data](../storage/volume-operations.md#the-trash)"),
    ("Volumes", "[Volume operations](../storage/volume-operations.md)"),
];

fn check(name: &str, title: &str, body: &str) -> Result<(), Box<dyn Error>> {
    let path = format!("{DIRECTORY}/{name}");
    let page = format!("# {title}\n\n<!-- Generated. To update: {REGENERATE} -->\n\n{body}");
    if std::env::var_os("TRELLIS_UPDATE_DOCS").is_some() {
        return Ok(fs::write(path, page)?);
    }
    assert!(fs::read_to_string(path)? == page, "docs/reference/{name} is stale; run: {REGENERATE}");
    Ok(())
}

/// A parser names its range only when it rejects a value.
fn range(setting: &dyn settings::Definition) -> Option<String> {
    let error = setting.validate("?").err()?;
    let (_, range) = error.split_once("seconds from ").or_else(|| error.split_once("number from "))?;
    range.split(',').next().map(str::to_owned)
}

#[test]
fn the_settings_page_is_current() -> Result<(), Box<dyn Error>> {
    let mut body = "Change these with [`trellis cluster settings`](configuration.md#cluster-settings).\n\n\
        | Setting | Default | Range | Meaning |\n|---|---|---|---|\n"
        .to_owned();
    for &setting in settings::ALL {
        let default = if setting.default().is_empty() { String::new() } else { format!("`{}`", setting.default()) };
        let (name, range) = (setting.name(), range(setting).unwrap_or_default());
        writeln!(body, "| `{name}` | {default} | {range} | {} |", setting.help().replace('|', "\\|"))?;
    }
    body.push_str("\n`trellis cluster init` sets `allow-unsafe-sysctls` to `false`.\n");
    check("settings.md", "Cluster settings", &body)
}

#[test]
fn the_services_page_is_current() -> Result<(), Box<dyn Error>> {
    let mut rows = BTreeMap::new();
    for File { name: file, package, services, .. } in Descriptors::decode(trellis_proto::DESCRIPTORS)?.files {
        for Service { name, .. } in services {
            let link = format!("[`{package}.{name}`](../../proto/proto/{file})");
            assert_eq!(rows.insert(name, link), None, "two services have the same name");
        }
    }
    let mut body = "Each name links to its methods. [The gRPC API](api.md) describes how to call them.\n\n\
        ## For clients\n\n| Service | Purpose |\n|---|---|\n"
        .to_owned();
    for (name, purpose) in FOR_CLIENTS {
        let link = rows.remove(*name).ok_or_else(|| format!("there is no service {name}"))?;
        writeln!(body, "| {link} | {purpose} |")?;
    }
    body.push_str("\nThe other services are for the daemons, and can change in any release.\n");
    check("grpc.md", "gRPC services", &body)
}
