//! Whether a test may run on the user's own cluster, and with which default limits.

pub(crate) mod guard;
pub(crate) mod limits;
pub mod wipe;

pub(crate) use self::limits::adapt;
use crate::{
    Result,
    application::{
        manifests::{Manifests, at},
        sources,
    },
    backend::{ChaosTarget, KubeContext, context::guard::Allowed},
    cluster::Client,
    faults,
    output::console::say,
    reversal,
    scenario::{Action, Scenario, Target},
};

/// Refuses a scenario that may not run, and otherwise makes the cluster ready for it. A lab always is.
pub(crate) fn admit(lab: &dyn ChaosTarget, scenario: &Scenario) -> Result<()> {
    let Some(context) = lab.remote() else { return Ok(()) };
    let (allowed, _) = review(context, scenario)?;
    *context.namespaces() = allowed.namespaces;
    context.begin(&|| {
        say(&format!("starting the helpers in context {}", context.topology().name));
        if !scenario.images.is_empty() {
            say("`images` are not imported with --context; the nodes must have them, or pull them");
        }
        faults::heal_all(context).and(reversal::finish_abandoned(context))
    })
}

/// Changes nothing. The Namespaces that the manifests will create count as allowed.
pub(crate) fn review(context: &KubeContext, scenario: &Scenario) -> Result<(Allowed, Manifests)> {
    for fault in &scenario.faults {
        faults::on_context::check_support(context, fault).map_err(at(&fault.origin))?;
    }
    let mut allowed = Allowed::read(context.api())?;
    let manifests = Manifests::read(context, &sources::objects(scenario)?)?;
    manifests.admit(&mut allowed)?;
    manifests.refuse_adoptions(&Client::open(context)?)?;
    guard::check_scenario(scenario, &allowed, context.settings())?;
    for fault in scenario.faults.iter().filter(|fault| matches!(fault.action, Action::Drain | Action::RestartNodes)) {
        let named = fault.targets().filter_map(|target| match target {
            Target::Node(name) => Some(name.clone()),
            _ => None,
        });
        guard::check_evictions(&context.api().list("", "")?, &Vec::from_iter(named), &allowed)
            .map_err(at(&fault.origin))?;
    }
    Ok((allowed, manifests))
}
