//! The container that the judges of `containers` examine: its spec, status and log.

use jiff::{SignedDuration, Timestamp};
use trellis_model::k8s_openapi::api::core::v1::{Container, ContainerStateTerminated, ContainerStatus, Pod};
use trellis_model::resources::is_finished;
use trellis_proto::evidence::ContainerFacts;

use super::{pod_info, program};
use crate::context::Context;
use crate::facts::Extent;
use crate::object::{Parts, containers, items, text};
use crate::text::mentions;

/// A survey is about the present, so it ignores the last exit of a container that has been ready since.
const RECOVERED_AFTER: SignedDuration = SignedDuration::from_mins(10);
/// In the log of a ready container, anything earlier may be long over.
const RECENT_LINES: usize = 5;

/// One container under examination.
pub(super) struct Suspect<'a> {
    pub cx: Context<'a>,
    pub pod: &'a Pod,
    pub spec: &'a Container,
    pub status: &'a ContainerStatus,
    pub name: &'a str,
    /// The end of the failed run's log, or else of the current one's.
    pub log: &'a [String],
}

pub(super) fn last(lines: &[String], count: usize) -> &[String] {
    &lines[lines.len().saturating_sub(count)..]
}

impl<'a> Suspect<'a> {
    pub fn all(cx: Context<'a>, pod: &'a Pod) -> Vec<Self> {
        let of_status = |status: &'a ContainerStatus| {
            let spec = containers(pod.spec()).find(|spec| spec.name == status.name)?;
            let suspect = Self { cx, pod, spec, status, name: &spec.name, log: &[] };
            Some(Self { log: suspect.read_log().unwrap_or_default(), ..suspect })
        };
        pod_info::statuses(pod).filter_map(of_status).collect()
    }

    fn read_log(&self) -> Option<&'a [String]> {
        let read = |previous| self.cx.log(self.pod, self.name, previous);
        if self.failure().is_some() {
            // The container may have restarted since its status was written.
            let previous = self.terminated().is_none();
            return read(previous).filter(|lines| !lines.is_empty()).or_else(|| read(!previous));
        }
        self.running_since()?;
        match self.status.ready {
            false => read(false),
            true if self.cx.extent() == Extent::Cluster || self.cx.is_dependency => None,
            true => Some(last(read(false)?, RECENT_LINES)),
        }
    }

    pub fn facts(&self) -> Option<&'a ContainerFacts> {
        program::container_facts(self.cx, self.pod, self.name)
    }

    /// The last line of the log that has one of these lower-case phrases.
    pub fn logged(&self, phrases: &[&str]) -> Option<&'a String> {
        self.log.iter().rfind(|line| mentions(line, phrases))
    }

    pub fn limit(&self, resource: &str) -> Option<&'a str> {
        Some(&self.spec.resources.as_ref()?.limits.as_ref()?.get(resource)?.0)
    }

    /// `command`, then `args`.
    pub fn words(&self) -> Vec<&'a str> {
        items(&self.spec.command).chain(items(&self.spec.args)).map(String::as_str).collect()
    }

    pub(crate) fn is_init(&self) -> bool {
        items(&self.pod.spec().init_containers).any(|init| init.name == self.name)
    }

    pub(crate) fn running_since(&self) -> Option<Timestamp> {
        Some(self.status.state.as_ref()?.running.as_ref()?.started_at.as_ref()?.0)
    }

    pub fn terminated(&self) -> Option<&'a ContainerStateTerminated> {
        self.status.state.as_ref()?.terminated.as_ref()
    }

    /// A shutdown leaves an ordinary exit code, but the Pod gets a new sandbox afterwards.
    fn ended_with_earlier_sandbox(&self, exit: &ContainerStateTerminated) -> Option<bool> {
        let sandbox = items(&self.pod.status().conditions).find(|is| is.type_ == "PodReadyToStartContainers")?;
        let changed = sandbox.last_transition_time.as_ref()?.0;
        let waiting = self.status.state.as_ref()?.waiting.as_ref();
        let is_crashing = waiting.is_some_and(|waiting| text(&waiting.reason) == "CrashLoopBackOff");
        let was_earlier = exit.started_at.as_ref()?.0 < changed && exit.finished_at.as_ref()?.0 <= changed;
        Some(was_earlier && !is_crashing && !matches!(text(&exit.reason), "StartError" | "OOMKilled"))
    }

    /// The latest exit, unless it was a normal end.
    pub fn failure(&self) -> Option<&'a ContainerStateTerminated> {
        let exit = self.terminated().or_else(|| self.status.last_state.as_ref()?.terminated.as_ref())?;
        let inherited = self.pod.spec().restart_policy.as_deref().filter(|_| !self.is_init());
        let must_run = self.spec.restart_policy.as_deref().or(inherited) == Some("Always") && !is_finished(self.pod);
        // The node or the whole Pod restarted; the container did nothing wrong.
        let was_interrupted = self.terminated().is_none()
            && (matches!(text(&exit.reason), "Unknown" | "ContainerStatusUnknown" | "RestartingAllContainers")
                || self.ended_with_earlier_sandbox(exit) == Some(true));
        let has_recovered = self.cx.is_survey()
            && self.status.ready
            && self.running_since().is_some_and(|since| self.cx.now().duration_since(since) > RECOVERED_AFTER);
        ((exit.exit_code != 0 || must_run) && !was_interrupted && !has_recovered).then_some(exit)
    }
}
