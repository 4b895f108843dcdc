//! Choosing the node for one Pod.

use std::sync::Arc;

use super::{Scheduler, feasible_limit};
use crate::scheduler::pod::PodInfo;
use crate::scheduler::score::{Score, score};
use crate::scheduler::topology::Nodes;

/// With fewer nodes, scoring all of them costs less than maintaining a ranking.
const MIN_NODES_TO_RANK: usize = 16;

impl Scheduler {
    pub(super) fn choose(&mut self, pod: &Arc<PodInfo>) -> Option<usize> {
        if let Some(name) = pod.pinned_node() {
            self.scored += 1;
            let index = *self.by_name.get(name)?;
            return self.fits(pod, &self.placement(pod), index).then_some(index);
        }
        // A nomination reserves room against some Pods only, which a ranking does not know.
        if self.nodes.len() < MIN_NODES_TO_RANK || !self.nominations.is_empty() {
            return self.best_of_sample(pod);
        }
        if !self.rankings.select(pod) {
            let next = self.active.first().and_then(|(_, _, key)| self.pods.get(key));
            if !next.is_some_and(|next| pod.is_equivalent(&next.info)) {
                return self.best_of_sample(pod);
            }
            let nodes = Nodes { list: &self.nodes, by_name: &self.by_name };
            self.rankings.add(Arc::clone(pod), &self.topology, nodes, self.rotation % self.nodes.len());
            self.rotation = self.rotation.wrapping_add(1);
        }
        self.rankings.best(&self.nodes, &mut self.scored)
    }

    /// The best node of a rotating sample.
    fn best_of_sample(&mut self, pod: &PodInfo) -> Option<usize> {
        let n = self.nodes.len();
        if n == 0 {
            return None;
        }
        let start = self.rotation % n;
        self.rotation = self.rotation.wrapping_add(1);
        // A sample could miss the only node that has a replacement's images.
        let limit = if pod.is_replacement && self.knows_images { n } else { feasible_limit(n) };
        let mut best: Option<(Score, usize)> = None;
        let (mut found, mut skipped) = (0, 0);
        let placement = self.placement(pod);
        for step in 0..n {
            let index = (start + step) % n;
            self.scored += 1;
            if !self.fits(pod, &placement, index) {
                continue;
            }
            let s = score(pod, &placement, &self.nodes[index]);
            if best.is_none_or(|(b, _)| s < b) {
                best = Some((s, index));
            }
            found += 1;
            if found == limit {
                skipped = step;
                break;
            }
        }
        self.rotation = self.rotation.wrapping_add(skipped);
        best.map(|(_, i)| i)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Instant;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
    use serde_json::{Value, json};

    use super::*;
    use crate::reconcile::Item;
    use crate::scheduler::Decision;
    use crate::scheduler::topology::HOSTNAME;
    use crate::simulation::node;

    fn cluster(nodes: usize, now: Instant) -> Scheduler {
        let mut scheduler = Scheduler::new();
        for number in 0..nodes {
            let mut node = node(&format!("n{number}"), if number % 4 == 0 { "2" } else { "4" }, "8Gi");
            node.metadata.labels.as_mut().unwrap().insert("zone".into(), format!("z{}", number % 3));
            scheduler.node_changed(&format!("n{number}").into(), Some(&node), now);
        }
        scheduler
    }

    /// Pod specs with every kind of rule about `app`.
    fn specs(app: &str) -> Vec<Value> {
        let mut specs = vec![json!({})];
        for key in [HOSTNAME, "zone"] {
            let term = json!({"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": key});
            let required = json!({"requiredDuringSchedulingIgnoredDuringExecution": [term]});
            let preferred =
                json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 3, "podAffinityTerm": term}]});
            for rule in [required, preferred] {
                specs.extend(["podAffinity", "podAntiAffinity"].map(|kind| json!({"affinity": {kind: rule}})));
            }
            for action in ["DoNotSchedule", "ScheduleAnyway"] {
                let mut constraint = term.clone();
                (constraint["maxSkew"], constraint["whenUnsatisfiable"]) = (1.into(), action.into());
                specs.push(json!({"topologySpreadConstraints": [constraint]}));
            }
        }
        specs
    }

    fn add(scheduler: &mut Scheduler, name: &str, app: &str, spec: &Value, now: Instant) {
        let mut spec = spec.clone();
        spec["containers"] = json!([{"name": "c", "resources": {"requests": {"cpu": "300m"}}}]);
        let metadata = json!({"name": name, "namespace": "default", "uid": name, "labels": {"app": app}});
        let object = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        scheduler.pod_changed(&("default".into(), name.into()), Some(&Arc::new(Item { revision: 1, object })), now);
    }

    #[test]
    fn a_ranking_chooses_a_node_with_the_best_score() {
        let (now, mut ranked, mut refused) = (Instant::now(), 0, 0);
        for seed in 0..40 {
            let (mut rng, mut scheduler) = (StdRng::seed_from_u64(seed), cluster(20, now));
            let choices = [specs("a"), specs("b")].concat();
            let classes = ["a", "b", "a"].map(|app| (app, &choices[rng.random_range(..choices.len())]));
            for number in 0..60 {
                let (app, spec) = classes[number / 4 % 3];
                add(&mut scheduler, &format!("p{number}"), app, spec, now);
            }
            let mut placed = Vec::new();
            while let Some((_, turn, key)) = scheduler.active.pop_first() {
                let pod = scheduler.pods[&key].info.clone();
                let placement = scheduler.placement(&pod);
                let rate = |scheduler: &Scheduler, index: usize| {
                    scheduler.fits(&pod, &placement, index).then(|| score(&pod, &placement, &scheduler.nodes[index]))
                };
                let best = (0..20).filter_map(|index| rate(&scheduler, index)).min();
                let chosen = scheduler.choose(&pod);
                assert_eq!(chosen.map(|index| rate(&scheduler, index)), best.map(Some), "seed {seed}, {key:?}");
                ranked += usize::from(scheduler.rankings.select(&pod));
                refused += usize::from(chosen.is_none());
                if let Some(index) = chosen {
                    scheduler.assume(pod, turn, index, now);
                    placed.push(key);
                }
                if !placed.is_empty() && rng.random_bool(0.2) {
                    scheduler.pod_changed(&placed.swap_remove(rng.random_range(..placed.len())), None, now);
                }
            }
        }
        assert!(ranked > 1_500 && refused > 50, "{ranked} ranked, {refused} refused");
    }

    /// Schedules one Pod for each node, for each of three workloads. Returns the nodes scored per Pod.
    fn scored_per_pod(nodes: usize, spec: impl Fn(&str, usize) -> Value) -> u64 {
        let now = Instant::now();
        let mut scheduler = cluster(nodes, now);
        for number in 0..3 * nodes {
            let app = ["a", "b", "c"][number / 10 % 3];
            add(&mut scheduler, &format!("p{number}"), app, &spec(app, number % nodes), now);
        }
        let decisions = scheduler.schedule(3 * nodes, now);
        assert!(decisions.iter().any(|decision| matches!(decision, Decision::Bind { .. })));
        scheduler.scored / (3 * nodes as u64)
    }

    #[test]
    fn the_nodes_scored_per_pod_do_not_grow_with_the_cluster() {
        for variant in 0..specs("a").len() {
            let [small, large] = [20, 200].map(|nodes| scored_per_pod(nodes, |app, _| specs(app).swap_remove(variant)));
            assert!(large <= small + 2 && large < 12, "{small} and {large} for {}", specs("a")[variant]);
        }
        let pinned = |_: &str, node: usize| {
            let term =
                json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [format!("n{node}")]}]});
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}})
        };
        assert_eq!([20, 200].map(|nodes| scored_per_pod(nodes, pinned)), [1, 1]);
    }
}
