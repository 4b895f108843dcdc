//! Prints a connectivity graph.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use serde::Serialize;
use trellis_model::dual_stack::IpFamily;

use super::End;
use super::connections::Connections;
use crate::output::{escaped, table};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// One row for each source and destination
    Table,
    /// A sorted list of {src, dst, protocol, ports}
    Json,
    /// A Graphviz graph
    Dot,
    /// A picture, with sources on the left and destinations on the right
    Svg,
}

/// One item of the JSON output.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Entry {
    src: String,
    dst: String,
    protocol: &'static str,
    ports: Vec<String>,
    /// Only where two dual-stack workloads differ between the families.
    #[serde(skip_serializing_if = "Option::is_none")]
    family: Option<&'static str>,
}

pub(crate) fn entries(connections: &Connections) -> Vec<Entry> {
    let mut all = Vec::new();
    for pair @ (from, to) in connections.graph.0.keys() {
        for (family, ports) in connections.parts(pair) {
            let family = family.map(IpFamily::name);
            let entry =
                |(protocol, ports)| Entry { src: from.to_string(), dst: to.to_string(), protocol, ports, family };
            all.extend(ports.by_protocol().into_iter().map(entry));
        }
    }
    all.sort();
    all
}

pub(crate) fn json(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).unwrap_or_default() + "\n"
}

/// Source, destination and ports, safe for a terminal.
pub(crate) fn rows(connections: &Connections) -> Vec<Vec<String>> {
    let pairs = connections.graph.0.keys();
    pairs.map(|pair| vec![one_line(&pair.0), one_line(&pair.1), connections.label(pair)]).collect()
}

pub(crate) fn graph(graph: &Connections, format: Format) -> String {
    match format {
        Format::Table => table::render(["SOURCE", "DESTINATION", "PORTS"], &rows(graph)),
        Format::Json => json(&entries(graph)),
        Format::Dot => dot(graph),
        Format::Svg => svg(graph),
    }
}

fn one_line(end: &End) -> String {
    escaped(&end.to_string()).replace(['\n', '\t'], " ")
}

fn dot(connections: &Connections) -> String {
    let quoted = |end: &End| one_line(end).replace('\\', "\\\\").replace('"', "\\\"");
    let mut out = String::from("digraph connectivity {\n  rankdir=LR;\n  node [shape=box];\n");
    for pair @ (from, to) in connections.graph.0.keys() {
        let ports = connections.label(pair);
        let _ = writeln!(out, "  \"{}\" -> \"{}\" [label=\"{ports}\"];", quoted(from), quoted(to));
    }
    out + "}\n"
}

/// Pixels: a row, the width of a character of the 12 px monospace font, and the room for the edges.
const ROW: usize = 24;
const CHARACTER: usize = 8;
const GAP: usize = 320;

/// Every edge leaves from a row of its own, so that its label covers no other.
fn svg(connections: &Connections) -> String {
    let graph = &connections.graph;
    let xml = |end: &End| one_line(end).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    let destinations: Vec<&End> = graph.0.keys().map(|(_, to)| to).collect::<BTreeSet<_>>().into_iter().collect();
    let width_of =
        |texts: &mut dyn Iterator<Item = String>| CHARACTER * (texts.map(|t| t.len()).max().unwrap_or(0) + 2);
    let left = width_of(&mut graph.0.keys().map(|(from, _)| one_line(from)));
    let labels = left + width_of(&mut graph.0.keys().map(|pair| connections.label(pair)));
    let right = labels + GAP;
    let width = right + width_of(&mut destinations.iter().map(|to| one_line(to))) + 1;
    let height = ROW * (graph.0.len() + 1);
    let destination_y =
        |to: &End| height * (2 * destinations.partition_point(|d| *d < to) + 1) / (2 * destinations.len());

    let mut out = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" font-family=\"monospace\" \
         font-size=\"12\">\n<rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n<marker id=\"arrow\" refX=\"8\" refY=\"4\" \
         markerWidth=\"8\" markerHeight=\"8\" orient=\"auto\"><path d=\"M0 0L8 4L0 8z\" fill=\"#555\"/></marker>\n"
    );
    let node = |out: &mut String, end: &End, (x, width): (usize, usize), y: usize, rows: usize| {
        let fill = if matches!(end, End::Workload(_)) { "#dbeafe" } else { "#fef3c7" };
        let (top, tall) = (y.saturating_sub(ROW * rows / 2 - 2), ROW * rows - 4);
        let _ = writeln!(
            out,
            "<rect x=\"{x}\" y=\"{top}\" width=\"{width}\" height=\"{tall}\" rx=\"4\" fill=\"{fill}\" stroke=\"#555\"/>\
             <text x=\"{}\" y=\"{}\">{}</text>",
            x + CHARACTER,
            y + 4,
            xml(end)
        );
    };
    let edges: Vec<_> = graph.0.iter().enumerate().map(|(row, edge)| (ROW * (row + 1), edge)).collect();
    for group in edges.chunk_by(|(_, (a, _)), (_, (b, _))| a.0 == b.0) {
        let (first_y, ((from, _), _)) = group[0];
        node(&mut out, from, (1, left - 1), first_y + ROW * (group.len() - 1) / 2, group.len());
        for (y, (pair @ (_, to), _)) in group {
            let ports = connections.label(pair);
            let (end_y, middle) = (destination_y(to), labels + GAP / 2);
            let _ = writeln!(
                out,
                "<path d=\"M{left} {y}H{labels}C{middle} {y} {middle} {end_y} {right} {end_y}\" fill=\"none\" stroke=\"#555\" \
                 marker-end=\"url(#arrow)\"/><text x=\"{}\" y=\"{}\">{ports}</text>",
                left + CHARACTER,
                y - 4
            );
        }
    }
    for to in &destinations {
        node(&mut out, to, (right, width - right - 1), destination_y(to), 1);
    }
    out + "</svg>\n"
}
