//! Disk errors, slow syncs and clock jumps of Pods. A helper on each Pod's node traces its system calls.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    rc::{Rc, Weak},
    time::{Duration, Instant},
};

use serde::de::DeserializeOwned;

use super::{
    Context, Injector, Observation,
    clock::observe_shift,
    pod::{check_volumes, volumes},
    site::{LOOK_PERIOD, successor},
};
use crate::{
    Result,
    backend::ChaosTarget,
    fault::{
        intercept::{HeldSync, Interception, Kind, MAX_PROBE_DELAY, Operations},
        state::WHOLE,
        volume::FilePattern,
    },
    helper::{
        self, Helper, Request,
        intercept::{Probed, Removal, Spec, State},
        volumes::VolumePaths,
    },
    plan::{PodTarget, Targets},
    record::{FaultRecord, Lapse, Proof, Reason},
};

/// The helpers that trace Pods, by node and Pod. A process can have only one tracer, so overlapping faults share it.
#[derive(Default)]
pub(crate) struct Tracers(RefCell<BTreeMap<String, Weak<RefCell<Helper>>>>);

impl Tracers {
    fn get(&self, lab: &dyn ChaosTarget, pod: &PodTarget) -> Result<Rc<RefCell<Helper>>> {
        let (mut helpers, key) = (self.0.borrow_mut(), format!("{}/{pod}", pod.node));
        helpers.retain(|_, helper| helper.strong_count() > 0);
        if let Some(helper) = helpers.get(&key).and_then(Weak::upgrade) {
            return Ok(helper);
        }
        let helper = Rc::new(RefCell::new(Helper::start(lab, &pod.node)?));
        helpers.insert(key, Rc::downgrade(&helper));
        Ok(helper)
    }
}

struct Victim {
    /// The latest Pod that had the name.
    pod: PodTarget,
    helper: Option<Rc<RefCell<Helper>>>,
    /// For each sandbox that has had the fault.
    hits: Vec<u64>,
    lapse: Option<Reason>,
    /// The fault has ended while another one keeps the Pod traced.
    is_shared: bool,
}

impl Victim {
    fn call<T: DeserializeOwned>(&mut self, cx: &Context<'_>, request: &Request) -> Result<T> {
        let helper = self.helper.take().map_or_else(|| cx.tracers.get(cx.lab, &self.pod), Ok)?;
        let reply = helper.borrow_mut().call(request);
        // The next call replaces a helper that has died.
        if reply.is_ok() || helper.borrow_mut().call::<String>(&Request::Boot).is_ok() {
            self.helper = Some(helper);
        }
        reply
    }

    /// Applies the fault unless the Pod has it. Returns why it was without it.
    fn ensure(&mut self, cx: &Context<'_>, plan: &Plan) -> Result<Option<Reason>> {
        let Some(now) = successor(&cx.observed.lock().history.objects, &self.pod) else {
            return Ok(Some(Reason::PodGone));
        };
        self.helper.take_if(|_| now.node != self.pod.node);
        self.pod = now;
        if !cx.is_running(&self.pod.node) {
            return Ok(self.helper.is_none().then_some(Reason::NotRunning));
        }
        let volumes = match plan.fault.kind() {
            Kind::ClockJump => VolumePaths::default(),
            Kind::DiskError | Kind::DiskSlow | Kind::HoldSyncs => volumes(cx, &self.pod, plan.volume.as_deref())?,
        };
        let spec = Spec { pod_uid: self.pod.uid.clone(), fault: plan.fault.clone(), volumes, seed: plan.seed };
        Ok(match self.call(cx, &Request::Intercept(spec))? {
            State::NotRunning => Some(Reason::NotRunning),
            State::Started => {
                self.hits.push(0);
                Some(Reason::Restarted)
            }
            State::Extended => Some(Reason::Restarted),
            State::InEffect(tally) => {
                self.count(tally.hits);
                tally.bypass.map(|bypass| Reason::Error(bypass.to_string()))
            }
        })
    }

    fn count(&mut self, hits: u64) {
        if let Some(last) = self.hits.last_mut() {
            *last = hits.max(*last);
        }
    }

    fn release(&mut self, cx: &Context<'_>, kind: Kind) -> Result<()> {
        let Some(helper) = self.helper.take() else { return Ok(()) };
        let request = Request::EndInterception(kind);
        if cx.is_running(&self.pod.node) {
            let removal: Removal = helper.borrow_mut().call(&request)?;
            self.count(removal.tally.hits);
            self.is_shared = removal.is_shared;
        } else {
            // A frozen helper reads the request when its node is resumed.
            let _ = helper.borrow_mut().call_within::<Removal>(&request, Duration::ZERO);
        }
        Ok(())
    }
}

struct Plan {
    fault: Interception,
    volume: Option<String>,
    seed: u64,
}

pub(super) struct Intercept {
    plan: Plan,
    victims: Vec<Victim>,
    looked: Instant,
}

impl Intercept {
    pub fn new(fault: Interception, volume: Option<String>, targets: Targets) -> Self {
        let victim = |pod| Victim { pod, helper: None, hits: Vec::new(), lapse: None, is_shared: false };
        let plan = Plan { fault, volume, seed: targets.seed.into() };
        Self { plan, victims: targets.pods.into_iter().map(victim).collect(), looked: Instant::now() }
    }

    /// The sync that has been held longest, and its Pod.
    pub(crate) fn held_sync(&mut self, cx: &Context<'_>) -> Option<(PodTarget, HeldSync)> {
        let mut held = Vec::new();
        for victim in self.victims.iter_mut().filter(|victim| victim.helper.is_some()) {
            // After an error, `maintain` traces the Pod again.
            if cx.is_running(&victim.pod.node)
                && let Ok(Some(sync)) = victim.call::<Option<HeldSync>>(cx, &Request::HeldSync)
            {
                held.push((victim.pod.clone(), sync));
            }
        }
        held.into_iter().max_by_key(|(_, sync)| sync.held_for)
    }
}

impl Injector for Intercept {
    fn check_support(&self, lab: &dyn ChaosTarget) -> Result<()> {
        helper::ask(lab, &lab.topology().nodes[0].name, &Request::CheckTracing)
    }

    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        if self.plan.fault.kind() == Kind::ClockJump {
            return Ok(());
        }
        self.victims.iter().try_for_each(|victim| check_volumes(cx, &victim.pod, self.plan.volume.as_deref()))
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        self.victims.iter_mut().try_for_each(|victim| victim.call::<String>(cx, &Request::Boot).map(drop))
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        record.label = match self.plan.fault {
            Interception::DiskError { operations, share, .. } => {
                let share = if share == WHOLE { String::new() } else { format!("{}% ", f64::from(share) / 100.0) };
                let operations = match operations {
                    Operations::All => "disk",
                    Operations::Write => "write",
                    Operations::Sync => "sync",
                };
                format!("{share}{operations} errors in {targets}")
            }
            Interception::DiskSlow { delay, .. } => format!("{delay:?} sync delay in {targets}"),
            Interception::ClockJump { millis } => format!("{:+} s clock jump in {targets}", millis as f64 / 1e3),
            Interception::HoldSyncs { .. } => format!("held syncs in {targets}"),
        };
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.victims.iter_mut().try_for_each(|victim| victim.ensure(cx, &self.plan).map(drop))
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        let is_due = self.looked.elapsed() >= LOOK_PERIOD;
        let mut lapses = Vec::new();
        for victim in &mut self.victims {
            victim.helper.take_if(|_| cx.is_powered_off(&victim.pod.node));
            if is_due || victim.lapse.is_some() {
                victim.lapse =
                    victim.ensure(cx, &self.plan).unwrap_or_else(|error| Some(Reason::Error(error.to_string())));
            }
            lapses.extend(victim.lapse.clone().map(|reason| Lapse { target: format!("Pod {}", victim.pod), reason }));
        }
        if is_due {
            self.looked = Instant::now();
        }
        lapses
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let fault = &self.plan.fault;
        Observation::of_each(&mut self.victims, |victim| {
            cx.observe_on(&victim.pod.node.clone(), || {
                let probes: Vec<Probed> = victim.call(cx, &Request::ProbeInterception(fault.kind()))?;
                let probe = format!("a probe traced with Pod {}", victim.pod);
                Observation::of_each(&probes, |probed| Ok(observe(fault, &probe, probed)))
            })
        })
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.victims.iter_mut().try_for_each(|victim| victim.release(cx, self.plan.fault.kind()))
    }

    fn conclude(&self, record: &mut FaultRecord) {
        record.intercepted_calls = Some(self.victims.iter().flat_map(|victim| &victim.hits).sum());
        // The probe ignores the pattern, so its proof would hide a wrong one.
        if let Interception::DiskError { file, .. } | Interception::DiskSlow { file, .. } = &self.plan.fault
            && record.intercepted_calls == Some(0)
            && *file != FilePattern::default()
        {
            record.effect = Proof::Failed(format!("it affected no call on a file that matches {file}"));
        }
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let calls = match self.plan.fault.kind() {
            Kind::DiskError => "calls that failed",
            Kind::DiskSlow | Kind::HoldSyncs => "syncs that were delayed",
            Kind::ClockJump => "clock readings that were shifted",
        };
        Observation::of_each(&self.victims, |Victim { pod, hits, is_shared, .. }| {
            let hits = format!("({calls}: {})", hits.iter().sum::<u64>());
            if *is_shared {
                return Ok(Observation::Seen(format!("the tracer of Pod {pod} has only other faults left {hits}")));
            }
            cx.observe_on(&pod.node, || {
                let traced: usize = helper::ask(cx.lab, &pod.node, &Request::CountTraced { pod_uid: pod.uid.clone() })?;
                Ok(Observation::seen_if(traced == 0, format!("{traced} processes of Pod {pod} are traced {hits}")))
            })
        })
    }
}

fn observe(fault: &Interception, probe: &str, probed: &Probed) -> Observation {
    match (fault, probed) {
        (Interception::ClockJump { millis }, Probed::Clock { shift_seconds }) => {
            let offset = *millis as f64 / 1e3;
            observe_shift(probe, *shift_seconds, offset, offset)
        }
        (Interception::DiskError { operations, .. }, Probed::Volume { name, result, was_intercepted }) => {
            let expected = [*operations != Operations::Sync, *operations != Operations::Write];
            let failed = [result.write_failed, result.sync_failed];
            let [write, sync] = failed.map(|failed| if failed { "EIO" } else { "no EIO" });
            let text = format!("in volume {name}, {probe} got {write} from a write and {sync} from a sync");
            Observation::seen_if(*was_intercepted && failed == expected, text)
        }
        (Interception::DiskSlow { delay, .. }, Probed::Volume { name, result, was_intercepted }) => {
            let (delay, took) = (MAX_PROBE_DELAY.min(*delay), result.sync_time);
            let text = format!("in volume {name}, a sync of {probe} took {took:.0?}, with a probe delay of {delay:?}");
            Observation::seen_if(*was_intercepted && took >= delay, text)
        }
        _ => Observation::NotYet("the probe measured another fault".to_owned()),
    }
}
