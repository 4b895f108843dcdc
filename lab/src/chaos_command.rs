//! The command line of `trellis-lab chaos`.

use std::{io::Write, path::PathBuf, process::ExitCode, time::Duration};

use clap::{Args, Subcommand};
use trellis_lab::{
    Result,
    backend::ChaosBackend,
    chaos::{
        self, Options, Timing,
        scenario::{KillNodes, Request, Scenario, parse_duration},
    },
};

#[derive(Subcommand, Debug)]
pub enum Chaos {
    /// Kill and restart nodes, one at a time, while sending requests to an application
    ///
    /// TRELLIS_PATIENCE multiplies the default durations.
    #[command(after_help = "Example:\n  trellis-lab chaos kill-nodes --url http://web.default/ --rounds 5 --down 10s \
                            --max-outage 5s --report report")]
    KillNodes {
        /// http://SERVICE.NAMESPACE[:PORT]/PATH, requested from every node (repeatable)
        #[arg(long, required = true, value_parser = Request::http)]
        url: Vec<Request>,
        /// Number of kills; each node is killed once before any repeats [default: the number of nodes]
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
        rounds: Option<u32>,
        /// How long a node stays off [default: 10s]
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        down: Option<Duration>,
        /// How long requests may fail after one kill [default: 5s]
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        max_outage: Option<Duration>,
        /// Time between two requests [default: 50ms]
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        interval: Option<Duration>,
        /// A request that takes longer has failed [default: 1s]
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        timeout: Option<Duration>,
        /// How long the cluster may take to converge, at the start and after each restart [default: 90s]
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        converge_within: Option<Duration>,
        #[command(flatten)]
        common: Common,
    },
    /// Run a scenario file: manifests, checks, faults and expectations
    #[command(after_help = "Example:\n  trellis-lab chaos run examples/chaos/leader-kill.toml --seed 7")]
    Run {
        #[arg(value_name = "SCENARIO.toml")]
        scenario: PathBuf,
        /// Keep the objects that the scenario's manifests created
        #[arg(long)]
        keep: bool,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Args, Debug)]
pub struct Common {
    /// Seed for the order, targets and durations of faults [default: the scenario's, or a random one]
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for index.html, report.json, junit.xml and the logs
    #[arg(long, value_name = "DIR", default_value = "chaos-report")]
    report: PathBuf,
    /// Check only the application and convergence, without the test's own Pods and API clients
    #[arg(long)]
    no_cluster_checks: bool,
    /// How quickly the cluster reacts to a lost node
    #[arg(long, value_enum, default_value_t)]
    timing: Timing,
}

impl Chaos {
    pub fn run(&self, lab: &dyn ChaosBackend) -> Result<ExitCode> {
        let (mut scenario, common, keep) = match self {
            Self::Run { scenario, keep, common } => (Scenario::load(scenario, lab.topology())?, common, *keep),
            Self::KillNodes { url, rounds, down, max_outage, interval, timeout, converge_within, common } => {
                let test = KillNodes {
                    requests: url.clone(),
                    rounds: *rounds,
                    down: *down,
                    max_outage: *max_outage,
                    interval: *interval,
                    timeout: *timeout,
                    converge_within: *converge_within,
                };
                (test.scenario(lab.topology())?, common, false)
            }
        };
        if common.no_cluster_checks {
            scenario.disable_cluster_checks();
        }
        let options = Options { seed: common.seed, report: common.report.clone(), keep, timing: common.timing };
        let report = chaos::run(lab, &scenario, &options)?;
        let page = common.report.join("index.html");
        // The exit code is the verdict, also when nobody reads the summary.
        let _ = writeln!(std::io::stdout(), "{}Report: {}", report.summary(), page.display());
        Ok(ExitCode::from(report.verdict().exit_code()))
    }
}
