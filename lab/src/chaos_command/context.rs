//! `--context` and `chaos clean`: chaos tests on a cluster that the user already has.

use std::{io::Write, path::PathBuf, process::ExitCode};

use clap::{Args, builder::NonEmptyStringValueParser};

use crate::chaos::{Timing, Verdict, derive::Subject, remote, scenario::Scenario};
use trellis_lab_core::{
    Error, Result,
    backend::{ChaosTarget, KubeContext, Lifecycle, context::Settings},
};

const HEADING: &str = "Your own cluster";

#[derive(Args, Debug)]
pub struct Cluster {
    /// Test the cluster of this kubeconfig context instead of a lab; needs kubectl, but no root. Only Namespaces and
    /// Nodes with the label trellis.dev/chaos=allowed are touched
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    pub(super) context: Option<String>,
    /// An image with a static /bin/busybox, for the test's own Pods [default: busybox, from Docker Hub]
    #[arg(long, value_name = "IMAGE", requires = "context", help_heading = HEADING)]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(super) helper_image: Option<String>,
    /// Kill nodes by running `PROGRAM off|on|status NODE`; see examples/chaos/power
    #[arg(long, value_name = "PROGRAM", requires = "context", help_heading = HEADING)]
    power_command: Option<PathBuf>,
    /// Let the test follow links, submit forms and write to databases. With --context, data checks need it too
    #[arg(long)]
    pub(super) allow_writes: bool,
    /// Add this header to every check's requests, as for a login; reports do not show it (repeatable)
    // Not parsed by clap, which would repeat the value in its error.
    #[arg(long, value_name = "NAME: VALUE", env = "TRELLIS_CHAOS_HEADER", hide_env_values = true)]
    header: Vec<String>,
    /// Print the requests and, with --context, the faults and permissions; change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl Cluster {
    /// Runs `test` on the context if one is named, and otherwise in `lab`.
    pub(super) fn run(
        &self,
        lab: Option<&dyn Lifecycle>,
        test: impl FnOnce(Place<'_>) -> Result<ExitCode>,
    ) -> Result<ExitCode> {
        crate::chaos::set_headers(&self.header)?;
        let Some(name) = &self.context else { return test(lab.map_or(Place::FreshLabs, Place::Lab)) };
        let mut settings = Settings::default();
        settings.helper_image.clone_from(&self.helper_image);
        settings.power_command.clone_from(&self.power_command);
        settings.allow_writes = self.allow_writes;
        let context = KubeContext::open(name, settings)?;
        let tested = test(if self.dry_run { Place::DryRun(&context) } else { Place::Context(&context) });
        let Err(error) = remote::finish(&context) else { return tested };
        let earlier = tested.err().map(|error| format!("{error}\n")).unwrap_or_default();
        let why = format!(
            "{error}\nIt is retried in the background. `trellis-lab chaos clean --context {name}` finishes it."
        );
        Err(Error::Format { what: format!("{earlier}the cleanup failed"), why })
    }
}

/// Where a command runs.
#[derive(Clone, Copy)]
pub(super) enum Place<'a> {
    FreshLabs,
    Lab(&'a dyn Lifecycle),
    Context(&'a KubeContext),
    DryRun(&'a KubeContext),
}

impl<'a> Place<'a> {
    pub fn backend(self) -> Result<&'a dyn ChaosTarget> {
        match self {
            Self::FreshLabs => Err(Error::lacking("no lab", "run `trellis-lab up`")),
            Self::Lab(lab) => Ok(lab.as_target()),
            Self::Context(context) | Self::DryRun(context) => Ok(context),
        }
    }

    /// A context has its own timing.
    pub fn timing(self, of_lab: Timing) -> Timing {
        match self {
            Self::Context(context) if context.is_trellis() => Timing::Trellis,
            Self::Context(_) => Timing::Kubernetes,
            _ => of_lab,
        }
    }

    pub(crate) fn restrict(self, mut subject: Subject) -> Result<Subject> {
        if let Self::Context(context) | Self::DryRun(context) = self {
            remote::restrict(context, &mut subject)?;
        }
        Ok(subject)
    }

    /// The dry run of an application without a scenario.
    pub(crate) fn preview(self, subject: &Subject) -> Result<()> {
        if let Self::DryRun(context) = self {
            return remote::dry_run_derived(context, subject, &mut std::io::stdout());
        }
        let requests = subject.preview(self.backend()?)?.join("\n  ");
        writeln!(std::io::stdout(), "Would check:\n  {requests}").map_err(Error::io("print the plan"))
    }

    /// In a dry run, this prints the scenario's plan instead.
    pub fn test(self, scenario: &Scenario, test: impl FnOnce() -> Result<Verdict>) -> Result<Verdict> {
        let Self::DryRun(context) = self else { return test() };
        remote::dry_run(context, scenario, None, &mut std::io::stdout()).map(|()| Verdict::Passed)
    }
}

#[derive(Args, Debug)]
pub struct Clean {
    /// The kubeconfig context of the cluster
    #[arg(long, value_name = "NAME")]
    context: String,
    #[arg(long, hide = true)]
    watchdog: bool,
}

impl Clean {
    pub(super) fn run(&self) -> Result<ExitCode> {
        let context = KubeContext::offline(&self.context)?;
        if self.watchdog {
            remote::watch_over(&context)?;
        } else {
            remote::clean(&context)?;
            remote::require_no_workloads(&context)?;
            println!("context {:?} is clean", self.context);
        }
        Ok(ExitCode::SUCCESS)
    }
}
