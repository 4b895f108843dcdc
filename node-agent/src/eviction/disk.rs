//! The loop that counts files, and evicts for disk pressure and for Pods' own limits.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use trellis_client::node::objects;
use trellis_model::storage;
use trellis_pod_machine::event::Event;

use super::evictor::Evictor;
use super::limits;
use super::ranking::{self, Candidate, VolumeUse};
use super::usage::{self, Ephemeral, Written};
use crate::context::Context;
use crate::pressure::LIMIT_LABEL;
use crate::pressure::Signal;
use crate::pressure::node;
use crate::pressure::thresholds::{Breach, is_critical};
use crate::state::persist::PodDir;
use crate::state::registry::PodView;

const PERIOD: Duration = Duration::from_secs(5);
const LIMITS_PERIOD: Duration = Duration::from_secs(60);
/// Under lasting pressure, the loop pauses this many times as long as it has worked, up to [`LIMITS_PERIOD`].
const PAUSE_FACTOR: u32 = 10;
/// Eviction must work without the control plane.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

/// What is remembered while one signal stays below its threshold.
#[derive(Default)]
struct Shortage {
    /// Each Pod's lowest usage, by uid.
    baselines: HashMap<String, u64>,
    /// See [`ranking::victim`].
    blamed: u64,
}

pub(super) async fn run(mut evictor: Evictor) {
    let mut shortages: BTreeMap<Signal, Shortage> = BTreeMap::new();
    let mut limits_due = Instant::now();
    let mut pause = PERIOD;
    loop {
        tokio::time::sleep(pause).await;
        pause = PERIOD;
        if evictor.is_waiting() {
            continue;
        }
        let mut breaches = evictor.ctx.pressure.latest().breaches.clone();
        breaches.retain(|breach| breach.signal.is_disk());
        shortages.retain(|signal, _| breaches.iter().any(|breach| breach.signal == *signal));
        let started = Instant::now();
        if started >= limits_due || !breaches.is_empty() {
            limits_due = started + LIMITS_PERIOD;
            enforce_limits(&mut evictor).await;
        }
        for breach in breaches {
            if evictor.stopping.is_none() {
                relieve(&mut evictor, breach, shortages.entry(breach.signal).or_default()).await;
            }
        }
        if evictor.stopping.is_none() {
            pause = (started.elapsed() * PAUSE_FACTOR).clamp(PERIOD, LIMITS_PERIOD);
        }
    }
}

async fn blocking<T: Send + 'static>(
    ctx: &Arc<Context>,
    work: impl FnOnce(&Context) -> T + Send + 'static,
) -> Option<T> {
    let ctx = ctx.clone();
    tokio::task::spawn_blocking(move || work(&ctx)).await.ok()
}

async fn enforce_limits(evictor: &mut Evictor) {
    let mut pods = evictor.active_pods();
    pods.retain(|view| view.pod.metadata.deletion_timestamp.is_none());
    pods.retain(|view| limits::is_limited(&view.pod) && !is_critical(&view.pod));
    if pods.is_empty() {
        return;
    }
    let exceeded = blocking(&evictor.ctx, move |ctx| {
        let check = |view: Arc<PodView>| {
            let usage = Ephemeral::measure(&PodDir::new(&ctx.data_dir, view.uid()), &view);
            limits::exceeded(&view.pod, &usage).map(|message| (view, message))
        };
        pods.into_iter().filter_map(check).collect::<Vec<_>>()
    });
    for (view, message) in exceeded.await.unwrap_or_default() {
        evictor.send(&view.pod, Event::Evicted { message }, LIMIT_LABEL, Duration::ZERO).await;
    }
}

async fn relieve(evictor: &mut Evictor, mut breach: Breach, shortage: &mut Shortage) {
    evictor.announce(&breach);
    let pods = evictor.active_pods();
    let volumes = crate::context::transfers::context(&evictor.ctx);
    let measured = blocking(&evictor.ctx, move |ctx| {
        crate::transfer::make_room(&volumes, &ctx.data_dir, breach.target - breach.threshold);
        reclaim(ctx, &breach);
        let candidates: Vec<Candidate> = pods.iter().map(|view| measure(ctx, view, breach.signal)).collect();
        (candidates, node::disk(&ctx.data_dir).remove(&breach.signal))
    });
    let Some((mut candidates, Some(observed))) = measured.await else { return };
    breach.observed = observed;
    if breach.deficit() == 0 {
        return;
    }
    shortage.record_growth(&mut candidates);
    if breach.signal == Signal::DiskBytes {
        join_all(candidates.iter_mut().map(|candidate| fetch_claim_sizes(&evictor.ctx, candidate, &breach))).await;
    }
    let Some(victim) = ranking::victim(&breach, &candidates, shortage.blamed) else {
        let message = format!(
            "Evicting Pods cannot reclaim enough {}; delete claims or other files, or enlarge the disk",
            breach.signal.resource()
        );
        return evictor.node_event(true, "EvictionWouldNotHelp", message);
    };
    shortage.blamed = shortage.blamed.max(victim.most_recently_written());
    evictor.evict(victim, &breach).await;
}

impl Shortage {
    fn record_growth(&mut self, candidates: &mut [Candidate]) {
        let before = std::mem::take(&mut self.baselines);
        for candidate in candidates {
            let uid = candidate.pod.metadata.uid.clone().unwrap_or_default();
            let total = candidate.total();
            let baseline = before.get(&uid).map_or(total, |baseline| total.min(*baseline));
            candidate.growth = total - baseline;
            self.baselines.insert(uid, baseline);
        }
    }
}

fn amount(written: Written, signal: Signal) -> u64 {
    if signal == Signal::DiskInodes { written.inodes } else { written.bytes }
}

/// Frees what no running Pod needs: unused images, and large logs of evicted Pods.
fn reclaim(ctx: &Context, breach: &Breach) {
    let in_use = || crate::image::gc::in_use(&ctx.images, &ctx.data_dir);
    match ctx.images.collect(&ctx.pressure.image_reclaim, in_use) {
        Ok(done) if done.removed.is_empty() => {}
        Ok(done) => tracing::info!(images = ?done.removed, "removed unused images under disk pressure"),
        Err(error) => tracing::warn!(%error, "cannot remove unused images under disk pressure"),
    }
    for view in ctx.registry.all() {
        let reason = view.pod.status.as_ref().and_then(|status| status.reason.as_deref());
        let dir = PodDir::new(&ctx.data_dir, view.uid());
        if reason == Some("Evicted")
            && amount(usage::walk(&dir.logs()).all, breach.signal) > ranking::negligible(breach)
            && let Err(error) = crate::state::log_layout::remove(&dir)
        {
            tracing::warn!(%error, uid = view.uid(), "cannot remove the logs of an evicted Pod");
        }
    }
}

fn measure(ctx: &Context, view: &PodView, signal: Signal) -> Candidate {
    let dir = PodDir::new(&ctx.data_dir, view.uid());
    let mut candidate = Candidate::new(view.pod.clone(), amount(Ephemeral::measure(&dir, view).total(), signal));
    for (claim, tree) in usage::claims(&ctx.data_dir, &dir, &view.pod) {
        let (used, recent) = (amount(tree.all, signal), amount(tree.recent, signal));
        candidate.volumes.push(VolumeUse { claim, used, recent, requested: 0 });
    }
    candidate
}

async fn fetch_claim_sizes(ctx: &Context, candidate: &mut Candidate, breach: &Breach) {
    let namespace = candidate.pod.metadata.namespace.as_deref().unwrap_or_default();
    for volume in candidate.volumes.iter_mut().filter(|volume| volume.used > ranking::negligible(breach)) {
        let claims = objects::<PersistentVolumeClaim>(&ctx.conn, namespace);
        let fetched = tokio::time::timeout(CLAIM_TIMEOUT, claims.get(&volume.claim)).await;
        if let Ok(Ok(claim)) = fetched {
            volume.requested = storage::requested(&claim).bytes().unsigned_abs();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_counts_from_the_lowest_usage_during_the_shortage() {
        let mut shortage = Shortage::default();
        let growth = [500, 520, 550, 100, 130].map(|used| {
            let mut candidates = [Candidate::new(Arc::default(), used)];
            shortage.record_growth(&mut candidates);
            candidates[0].growth
        });
        assert_eq!(growth, [0, 20, 50, 0, 30]);
    }
}
