//! `image list --by-image`: where each image is.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use trellis_model::images;
use trellis_model::k8s_openapi::api::core::v1::Node;
use trellis_proto::api::Image;

use super::{short, size};
use crate::error::CliError;
use crate::output::{self, Format, table};
use crate::session::{Query, Session};
use crate::yaml;

/// By node, the names of the images that it keeps as spare copies.
pub(super) type Spares = BTreeMap<String, BTreeSet<String>>;

pub(super) async fn spares(session: &Session) -> Result<Spares, CliError> {
    let mut spares = Spares::new();
    for node in session.list_typed::<Node>(&Query::default()).await? {
        spares.insert(node.metadata.name.clone().unwrap_or_default(), images::listed(&node, images::SPARE_IMAGES));
    }
    Ok(spares)
}

#[derive(Default)]
struct Location<'a> {
    names: BTreeSet<&'a str>,
    size_bytes: u64,
    nodes: Vec<&'a str>,
    spare_nodes: Vec<&'a str>,
}

pub(super) fn shown(images: &[Image], spares: &Spares, format: Option<Format>) -> String {
    let mut by_id: BTreeMap<&str, Location<'_>> = BTreeMap::new();
    for image in images {
        let location = by_id.entry(&image.id).or_default();
        location.names.extend(image.names.iter().map(String::as_str));
        location.size_bytes = location.size_bytes.max(image.size_bytes);
        location.nodes.push(&image.node);
        if spares.get(&image.node).is_some_and(|spares| image.names.iter().any(|name| spares.contains(name))) {
            location.spare_nodes.push(&image.node);
        }
    }
    let mut locations: Vec<_> = by_id.into_iter().collect();
    locations.sort_by(|(_, a), (_, b)| a.names.cmp(&b.names));
    let value = || {
        let item = |(id, at): &(&str, Location<'_>)| json!({"names": at.names, "id": id, "sizeBytes": at.size_bytes, "nodes": at.nodes, "spareNodes": at.spare_nodes});
        json!({"images": locations.iter().map(item).collect::<Vec<_>>()})
    };
    let joined = |items: &[&str]| if items.is_empty() { "<none>".to_owned() } else { items.join(",") };
    let row = |(id, at): &(&str, Location<'_>)| {
        let id = if format == Some(Format::Wide) { (*id).to_owned() } else { short(id) };
        let names: Vec<&str> = at.names.iter().copied().collect();
        vec![joined(&names), id, size(at.size_bytes), joined(&at.nodes), joined(&at.spare_nodes)]
    };
    match format {
        Some(Format::Json) => output::json_text(&value()),
        Some(Format::Yaml) => yaml::write(&value()),
        Some(Format::Name) => locations.iter().flat_map(|(_, at)| &at.names).map(|name| format!("{name}\n")).collect(),
        _ => {
            table::render(vec!["IMAGE", "ID", "SIZE", "NODES", "SPARE"], &locations.iter().map(row).collect::<Vec<_>>())
        }
    }
}
