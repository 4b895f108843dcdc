//! The command line of `trellis-lab chaos`.

mod context;
mod derive;
mod explore;
mod judge;
mod kill_nodes;
mod repeat;

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
};

use crate::chaos::{
    Options, Report, Timing,
    scenario::Scenario,
    series::{self, FreshLab, Venue},
};
use clap::{Args, Subcommand, builder::Resettable};
use trellis_lab_core::{
    Error, Result,
    backend::Lifecycle,
    base::topology::{self, Storage, Topology},
    lifecycle::snapshot::Snapshot,
};

use self::{
    context::{Clean, Cluster, Place},
    derive::Init,
    explore::Explore,
    judge::Judge,
    kill_nodes::KillNodes,
    repeat::{Replay, Shrink},
};

#[derive(Subcommand, Debug)]
#[allow(rustdoc::broken_intra_doc_links, rustdoc::bare_urls, reason = "the comments are help text")]
pub enum Chaos {
    /// Cut the power of each node in turn, and say whether an application survives that
    ///
    /// It needs manifests, --namespace, --url or --data. TRELLIS_PATIENCE multiplies the default durations.
    #[command(after_help = "Examples:\n  trellis-lab chaos kill-nodes k8s/\n  \
                            trellis-lab chaos kill-nodes chart/ --values test.yaml --before 'wget -qO- http://blog/install'\n  \
                            trellis-lab chaos kill-nodes --namespace blog --accept deployment/db\n  \
                            trellis-lab chaos kill-nodes k8s/ --fresh --write 'wget -qO- \"http://web/add?$VALUE\"' --read 'wget -qO- http://web/list'\n  \
                            trellis-lab chaos kill-nodes --url http://web.default/ --rounds 5 --max-outage 5s")]
    #[command(mut_arg("context", |context| context.requires("power_command")))]
    #[command(mut_arg("namespace", |namespace| namespace.required_unless_present(Resettable::Reset)))]
    #[command(mut_arg("read_only", |flag| flag.requires("application")))]
    #[command(mut_arg("har", |flag| flag.requires("application")))]
    KillNodes(KillNodes),
    /// Run a scenario file: manifests, checks, faults and expectations
    #[command(after_help = "Examples:\n  trellis-lab chaos run examples/chaos/leader-kill.toml --seed 7\n  \
                            trellis-lab chaos run --fresh --seeds 3 examples/chaos/redis-sentinel.toml\n  \
                            trellis-lab chaos run --from-snapshot loaded --seeds 10 test.toml")]
    Run {
        /// The scenario file
        #[arg(value_name = "SCENARIO.toml")]
        scenario: PathBuf,
        /// Keep the objects that the scenario's manifests created
        #[arg(long, conflicts_with_all = ["fresh", "seeds"])]
        keep: bool,
        /// Only check the scenario file, against the lab's topology or else the default one; needs no root
        #[arg(long)]
        check: bool,
        /// Run N times, with consecutive seeds from --seed, the scenario's or 1; the reports are in DIR/seed-SEED
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
        seeds: Option<u32>,
        #[command(flatten)]
        fresh: Fresh,
        #[command(flatten)]
        common: Common,
    },
    /// Find the faults that break an application; needs no scenario
    ///
    /// With --namespace or manifests, it derives the checks, disturbs each service in turn, and reports what broke, the
    /// likely cause and the fix. With a scenario, it tries fault schedules until one fails, and shrinks that one.
    #[command(after_help = "Examples:\n  trellis-lab chaos explore --namespace shop\n  \
                            trellis-lab chaos explore examples/shop\n  trellis-lab chaos explore app.toml --budget 10m")]
    Explore(Explore),
    /// Print the checks and faults that `explore` derives, as a scenario to edit
    #[command(after_help = "Example:\n  trellis-lab chaos init --namespace shop >shop.toml")]
    Init(Init),
    /// Run the faults of a report again, in their order, with their durations and on their nodes
    #[command(after_help = "Example:\n  trellis-lab chaos replay chaos-report")]
    Replay(Replay),
    /// Find the fewest faults of a failed run with which it fails in the same way, and write them as a scenario
    #[command(after_help = "Example:\n  trellis-lab chaos shrink chaos-report --output smallest.toml")]
    Shrink(Shrink),
    /// Judge a saved history again, or one from Jepsen; needs neither a lab nor root
    ///
    /// Exits with 0 if the history is valid, 1 if it has an anomaly, and 2 if it is malformed or proves neither.
    #[command(
        after_help = "Examples:\n  trellis-lab chaos judge chaos-report/logs/data-orders.json --max-staleness 2s\n  \
                            trellis-lab chaos judge history.edn --isolation snapshot-isolation"
    )]
    Judge(Judge),
    /// Undo the faults and remove the objects that a killed test has left on your own cluster
    #[command(after_help = "Example:\n  trellis-lab chaos clean --context staging")]
    Clean(Clean),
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
    #[command(flatten)]
    cluster: Cluster,
}

/// The options that give each run a known starting state.
#[derive(Args, Clone, Debug, Default)]
pub struct Fresh {
    /// Return the lab to this snapshot before each run; its current state is lost
    #[arg(long, value_name = "NAME", conflicts_with = "fresh")]
    from_snapshot: Option<String>,
    /// Create a lab for each run, and remove it afterwards
    #[arg(long)]
    fresh: bool,
    /// Number of control-plane nodes of the fresh lab [default: 3]
    #[arg(long, value_name = "N", requires = "fresh")]
    control_planes: Option<usize>,
    /// Number of further nodes of the fresh lab [default: 2]
    #[arg(long, value_name = "N", requires = "fresh")]
    workers: Option<usize>,
    /// Topology file of the fresh lab, as for `up --file`
    #[arg(long, value_name = "FILE", requires = "fresh")]
    topology: Option<PathBuf>,
    /// What the fresh lab's claims get: `network` for disks that can move between nodes, or `local` [default: local]
    #[arg(long, value_name = "KIND", requires = "fresh")]
    storage: Option<Storage>,
    /// Add a StorageClass of this name to the fresh lab, for manifests that name one (repeatable)
    #[arg(long, value_name = "NAME", requires = "fresh")]
    class: Vec<String>,
}

impl Fresh {
    fn lab_options(&self) -> topology::Options {
        topology::Options {
            control_planes: self.control_planes,
            workers: self.workers,
            storage: self.storage,
            storage_classes: self.class.clone(),
            ..topology::Options::default()
        }
    }

    fn venue<'a>(&self, place: Place<'a>) -> Result<Venue<'a>> {
        match place {
            Place::Context(context) | Place::DryRun(context) => Ok(Venue::Existing(context)),
            Place::Lab(_) if self.fresh => Err(Error::Lacking {
                what: "--fresh is not available with --vagrant".to_owned(),
                how: "create the VMs with `trellis-lab --vagrant up`".to_owned(),
            }),
            Place::Lab(lab) => match &self.from_snapshot {
                Some(name) => Ok(Venue::Restored(lab, Box::new(Snapshot::open(lab.lab_layout(), name)?))),
                None => Ok(Venue::Existing(lab.as_target())),
            },
            Place::FreshLabs => {
                let exe = std::env::current_exe().map_err(Error::io("find this program"))?;
                let lab = FreshLab::new(exe, self.topology.clone(), self.lab_options())?;
                Ok(Venue::Fresh(Box::new(lab)))
            }
        }
    }
}

impl Common {
    fn options(&self, place: Place<'_>, scenario: &mut Scenario, keep: bool) -> Options {
        if self.no_cluster_checks {
            scenario.disable_cluster_checks();
        }
        self.run_options(place, keep)
    }

    fn run_options(&self, place: Place<'_>, keep: bool) -> Options {
        Options {
            seed: self.seed,
            report: self.report.clone(),
            keep,
            timing: place.timing(self.timing),
            wipes_only_own_data: false,
        }
    }
}

impl Chaos {
    /// Whether the command creates its own labs.
    pub(crate) fn is_fresh(&self) -> bool {
        match self {
            Self::Init(_) | Self::Judge(_) | Self::Clean(_) => false,
            Self::Run { fresh, .. }
            | Self::Explore(Explore { fresh, .. })
            | Self::KillNodes(KillNodes { fresh, .. }) => fresh.fresh,
            Self::Replay(Replay { source, .. }) | Self::Shrink(Shrink { source, .. }) => source.fresh.fresh,
        }
    }

    fn cluster(&self) -> Option<&Cluster> {
        match self {
            Self::KillNodes(KillNodes { common, .. })
            | Self::Run { common, .. }
            | Self::Explore(Explore { common, .. }) => Some(&common.cluster),
            Self::Replay(Replay { source, .. }) | Self::Shrink(Shrink { source, .. }) => Some(&source.cluster),
            Self::Init(init) => Some(&init.cluster),
            Self::Judge(_) | Self::Clean(_) => None,
        }
    }

    pub(crate) fn needs_lab(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.context.is_none())
    }

    pub(crate) fn is_check(&self) -> bool {
        matches!(self, Self::Run { check: true, .. })
    }

    /// `lab` is the topology of the lab, if it exists.
    pub(crate) fn check(&self, lab: Option<&Topology>) -> Result<ExitCode> {
        if let Self::Run { scenario, fresh, .. } = self {
            let own = Topology::load(fresh.topology.as_deref(), &fresh.lab_options())?;
            let topology = lab.filter(|_| !fresh.fresh).unwrap_or(&own);
            crate::chaos::check_manifests(&Scenario::load(scenario, topology)?)?;
            println!("{} is valid for a lab of {} nodes", scenario.display(), topology.nodes.len());
        }
        Ok(ExitCode::SUCCESS)
    }

    /// `lab` is `None` only if the command [is fresh](Self::is_fresh), or needs no lab.
    pub fn run(&self, lab: Option<&dyn Lifecycle>) -> Result<ExitCode> {
        let result = match self.cluster() {
            Some(cluster) => cluster.run(lab, |place| self.run_in(place)),
            None => self.run_in(Place::FreshLabs),
        };
        if let (Err(error), Some(directory)) = (&result, self.report_directory()) {
            crate::chaos::report_error(directory, error);
        }
        result
    }

    fn report_directory(&self) -> Option<&Path> {
        match self {
            Self::KillNodes(KillNodes { common, .. })
            | Self::Run { common, .. }
            | Self::Explore(Explore { common, .. })
                if !common.cluster.dry_run =>
            {
                Some(&common.report)
            }
            _ => None,
        }
    }

    fn run_in(&self, place: Place<'_>) -> Result<ExitCode> {
        let verdict = match self {
            Self::Init(init) => return init.run(place),
            Self::Explore(explore) => explore.run(place)?,
            Self::Replay(replay) => replay.run(place)?,
            Self::Shrink(shrink) => return shrink.run(place),
            Self::Judge(judge) => return judge.run(),
            Self::Clean(clean) => return clean.run(),
            Self::Run { scenario, keep, seeds, fresh, common, .. } => {
                let venue = fresh.venue(place)?;
                let mut scenario = Scenario::load(scenario, venue.topology())?;
                let options = common.options(place, &mut scenario, *keep);
                place.test(&scenario, || match seeds {
                    Some(count) => series::run_seeds(&venue, &scenario, &options, *count, &mut std::io::stdout()),
                    None => Ok(run_once(&venue, &scenario, &options)?.verdict()),
                })?
            }
            Self::KillNodes(test) => test.run(place)?,
        };
        Ok(ExitCode::from(verdict.exit_code()))
    }
}

fn run_once(venue: &Venue<'_>, scenario: &Scenario, options: &Options) -> Result<Report> {
    let report = venue.run(scenario, options)?;
    let page = options.report.join("index.html");
    // The exit code is the verdict, also when nobody reads the summary.
    let _ = writeln!(std::io::stdout(), "{}Report: {}", report.summary(), page.display());
    Ok(report)
}
