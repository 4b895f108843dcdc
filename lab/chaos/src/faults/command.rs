//! A fault that the scenario's own commands inject, verify and undo.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use trellis_proto::patience::stretched;

use super::{
    Context, Injector, Observation,
    journal::{Entry, Undo},
};
use crate::{
    Error, Result,
    environment::host,
    job::{Job, Progress},
    plan::Targets,
    record::{FaultRecord, Lapse, Reason},
    scenario::{Argv, FaultCommands},
};

const VERIFY_LIMIT: Duration = Duration::from_secs(10);
const VERIFY_PERIOD: Duration = Duration::from_secs(2);

pub(super) struct CommandFault {
    commands: FaultCommands,
    directory: PathBuf,
    env: BTreeMap<String, String>,
    job: Option<Job>,
    undo: Option<Entry>,
    /// When `verify` was last started, once it has proven the effect.
    verified: Option<Instant>,
    verifying: Option<Job>,
    has_lapsed: bool,
}

impl CommandFault {
    pub fn new(commands: &FaultCommands, directory: &Path, targets: &Targets) -> Self {
        let pods = targets.pods.iter();
        let env = [
            ("NODE", targets.nodes().into_iter().chain(pods.clone().map(|pod| pod.node.clone())).collect::<Vec<_>>()),
            ("POD", pods.clone().map(|pod| pod.name.clone()).collect()),
            ("POD_NAMESPACE", pods.map(|pod| pod.namespace.clone()).collect()),
        ];
        Self {
            commands: commands.clone(),
            // A later test, started elsewhere, may have to run the undo.
            directory: std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned()),
            env: env.into_iter().map(|(name, values)| (name.to_owned(), values.join(" "))).collect(),
            job: None,
            undo: None,
            verified: None,
            verifying: None,
            has_lapsed: false,
        }
    }

    fn start(&self, cx: &Context<'_>, argv: &Argv) -> Result<Job> {
        let mut command = host::command(cx.lab, argv.words(), &self.directory);
        command.envs(&self.env);
        Job::start(command)
    }

    /// Repeats `verify` in the background.
    fn watch(&mut self, cx: &Context<'_>) -> Result<()> {
        let Some(elapsed) = self.verified.map(|at| at.elapsed()) else { return Ok(()) };
        if let Some(job) = &mut self.verifying {
            let output = job.poll()?;
            if output.is_some() || elapsed > stretched(VERIFY_LIMIT) {
                self.has_lapsed = output.is_none_or(|output| output.code != 0);
                self.verifying = None;
            }
        } else if elapsed > stretched(VERIFY_PERIOD) {
            self.verifying = Some(self.start(cx, &self.commands.verify)?);
            self.verified = Some(Instant::now());
        }
        Ok(())
    }

    fn verify(&self, cx: &Context<'_>, expect_success: bool) -> Result<Observation> {
        let mut job = self.start(cx, &self.commands.verify)?;
        let code = job.wait(stretched(VERIFY_LIMIT))?.code;
        let text = format!("`{}` exited with {code}: {}", self.commands.verify, job.last_line());
        Ok(Observation::seen_if((code == 0) == expect_success, text))
    }
}

impl Injector for CommandFault {
    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        if let Observation::NotYet(why) = self.verify(cx, false)? {
            return Err(Error::Format { what: "verify must fail while the fault is not in effect".to_owned(), why });
        }
        let argv = self.commands.undo.words().to_vec();
        let undo = Undo::Command { argv, directory: self.directory.clone(), env: self.env.clone() };
        self.undo = Some(Entry::record(cx.lab, undo)?);
        Ok(())
    }

    fn describe(&self, _: &Context<'_>, targets: &str, record: &mut FaultRecord) {
        let target = if targets.is_empty() { String::new() } else { format!(" on {targets}") };
        record.label = format!("command `{}`{target}", self.commands.inject);
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.job = Some(self.start(cx, &self.commands.inject)?);
        Ok(())
    }

    fn advance(&mut self, _: &Context<'_>) -> Result<Progress> {
        self.job.as_mut().map_or(Ok(Progress::Done), Job::progress)
    }

    /// The fault is not injected again, because its command need not be idempotent.
    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        let reason = match self.watch(cx) {
            Err(error) => Reason::Error(error.to_string()),
            Ok(()) if self.has_lapsed => Reason::Unverified,
            Ok(()) => return Vec::new(),
        };
        vec![Lapse { target: "its target".to_owned(), reason }]
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let observed = self.verify(cx, true)?;
        self.verified = matches!(observed, Observation::Seen(_)).then(Instant::now);
        Ok(observed)
    }

    fn undo(&mut self, cx: &Context<'_>) -> Result<()> {
        self.verifying = None;
        self.undo.iter().try_for_each(|undo| undo.run(cx.lab))
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.verify(cx, false)
    }
}
