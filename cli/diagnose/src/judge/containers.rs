//! Why a container does not run or is not ready. This establishes the symptom, and asks each judge for its cause.

use jiff::SignedDuration;
use trellis_model::Quantity;
use trellis_model::k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus};
use trellis_proto::evidence::{Killer, ProbeKind};

use super::suspect::{Suspect, last};
use super::{
    command, devices, environment, exhaustion, image, logins, mounts, privileges, probes, program, sockets, users,
};
use crate::facts::Extent;
use crate::object::{Named, Parts, items, text};
use crate::report::{Code, Finding, Reason};
use crate::text::{mentions, most_relevant_error};

const QUOTED_LINES: usize = 5;
/// Before this, a ready container may be about to fail again.
const CURED_AFTER: SignedDuration = SignedDuration::from_mins(1);
/// The same after its only failure.
const FIRST_CURED_AFTER: SignedDuration = SignedDuration::from_secs(10);
/// No container starts with less.
const MIN_MEMORY_BYTES: i64 = 1 << 20;

impl<'a> Suspect<'a> {
    pub fn examine(&self) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.too_little_memory().or_else(|| self.not_created()));
        if findings.is_empty() {
            findings.extend(self.exited());
            if findings.is_empty() {
                findings.extend(self.running());
            } else if findings.iter().all(|exit| exit.past) {
                findings.splice(0..0, self.killed_workers());
            } else if findings.iter().all(Finding::is_unknown)
                && findings.iter().all(|exit| exit.reason != Reason::ProbeFailing)
            {
                // An earlier crash does not explain why a running container is not ready now.
                findings.extend(self.running().filter(|now| now.reason == Reason::ProbeFailing));
            }
        }
        if let Some(line) = most_relevant_error(self.log.iter().map(String::as_str)) {
            for finding in findings.iter_mut().filter(|finding| finding.is_unknown()) {
                finding.details.insert(0, format!("the most relevant error in its log: {line}"));
            }
        }
        findings.into_iter().map(|finding| finding.with(last(self.log, QUOTED_LINES).iter().cloned())).collect()
    }

    fn too_little_memory(&self) -> Option<Finding> {
        let limit = self.limit("memory").filter(|_| self.running_since().is_none())?;
        let bytes = Quantity::parse(limit).ok()?.bytes();
        let meant = limit.trim_end_matches(char::is_alphabetic);
        let cause = format!("the memory limit of {limit} of container {:?} is only {bytes} B", self.name);
        // A request cannot exceed its limit, so it has the same mistake.
        let fix = format!(
            "give resources.limits.memory a unit, as in {meant}Mi, and likewise any requests.memory: a plain number is \
             bytes, and m is a thousandth"
        );
        (1..MIN_MEMORY_BYTES)
            .contains(&bytes)
            .then(|| Finding::new(Reason::CannotStart, cause, fix).code(Code::MemoryUnit))
    }

    fn not_created(&self) -> Option<Finding> {
        let waiting = self.status.state.as_ref()?.waiting.as_ref()?;
        let (reason, message) = (text(&waiting.reason), text(&waiting.message));
        match reason {
            "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName" => {
                Some(image::examine(self, reason, message))
            }
            "CreateContainerConfigError" | "CreateContainerError" | "RunContainerError" => {
                Some(self.cannot_start(message))
            }
            "PostStartHookError" => Some(self.failed_hook()),
            _ => None,
        }
    }

    fn cannot_start(&self, message: &str) -> Finding {
        if let Some(finding) = mounts::nfs_failure(self.pod, message).or_else(|| environment::secret_in_program(self)) {
            return finding;
        }
        let found = devices::missing_cdi_device(self.pod, message)
            .or_else(|| privileges::runs_as_root(self))
            .or_else(|| users::unmapped_id(self, message))
            .or_else(|| users::unknown_image_user(self, message))
            .or_else(|| environment::broken_path(self))
            .or_else(|| mounts::wrong_sub_path(self))
            .or_else(|| program::examine(self.cx, self.pod, self.spec, &[]))
            .or_else(|| program::mismatched_mount(self.cx, self.pod, self.spec))
            .or_else(|| command::without_program(self));
        match found {
            Some(finding) => Finding { reason: Reason::CannotStart, ..finding }.with([message.to_owned()]),
            None => {
                Finding::unknown(Reason::CannotStart, format!("container {:?} cannot be started: {message}", self.name))
            }
        }
    }

    fn failed_hook(&self) -> Finding {
        let cause = format!("container {:?} is stopped because its postStart hook fails", self.name);
        let fix =
            "make the hook succeed, or remove it. It runs concurrently with the program, which may not be ready yet";
        let general = || Finding::new(Reason::CannotStart, cause, fix).code(Code::HookFailed);
        let finding = program::helper(self.cx, self.pod, self.spec, "postStart").unwrap_or_else(general);
        finding.with(self.warning("FailedPostStartHook"))
    }

    /// The messages of the warnings about this container, newest first. One without a field path may be about any.
    pub fn warnings(&self, reason: &str) -> Vec<&'a str> {
        let path = format!("{{{}}}", self.name);
        let mut events = self.cx.warnings(self.pod.uid());
        events.retain(|event| event.involved_object.field_path.as_ref().is_none_or(|field| field.ends_with(&path)));
        events
            .into_iter()
            .filter(|event| text(&event.reason) == reason)
            .map(|event| text(&event.message).trim())
            .collect()
    }

    pub fn warning(&self, reason: &str) -> Option<String> {
        self.warnings(reason).first().map(|message| (*message).to_owned())
    }

    fn exited(&self) -> Option<Finding> {
        let exit = self.failure()?;
        let run = self.facts().and_then(|facts| facts.runs.iter().find(|run| run.finished_unix_millis > 0));
        let killer = run.and_then(|run| Some((run.kill.as_ref()?.by(), run)));
        let finding = match (text(&exit.reason), killer) {
            ("StartError", _) => return Some(self.cannot_start(text(&exit.message))),
            ("OOMKilled", _) | (_, Some((Killer::OutOfMemory, _))) => self.out_of_memory(),
            (_, Some((Killer::LivenessProbe, run))) => probes::killed(self, ProbeKind::Liveness, run)?,
            (_, Some((Killer::StartupProbe, run))) => probes::killed(self, ProbeKind::Startup, run)?,
            (_, Some((Killer::PostStartHook, _))) => self.failed_hook(),
            (_, Some((Killer::SpecChange | Killer::Agent, _))) => return None,
            _ if run.is_none() => {
                probes::killed_by_events(self, exit.exit_code).unwrap_or_else(|| self.crash(exit.exit_code))
            }
            _ => self.crash(exit.exit_code),
        };
        let at = exit.finished_at.as_ref().map(|time| format!(" at {}", time.0)).unwrap_or_default();
        let finding = Finding { past: self.has_outlived(exit, finding.reason), ..finding };
        Some(finding.with([format!("restarts: {}; last exit: code {}{at}", self.status.restart_count, exit.exit_code)]))
    }

    /// Whether it has been ready for too long to be in a crash loop. A probe can be failing while it is ready.
    fn has_outlived(&self, exit: &ContainerStateTerminated, reason: Reason) -> bool {
        let (Some(since), Some(started), Some(finished)) = (self.running_since(), &exit.started_at, &exit.finished_at)
        else {
            return false;
        };
        let failed_run = finished.0.duration_since(started.0);
        let failed_once = self.status.restart_count == 1 && reason != Reason::ProbeFailing;
        let needed = if failed_once { FIRST_CURED_AFTER } else { failed_run.saturating_mul(3).max(CURED_AFTER) };
        self.status.ready && self.cx.now().duration_since(since) > needed
    }

    /// With cgroup v1 the kernel kills the largest process, which need not be the container's first.
    fn killed_workers(&self) -> Option<Finding> {
        if self.limit("memory").is_none() || self.cx.extent() == Extent::Cluster || self.cx.is_dependency {
            return None;
        }
        let run = self.facts()?.runs.first().filter(|run| run.finished_unix_millis == 0)?;
        run.kill.filter(|kill| kill.by() == Killer::OutOfMemory)?;
        let limit = self.limit("memory")?;
        let cause = format!(
            "container {:?} runs on, but the kernel has killed processes in it for exceeding its memory limit of {limit}",
            self.name
        );
        Some(Finding { cause, ..self.out_of_memory() })
    }

    fn out_of_memory(&self) -> Finding {
        let (cause, fix) = match self.limit("memory") {
            Some(limit) => (format!("it exceeded its memory limit of {limit}"), "raise resources.limits.memory"),
            None => ("its node ran out of memory".to_owned(), "set resources.requests.memory to what it needs"),
        };
        let cause = format!("container {:?} was OOM-killed: {cause}", self.name);
        let volumes = mounts::of(self).into_iter().map(|(_, volume)| volume);
        let in_memory =
            volumes.filter(|volume| volume.empty_dir.as_ref().is_some_and(|dir| text(&dir.medium) == "Memory"));
        let notes =
            in_memory.map(|volume| format!("the files in emptyDir {} count too: its medium is Memory", volume.name));
        let defaulted = self
            .pod
            .annotation("kubernetes.io/limit-ranger")
            .map(|_| "a LimitRange has set defaults in this Pod".to_owned());
        Finding::new(Reason::OutOfMemory, cause, format!("{fix}, or reduce its memory use")).with(notes).with(defaulted)
    }

    /// A cause that the log points to, and that the Pod's spec or its node confirms.
    pub(crate) fn logged_cause(&self) -> Option<Finding> {
        let found =
            environment::from_log(self).or_else(|| privileges::no_token(self)).or_else(|| mounts::wrong_sub_path(self));
        let found = found.or_else(|| exhaustion::examine(self));
        if found.is_some() || (self.status.ready && self.failure().is_none() && !self.keeps_failing()) {
            return found;
        }
        environment::broken_path(self)
            .or_else(|| sockets::cannot_bind(self))
            .or_else(|| program::examine(self.cx, self.pod, self.spec, self.log))
            .or_else(|| privileges::missing_capability(self))
            .or_else(|| users::examine(self))
    }

    /// Working programs also log an error at start-up, and servers log the missing files that clients ask for.
    fn keeps_failing(&self) -> bool {
        if self.logged(&["directory index of"]).is_some() {
            return true;
        }
        let is_error = |line: &&String| {
            mentions(line, &["denied", "not permitted", "read-only", "directory", "in use"])
                && !mentions(line, &["http/"])
        };
        let errors: Vec<String> =
            self.log.iter().filter(is_error).map(|line| line.replace(char::is_numeric, "")).collect();
        let repeats = errors.split_last().is_some_and(|(latest, earlier)| earlier.contains(latest));
        if let Some(line) = self.log.iter().rfind(is_error).filter(|_| !repeats && !self.cx.is_survey()) {
            self.cx.skipped(format!("whether this error of container {:?} matters: {line}", self.name));
        }
        repeats
    }

    fn crash(&self, code: i32) -> Finding {
        let found = command::malformed(self).or_else(|| self.logged_cause());
        let found = found.or_else(|| if code == 0 { Some(command::exits_at_once(self)) } else { None });
        if let Some(finding) = found.or_else(|| command::rejected(self)).or_else(|| environment::suspicious(self)) {
            return finding;
        }
        let symptom = match code {
            129..=159 => format!("was ended by signal {} (exit code {code})", code - 128),
            _ => format!("exited with code {code}"),
        };
        let previous = if self.terminated().is_some() { "" } else { " --previous" };
        let logs = self.cx.command(&format!("logs {} -c {}{previous}", self.pod.name(), self.name));
        let finding = Finding::unknown(Reason::Crash, format!("container {:?} {symptom}", self.name));
        finding.with([format!("its whole log: {logs}")])
    }

    fn running(&self) -> Option<Finding> {
        let since = format!("running since {}", self.running_since()?);
        if self.is_init() && text(&self.spec.restart_policy) != "Always" {
            return Some(Finding { reason: Reason::InitNotFinished, ..self.unfinished_init() }.with([since]));
        }
        if let Some(finding) = self.holds_up_job().or_else(|| self.killed_workers()) {
            return Some(finding.with([since]));
        }
        if !self.status.ready {
            return probes::not_ready(self);
        }
        let unnoticed = || environment::forward_reference(self).or_else(|| logins::newline_in_account(self));
        let silent = self.logged_cause().or_else(|| Some(unnoticed()?.latent_if(true)));
        let silent = silent.map(|finding| Finding { reason: Reason::Misconfigured, ..finding.likely() });
        silent.or_else(|| Some(environment::stale(self)?.latent_if(true)))
    }

    fn unfinished_init(&self) -> Finding {
        let cause = format!("init container {:?} has not finished, so the other containers cannot start", self.name);
        let evidence = match sockets::current(self.cx, self.pod).filter(|all| !sockets::own_ports(self, all).is_empty())
        {
            Some(listeners) => Some(sockets::describe(listeners)),
            None => command::runs_forever(self),
        };
        if evidence.is_none() {
            return self.logged_cause().unwrap_or_else(|| Finding::unknown(Reason::InitNotFinished, cause));
        }
        let fix = "an init container must exit. If it is meant to keep running, give it restartPolicy: Always";
        Finding::new(Reason::InitNotFinished, cause, fix).likely().with(evidence)
    }

    fn holds_up_job(&self) -> Option<Finding> {
        self.pod.controller().filter(|owner| owner.kind == "Job" && !self.is_init())?;
        let exit_code = |other: &ContainerStatus| Some(other.state.as_ref()?.terminated.as_ref()?.exit_code);
        let done = items(&self.pod.status().container_statuses).find(|other| exit_code(other) == Some(0))?;
        let cause = format!("container {:?} has finished, but the Job waits for container {:?}", done.name, self.name);
        let fix = "if it is a sidecar, move it to initContainers with restartPolicy: Always";
        Some(Finding::new(Reason::SidecarRunning, cause, fix))
    }
}
