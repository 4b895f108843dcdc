//! The timeline's lanes of Pods, of writes and of reads.

use std::collections::BTreeMap;

use super::{
    Report,
    data::{DataRead, DataResult, DataWrite, Fate, ReadResult},
    escape,
    timeline::{BAR_HEIGHT, Canvas, PADDING},
};
use crate::{Seconds, history::PodRecord, objects::PodState};

const ROW_HEIGHT: f64 = BAR_HEIGHT + 2.0;
/// A node with more Pods at a time shows the application's first.
const MAX_POD_ROWS: usize = 12;
const ALL_NODES_HEIGHT: f64 = 32.0;
const ONE_NODE_HEIGHT: f64 = 14.0;
/// Writes that are closer together share one mark.
const MARK_PIXELS: f64 = 3.0;
const MAX_NAMED_VALUES: usize = 5;

impl Canvas {
    /// One bar for each Pod of the node, with its name.
    pub(super) fn node(&mut self, report: &Report, node: &str) {
        let mut pods: Vec<&PodRecord> = report.pods.iter().filter(|p| p.node == node && !p.belongs_to_test).collect();
        pods.retain(|pod| pod.states.iter().any(|(_, state)| *state != PodState::Gone));
        pods.sort_by_key(|pod| (!report.workloads.contains(&pod.workload), &pod.name));
        let mut rows: Vec<Vec<(Seconds, Seconds)>> = Vec::new();
        let mut placed = Vec::new();
        for pod in &pods {
            let (from, until) = self.lifetime(pod);
            let is_free = |row: &Vec<(Seconds, Seconds)>| row.iter().all(|(a, b)| *b <= from || until <= *a);
            let row = rows.iter().position(is_free).unwrap_or(rows.len());
            if row < MAX_POD_ROWS {
                rows.resize(rows.len().max(row + 1), Vec::new());
                rows[row].push((from, until));
                placed.push((pod, row as f64 * ROW_HEIGHT));
            }
        }
        let height = rows.len().max(1) as f64 * ROW_HEIGHT - 2.0;
        let hidden = pods.len() - placed.len();
        self.lane(node, &if hidden > 0 { format!("{hidden} more Pods") } else { String::new() }, height);
        let readiness = report.node_readiness.get(node).map_or(&[][..], Vec::as_slice);
        for (index, (from, _)) in readiness.iter().enumerate().filter(|(_, (_, ready))| !ready) {
            let until = readiness.get(index + 1).map_or(self.duration, |(at, _)| *at);
            self.rect("down", (*from, until), -PADDING, height + 2.0 * PADDING, &format!("{node} is not Ready"));
        }
        for (pod, offset) in placed {
            for (index, (from, state)) in pod.states.iter().enumerate().filter(|(_, (_, s))| *s != PodState::Gone) {
                let until = pod.states.get(index + 1).map_or(self.duration, |(at, _)| *at);
                let title =
                    format!("{}/{} is {state:?} ({from:.1} s to {until:.1} s)", pod.workload.namespace, pod.name);
                self.rect(&format!("{state:?}"), (*from, until), offset, BAR_HEIGHT, &title);
            }
            self.caption(self.lifetime(pod), offset, &[&pod.name, pod.name.rsplit('-').next().unwrap_or_default()]);
        }
    }

    fn lifetime(&self, pod: &PodRecord) -> (Seconds, Seconds) {
        let from = pod.states.first().map_or(0.0, |(at, _)| *at);
        let gone = pod.states.last().filter(|(_, state)| *state == PodState::Gone);
        (from, gone.map_or(self.duration, |(at, _)| *at))
    }

    /// A lane with all writes, and one for each node's client.
    pub(super) fn writes(&mut self, data: &DataResult, nodes: &[String]) {
        let note = match data.lost {
            0 => format!("{} acknowledged", data.acknowledged),
            lost => format!("{lost} of {} lost", data.acknowledged),
        };
        self.lane(&format!("Writes: {}", data.name), &note, ALL_NODES_HEIGHT);
        self.marks(&data.writes.iter().collect::<Vec<_>>(), "all nodes", ALL_NODES_HEIGHT);
        for node in nodes {
            let writes: Vec<&DataWrite> = data.writes.iter().filter(|write| write.node == *node).collect();
            if !writes.is_empty() {
                self.lane("", &format!("from {}", escape(node)), ONE_NODE_HEIGHT);
                self.marks(&writes, node, ONE_NODE_HEIGHT);
            }
        }
    }

    /// Marks the time at which each write was acknowledged or failed.
    fn marks(&mut self, writes: &[&DataWrite], place: &str, height: f64) {
        // Lost writes are drawn last, so that nothing covers them.
        for (fate, class) in [
            (Fate::Failed, "unknown"),
            (Fate::Unknown, "unknown"),
            (Fate::Acknowledged, "stored"),
            (Fate::Lost, "lost"),
        ] {
            let alike = writes.iter().copied().filter(|write| write.fate == fate);
            for (time, writes) in self.runs(alike, |write| write.at) {
                self.rect(class, time, 0.0, height, &describe(&writes, fate, place));
            }
        }
    }

    /// A lane with all reads, and one for each node's clients.
    pub(super) fn reads(&mut self, data: &DataResult, nodes: &[String]) {
        if data.reads.is_empty() {
            return;
        }
        let note = match data.reads.iter().filter(|read| read.result == ReadResult::Anomalous).count() {
            0 => format!("{} in all", data.reads.len()),
            anomalous => format!("{anomalous} anomalous"),
        };
        self.lane(&format!("Reads: {}", data.name), &note, ALL_NODES_HEIGHT);
        self.read_marks(&data.reads.iter().collect::<Vec<_>>(), "all nodes", ALL_NODES_HEIGHT);
        for node in nodes {
            let reads: Vec<&DataRead> = data.reads.iter().filter(|read| read.node == *node).collect();
            if !reads.is_empty() {
                self.lane("", &format!("from {}", escape(node)), ONE_NODE_HEIGHT);
                self.read_marks(&reads, node, ONE_NODE_HEIGHT);
            }
        }
    }

    fn read_marks(&mut self, reads: &[&DataRead], place: &str, height: f64) {
        for (result, class, what) in [
            (ReadResult::Unanswered, "unknown", "Reads without a result"),
            (ReadResult::Answered, "stored", "Reads"),
            (ReadResult::Tolerated, "tolerated", "Stale or dirty reads that the check allows,"),
            (ReadResult::Anomalous, "anomalous", "Anomalous reads"),
        ] {
            for (time, reads) in self.runs(reads.iter().copied().filter(|read| read.result == result), |read| read.at) {
                let (count, from, until) = (reads.len(), reads[0].at, reads[reads.len() - 1].at);
                self.rect(
                    class,
                    time,
                    0.0,
                    height,
                    &format!("{what} on {place} from {from:.2} s to {until:.2} s: {count}"),
                );
            }
        }
    }

    /// Groups the items whose marks would touch, and gives the time that each group's mark covers.
    fn runs<'a, T>(
        &self,
        items: impl Iterator<Item = &'a T>,
        at: fn(&T) -> Seconds,
    ) -> Vec<((Seconds, Seconds), Vec<&'a T>)> {
        let length = MARK_PIXELS * self.duration / self.width;
        let mut marks: BTreeMap<u32, Vec<&T>> = BTreeMap::new();
        for item in items {
            marks.entry((at(item).min(self.duration) / length) as u32).or_default().push(item);
        }
        let marks: Vec<(u32, Vec<&T>)> = marks.into_iter().collect();
        let mut runs = Vec::new();
        for run in marks.chunk_by(|a, b| a.0 + 1 == b.0) {
            let time = (f64::from(run[0].0) * length, f64::from(run[run.len() - 1].0 + 1) * length);
            runs.push((time, run.iter().flat_map(|(_, items)| items).copied().collect()));
        }
        runs
    }
}

fn describe(writes: &[&DataWrite], fate: Fate, node: &str) -> String {
    let (count, from, until) = (writes.len(), writes[0].at, writes[writes.len() - 1].at);
    let place = format!("on {node} from {from:.2} s to {until:.2} s: {count}");
    match fate {
        Fate::Acknowledged => format!("Writes acknowledged {place}"),
        Fate::Unknown => format!("Writes not acknowledged {place}"),
        Fate::Failed => format!("Writes refused or aborted {place}"),
        Fate::Lost => {
            let values: Vec<&str> = writes.iter().take(MAX_NAMED_VALUES).map(|write| write.value.as_str()).collect();
            let more = if count > MAX_NAMED_VALUES { ", …" } else { "" };
            format!("Lost writes, acknowledged {place} ({}{more})", values.join(", "))
        }
    }
}
