//! What passes the server's validation, but is refused later: by admission, or by the node.

use trellis_model::k8s_openapi::api::core::v1::{Container, Namespace, PodSpec, Service};
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use trellis_model::pod_security::{LABEL_PREFIX, Level, Version, violations_at};
use trellis_model::service::NODE_PORTS;
use trellis_model::warnings::{self, rules::Finding};

use crate::inventory::Inventory;
use crate::object::Object;
use crate::rules;

const MAX_MAPPED_ID: i64 = 65535;

pub(crate) fn of_pod(
    object: &Object,
    spec: &PodSpec,
    spec_path: &[&str],
    inventory: &Inventory<'_>,
    out: &mut Vec<Finding>,
) {
    out.extend(pod_security(object, spec, spec_path, inventory));
    let path = spec_path.join(".");
    let init_containers = spec.init_containers.as_deref().unwrap_or_default();
    for (list, containers) in [("initContainers", init_containers), ("containers", &spec.containers)] {
        for (i, container) in containers.iter().enumerate() {
            if spec.host_users == Some(false) {
                out.extend(unmapped(spec, container).map(|why| rules::UNMAPPED.at(format!("{path}.{list}[{i}]"), why)));
            }
            if let Some(image) = container.image.as_deref().filter(|image| is_malformed(image)) {
                let why = format!("{image:?} is not an image name");
                out.push(rules::INVALID.at(format!("{path}.{list}[{i}].image"), why));
            }
            for (j, mount) in container.volume_mounts.iter().flatten().enumerate() {
                let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name);
                let directory = volume.and_then(|volume| volume.host_path.as_ref()).map(|source| &source.path);
                // The server's table has the finding for the directory itself.
                if let Some((directory, sub_path)) = directory.zip(mount.sub_path.as_ref())
                    && warnings::host_path("", directory).is_none()
                {
                    let field = format!("{path}.{list}[{i}].volumeMounts[{j}].subPath");
                    let on_node = format!("{}/{sub_path}", directory.trim_end_matches('/'));
                    out.extend(warnings::host_path(&field, &on_node));
                }
            }
        }
    }
}

/// Why the container cannot start in a user namespace.
fn unmapped(spec: &PodSpec, container: &Container) -> Option<String> {
    if container.volume_mounts.iter().flatten().any(|mount| mount.mount_propagation.as_deref() == Some("Bidirectional"))
    {
        return Some("a mount in a user namespace cannot be Bidirectional".to_owned());
    }
    let (pod, own) = (spec.security_context.as_ref(), container.security_context.as_ref());
    let ping =
        pod.and_then(|pod| pod.sysctls.as_ref()?.iter().find(|sysctl| sysctl.name.ends_with("ping_group_range")));
    let ids = [
        ("runAsUser", own.and_then(|own| own.run_as_user).or_else(|| pod?.run_as_user)),
        ("runAsGroup", own.and_then(|own| own.run_as_group).or_else(|| pod?.run_as_group)),
        ("fsGroup", pod.and_then(|pod| pod.fs_group)),
        ("supplementalGroups", pod.and_then(|pod| pod.supplemental_groups.iter().flatten().copied().max())),
        (
            "ping_group_range",
            ping.and_then(|ping| ping.value.split_whitespace().filter_map(|id| id.parse().ok()).max()),
        ),
    ];
    let (field, id) = ids.into_iter().find(|(_, id)| *id > Some(MAX_MAPPED_ID))?;
    Some(format!("{field} has the ID {}, but a user namespace maps only 0 to {MAX_MAPPED_ID}", id?))
}

fn pod_security(object: &Object, spec: &PodSpec, spec_path: &[&str], inventory: &Inventory<'_>) -> Option<Finding> {
    let Some((_, namespace)) = inventory.get::<Namespace>("", &object.namespace) else {
        return inventory.unread(&[trellis_model::Resource::Namespace]);
    };
    let label = |name: &str| namespace.metadata.labels.as_ref()?.get(&format!("{LABEL_PREFIX}{name}"));
    let level = Level::parse(label("enforce")?)?;
    let version = label("enforce-version").and_then(|text| Version::parse(text)).unwrap_or_default();
    let (_, template_path) = spec_path.split_last()?;
    let template = template_path.iter().fold(&object.manifest, |value, field| &value[*field]);
    let metadata: Option<ObjectMeta> = serde_json::from_value(template["metadata"].clone()).ok();
    let found = violations_at(level, version, metadata.as_ref(), spec);
    let why = format!("violates the Pod Security level {level} of its Namespace: {}", found.join(", "));
    (!found.is_empty()).then(|| rules::POD_SECURITY.at(spec_path.join("."), why))
}

/// The common mistakes in an image's name. The node has the whole grammar.
fn is_malformed(image: &str) -> bool {
    let name = image.split('@').next().unwrap_or(image);
    let path = name.split_once('/').filter(|(host, _)| host.contains(['.', ':'])).map_or(name, |(_, path)| path);
    let repository = path.split(':').next().unwrap_or(path);
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "._-/".contains(c);
    image.ends_with([':', '@']) || image.contains("://") || !repository.chars().all(is_allowed)
}

pub(crate) fn of_service(service: &Service, out: &mut Vec<Finding>) {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let (first, last) = NODE_PORTS.into_inner();
    for (i, port) in ports.enumerate() {
        if let Some(port) = port.node_port.filter(|port| *port != 0)
            && !u16::try_from(port).is_ok_and(|port| NODE_PORTS.contains(&port))
        {
            let why = format!("{port} is outside the range of node ports, {first} to {last}");
            out.push(rules::NODE_PORT.at(format!("spec.ports[{i}].nodePort"), why));
        }
    }
}
