//! How quickly the cluster reacts to a lost node during a test.
//!
//! The timing of Kubernetes is a set of cluster settings. Their previous values are written to the lab's directory before
//! they change, so that the next test can restore them if this one is killed.

use std::{collections::BTreeMap, fs, path::PathBuf, time::Duration};

use serde::{Deserialize, Serialize};
use trellis_model::{
    k8s_openapi::api::core::v1::Namespace,
    node_loss::MONITOR_GRACE_PERIOD,
    settings::{
        self, NODE_FAILOVER_DELAY, NODE_FLAP_BACKOFF, NODE_LOST_TIMEOUT, NODE_MONITOR_GRACE_PERIOD,
        NODE_NOT_READY_GRACE, RESET_LOST_CONNECTIONS,
    },
    tunnel::MODE_NAMESPACE,
};
use trellis_proto::{file, patience::stretched};

use crate::{
    Error, Result, Timing, backend::ChaosTarget, cluster::Client, error::ignore_missing, objects::Metadata,
    scenario::Scenario, wait,
};

/// The default of kube-controller-manager's `--node-monitor-grace-period`.
const GRACE_PERIOD: Duration = Duration::from_secs(50);
/// The `tolerationSeconds` that Kubernetes gives a Pod for a node that is not ready or unreachable.
const TOLERATION: Duration = Duration::from_secs(300);

const KUBERNETES: [(&str, Duration); 5] = [
    (NODE_MONITOR_GRACE_PERIOD.name, GRACE_PERIOD),
    (NODE_LOST_TIMEOUT.name, TOLERATION),
    // The setting's maximum: a Pod is replaced only when it is evicted.
    (NODE_FAILOVER_DELAY.name, Duration::from_secs(3600)),
    // Kubernetes taints a node that reports itself NotReady at its next check.
    (NODE_NOT_READY_GRACE.name, Duration::from_secs(5)),
    (NODE_FLAP_BACKOFF.name, Duration::ZERO),
];

/// The leader reads the settings every five seconds, and may have to be elected first.
const EFFECT_LIMIT: Duration = Duration::from_secs(60);
const SAVED_VERSION: u32 = 1;

/// Settings by name; `None` stands for the default.
type Values = BTreeMap<String, Option<String>>;

#[derive(Debug, Serialize, Deserialize)]
struct Saved {
    version: u32,
    previous: Values,
}

/// How much longer than a lab a cluster takes to react to a lost node.
#[derive(Clone, Copy, Default)]
pub(crate) struct Reaction {
    /// Until its Pods get no more traffic.
    pub grace_period: Duration,
    /// From then until they are replaced.
    pub toleration: Duration,
}

impl Reaction {
    pub(crate) const KUBERNETES: Self = Self { grace_period: GRACE_PERIOD, toleration: TOLERATION };

    /// Limits that the scenario states stay as they are.
    pub(crate) fn lengthen(self, scenario: &mut Scenario) {
        if let Some(survival) = &mut scenario.survival {
            survival.reaction = self.grace_period + self.toleration;
            if !survival.has_stated_limit {
                survival.max_outage += self.grace_period;
            }
        }
        let document = &scenario.document;
        let is_expected = |key: &str| document.0.get("expect").is_some_and(|expect| expect.get(key).is_some());
        if !is_expected("converge_within") {
            scenario.converge_within += self.grace_period + self.toleration;
        }
        for (check, table) in scenario.checks.iter_mut().zip(document.tables("check")) {
            if !is_expected("max_outage") && !table.contains_key("max_outage") {
                check.max_outage += self.grace_period;
            }
        }
    }
}

/// The scenario with its default deadlines lengthened by the time that the cluster takes longer to react.
pub(crate) fn lengthen(timing: Timing, scenario: &Scenario) -> Scenario {
    let mut scenario = scenario.clone();
    if timing == Timing::Kubernetes {
        Reaction::KUBERNETES.lengthen(&mut scenario);
    }
    scenario
}

/// Configures the lab, before the application is deployed.
pub(crate) fn apply(timing: Timing, lab: &dyn ChaosTarget) -> Result<()> {
    restore(lab)?;
    if timing == Timing::Trellis || lab.remote().is_some() {
        return Ok(());
    }
    let api = Client::open(lab)?;
    let current = api.lab_api()?.settings()?;
    let wanted = kubernetes();
    let previous = current.into_iter().filter(|(name, _)| wanted.contains_key(name)).collect();
    let path = saved_path(lab);
    file::write_compact(&path, &Saved { version: SAVED_VERSION, previous }).map_err(|error| unusable(lab, &error))?;
    change(&api, &wanted)
}

/// Gives the lab its own timing back, also after a failed [`apply`] or a test that was killed.
pub(crate) fn restore(lab: &dyn ChaosTarget) -> Result<()> {
    let path = saved_path(lab);
    let Some(saved) = file::read::<Saved>(&path, SAVED_VERSION).map_err(|error| unusable(lab, &error))? else {
        return Ok(());
    };
    let api = Client::open(lab)?;
    change(&api, &to_restore(saved.previous, &api.lab_api()?.settings()?))?;
    fs::remove_file(&path).or_else(ignore_missing).map_err(Error::io(path.display().to_string()))
}

fn saved_path(lab: &dyn ChaosTarget) -> PathBuf {
    lab.lab_layout().root.join(crate::backend::CHAOS_TIMING_FILE)
}

fn unusable(lab: &dyn ChaosTarget, error: &file::FileError) -> Error {
    Error::format(format!("the saved settings of lab {}", lab.topology().name), error)
}

fn kubernetes() -> Values {
    let delays = KUBERNETES.map(|(name, value)| (name.to_owned(), Some(format!("{}s", value.as_secs()))));
    let mut values = Values::from(delays);
    values.insert(RESET_LOST_CONNECTIONS.name.to_owned(), Some(false.to_string()));
    values
}

/// The previous values, except of settings that somebody has changed since.
fn to_restore(mut previous: Values, current: &Values) -> Values {
    let applied = kubernetes();
    previous.retain(|name, _| current.get(name) == applied.get(name));
    previous
}

/// Changes the settings, and waits until the leader has passed the grace period on to the netds.
fn change(api: &Client, values: &Values) -> Result<()> {
    api.lab_api()?.set_settings(values)?;
    let Some(grace_period) = values.get(NODE_MONITOR_GRACE_PERIOD.name) else { return Ok(()) };
    let seconds = |text: Option<&str>| text.and_then(|text| settings::duration(text, 1..=u64::MAX).ok());
    wait::until("the leader to act on the timing", stretched(EFFECT_LIMIT), || {
        let namespace =
            api.get::<Namespace>("", MODE_NAMESPACE).map_err(|error| error.to_string())?.unwrap_or_default();
        let published = namespace.annotation(MONITOR_GRACE_PERIOD);
        if seconds(published) == seconds(grace_period.as_deref()) {
            return Ok(());
        }
        Err(format!("its {} is {}", NODE_MONITOR_GRACE_PERIOD.name, published.unwrap_or("0s")))
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use super::*;
    use crate::topology::Topology;

    #[test]
    fn the_values_are_valid_settings() {
        for (name, value) in kubernetes() {
            assert_eq!(settings::find(&name).unwrap().validate(&value.unwrap()), Ok(()));
        }
    }

    #[test]
    fn only_default_deadlines_are_lengthened() {
        let added = |expect: &str| {
            let text = format!(
                "[[check]]\ntcp = 'a:1'\n[[check]]\ntcp = 'b:1'\nmax_outage = '5s'\n\
                 [[fault]]\nkind = 'kill'\nnode = 'any'\n[expect]\n{expect}"
            );
            let topology = Topology::simple("lab", 1, 2).unwrap();
            let short = Scenario::parse(&text, Path::new("a.toml"), &topology).unwrap();
            assert_eq!(lengthen(Timing::Trellis, &short).converge_within, short.converge_within);
            let long = lengthen(Timing::Kubernetes, &short);
            let outage = |index: usize| long.checks[index].max_outage - short.checks[index].max_outage;
            [outage(0), outage(1), long.converge_within - short.converge_within].map(|time| time.as_secs())
        };
        assert_eq!(added(""), [50, 0, 350]);
        assert_eq!(added("max_outage = '5s'\nconverge_within = '90s'"), [0, 0, 0]);
    }

    #[test]
    fn a_setting_that_was_changed_after_a_killed_test_is_not_restored() {
        let own = Some("9s".to_owned());
        let previous: Values = kubernetes().into_keys().map(|name| (name, own.clone())).collect();
        let mut current = kubernetes();
        current.insert(NODE_FAILOVER_DELAY.name.to_owned(), None);
        let restored = to_restore(previous, &current);
        assert_eq!((restored.len(), restored.get(NODE_FAILOVER_DELAY.name)), (kubernetes().len() - 1, None));
        assert_eq!(restored[NODE_MONITOR_GRACE_PERIOD.name], own);
    }

    #[test]
    fn resets_are_turned_off_and_restored() {
        let applied = kubernetes();
        assert_eq!(applied[RESET_LOST_CONNECTIONS.name].as_deref(), Some("false"));
        let defaults: Values = applied.keys().map(|name| (name.clone(), None)).collect();
        assert_eq!(to_restore(defaults.clone(), &applied), defaults);
    }
}
