//! Watches Pods for the event that starts a fault.

use std::time::Instant;

use jiff::Timestamp;

use super::{
    Context, Injector,
    intercept::Intercept,
    site::{LOOK_PERIOD, successor},
};
use crate::{
    Result,
    fault::intercept::Interception,
    helper::{
        Helper, Request,
        logs::{Match, Query},
    },
    plan::{PodTarget, Targets},
    scenario::Event,
};

#[derive(Clone)]
pub(crate) struct Occurrence {
    pub at: Instant,
    /// Completes "the fault started after".
    pub description: String,
    /// Whether the Pod is kept at the event, so that a fault cannot be too late for it.
    pub is_held: bool,
}

pub(crate) trait Watcher {
    /// Fails, without disturbing the Pods, if they cannot be watched.
    fn check(&self, _cx: &Context<'_>) -> Result<()> {
        Ok(())
    }

    /// Only events after this count.
    fn start(&mut self, cx: &Context<'_>) -> Result<()>;

    /// Looks for the event without waiting, and follows Pods that have restarted.
    fn poll(&mut self, cx: &Context<'_>) -> Option<Occurrence>;

    /// Why the event may have been missed.
    fn problem(&self) -> Option<String>;

    /// Lets the Pods continue. The fault may have stopped them by now.
    fn finish(&mut self, _cx: &Context<'_>) {}
}

pub(crate) fn watcher(event: &Event, pods: Vec<PodTarget>) -> Box<dyn Watcher> {
    match event.clone() {
        Event::Sync { volume, file } => {
            let hold = Intercept::new(Interception::HoldSyncs { file }, volume, Targets { pods, ..Targets::default() });
            Box::new(SyncWatcher { hold, problem: None })
        }
        Event::Log { pattern, container } => Box::new(LogWatcher {
            query: Query { pattern, container, since_unix_millis: Timestamp::now().as_millisecond() },
            logs: pods.into_iter().map(|pod| PodLog { pod, helper: None, retry_at: None }).collect(),
            found: None,
            problem: None,
        }),
    }
}

struct SyncWatcher {
    hold: Intercept,
    problem: Option<String>,
}

impl Watcher for SyncWatcher {
    fn check(&self, cx: &Context<'_>) -> Result<()> {
        self.hold.check_support(cx.lab)?;
        self.hold.check_target(cx)
    }

    fn start(&mut self, cx: &Context<'_>) -> Result<()> {
        // The helpers start first, so that no Pod is held for longer than the others.
        self.hold.prepare(cx)?;
        self.hold.inject(cx)
    }

    fn poll(&mut self, cx: &Context<'_>) -> Option<Occurrence> {
        if let Some(lapse) = self.hold.maintain(cx).pop() {
            self.problem = Some(format!("{}: {}", lapse.target, lapse.reason));
        }
        let (pod, sync) = self.hold.held_sync(cx)?;
        let file = sync.file.map_or_else(|| "its file system".to_owned(), |file| format!("{file:?}"));
        Some(Occurrence {
            at: Instant::now().checked_sub(sync.held_for)?,
            description: format!("Pod {pod} began a sync of {file}, which was held until then"),
            is_held: true,
        })
    }

    fn problem(&self) -> Option<String> {
        self.problem.clone()
    }

    /// After an error, dropping the helpers ends the hold.
    fn finish(&mut self, cx: &Context<'_>) {
        let _ = self.hold.undo(cx);
    }
}

struct LogWatcher {
    query: Query,
    logs: Vec<PodLog>,
    found: Option<Occurrence>,
    problem: Option<String>,
}

struct PodLog {
    /// The latest Pod that had the name.
    pod: PodTarget,
    helper: Option<Helper>,
    /// After an error.
    retry_at: Option<Instant>,
}

impl PodLog {
    fn start_helper(&self, cx: &Context<'_>, query: &Query, skip: Option<String>) -> Result<Helper> {
        let mut helper = Helper::start(cx.lab, &self.pod.node)?;
        helper.call::<()>(&Request::WatchLog { query: query.clone(), skip })?;
        Ok(helper)
    }

    fn search(&mut self, cx: &Context<'_>, query: &Query) -> Result<Option<Match>> {
        let now = successor(&cx.observed.lock().history.objects, &self.pod);
        if let Some(now) = now {
            self.helper.take_if(|_| now.node != self.pod.node);
            self.pod = now;
        }
        self.helper.take_if(|_| cx.is_powered_off(&self.pod.node));
        if !cx.is_running(&self.pod.node) || self.retry_at.is_some_and(|at| Instant::now() < at) {
            return Ok(None);
        }
        // A helper that fails is dropped, and its successor reads the logs from their start.
        let mut helper = self.helper.take().map_or_else(|| self.start_helper(cx, query, None), Ok)?;
        let found = helper.call(&Request::SearchLog { pod_uid: self.pod.uid.clone() })?;
        self.helper = Some(helper);
        Ok(found)
    }
}

impl Watcher for LogWatcher {
    fn start(&mut self, cx: &Context<'_>) -> Result<()> {
        for log in &mut self.logs {
            log.helper = Some(log.start_helper(cx, &self.query, Some(log.pod.uid.clone()))?);
        }
        Ok(())
    }

    fn poll(&mut self, cx: &Context<'_>) -> Option<Occurrence> {
        for log in &mut self.logs {
            if self.found.is_some() {
                break;
            }
            match log.search(cx, &self.query) {
                Ok(None) => {}
                Ok(Some(Match { container, line, age })) => {
                    let description = format!("container {container} of Pod {} logged {line:?}", log.pod);
                    let at = Instant::now().checked_sub(age);
                    self.found = at.map(|at| Occurrence { at, description, is_held: false });
                }
                Err(error) => {
                    log.retry_at = Some(Instant::now() + LOOK_PERIOD);
                    self.problem = Some(error.to_string());
                }
            }
        }
        self.found.clone()
    }

    fn problem(&self) -> Option<String> {
        self.problem.clone()
    }
}
