//! Drives the detector and answers the peers. It shares gossip's thread, so a node that gossips also answers.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;
use trellis_model::forwarding::Forwarding;
use trellis_proto::patience::stretched;

use super::detector::Detector;
use super::echo::{EchoSocket, SMALL, confirm_neighbor};
use super::{Channels, Local, Plan, Verdict};
use crate::state::signer::Signer;

const TICK: Duration = Duration::from_secs(1);
/// An older answer may be a replay.
const MAX_AGE_TICKS: u64 = 10;
/// After a restart, the published state holds until the detector could have confirmed it.
const WARM_UP_TICKS: u64 = 18;
pub(super) const MAX_TRIALS: usize = 32;

#[derive(Clone)]
pub(crate) struct Prober {
    pub(super) channels: Channels,
    pub(super) keys: Signer,
    pub(super) trials: Arc<Semaphore>,
}

impl Prober {
    pub(crate) fn new(channels: Channels, keys: Signer) -> Self {
        Self { channels, keys, trials: Arc::new(Semaphore::new(MAX_TRIALS)) }
    }

    pub(crate) async fn run(self) {
        let mut plan = self.channels.plan.subscribe();
        loop {
            let Plan { local, published, .. } = *plan.borrow_and_update();
            if let Some(local) = local {
                match EchoSocket::open(local, self.keys.clone()) {
                    Ok(socket) => {
                        self.probe(local, &socket).await;
                        continue;
                    }
                    Err(error) => {
                        self.channels.events.warning("ProbesUnavailable", format!("Probing needs CAP_NET_RAW: {error}"))
                    }
                }
            }
            // The peers must not wait for answers.
            if published.is_some() || self.channels.verdict.borrow().is_some() {
                self.conclude(Verdict::default());
            }
            // `self` has the sender, so this cannot fail.
            let _ = plan.changed().await;
        }
    }

    /// Returns when the link has changed.
    async fn probe(&self, local: Local, socket: &EchoSocket) {
        let mut detector = Detector::new(local.cidr.network(), rand::random());
        let first_id = rand::random::<u64>() >> 1;
        let mut ticks = tokio::time::interval(stretched(TICK));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                echo = socket.receive() => {
                    if !echo.is_answer {
                        socket.answer(&echo);
                    } else if (first_id + detector.ticks).wrapping_sub(echo.id) <= MAX_AGE_TICKS {
                        detector.on_answer(echo.path);
                        let node = self.channels.plan.borrow().peers.get(&echo.path.to).map(|peer| peer.address);
                        if let Some(Err(error)) = node.map(confirm_neighbor) {
                            tracing::debug!(%error, "cannot confirm a neighbor");
                        }
                    }
                    continue;
                }
                _ = ticks.tick() => {}
            }
            let plan = self.channels.plan.borrow();
            if plan.local != Some(local) {
                return;
            }
            let (probes, mut verdict) = (detector.on_tick(&plan), detector.verdict(&plan.peers));
            if detector.ticks < WARM_UP_TICKS && verdict.forwarding == Some(Forwarding::Working) {
                verdict.forwarding = plan.published.or(verdict.forwarding);
            }
            drop(plan);
            let id = first_id + detector.ticks;
            probes.full_size.into_iter().for_each(|path| socket.request(path, id, local.mtu));
            probes.small.into_iter().for_each(|path| socket.request(path, id, SMALL));
            self.conclude(verdict);
        }
    }

    fn conclude(&self, verdict: Verdict) {
        let Channels { verdict: output, events, .. } = &self.channels;
        if output.borrow().as_ref() == Some(&verdict) {
            return;
        }
        let old = output.send_replace(Some(verdict.clone())).unwrap_or_default();
        for peer in verdict.unreachable.difference(&old.unreachable) {
            events.warning("PathBroken", format!("Probes do not reach the Pods on {peer}"));
        }
        for peer in old.unreachable.difference(&verdict.unreachable) {
            events.normal("PathRestored", format!("The Pods on {peer} no longer count as unreachable"));
        }
    }
}
