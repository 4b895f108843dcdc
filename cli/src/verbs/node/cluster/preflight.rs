//! The checks of `node check`, as `init` and `join` run them.
//!
//! What needs another kernel or file system stops the command. A firewall or a full disk can be fixed on a running node.

use std::path::Path;
use std::time::Duration;

use ipnetwork::Ipv4Network;
use trellis_model::dual_stack::Ranges;
use trellis_proto::node_config::{NodeConfig, Role};

use crate::error::CliError;
use crate::machine::facts::{Facts, Grade, Line, judge};
use crate::machine::firewall::{Firewall, published_ranges};
use crate::machine::{services, trials};

const DATA_DIR: &str = "/var/lib/trellis";
const API_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(clap::Args, Debug, Clone)]
pub(super) struct Preflight {
    /// Run the firewall commands that `trellis node check` prints
    #[arg(long)]
    open_firewall: bool,
    /// Do not check this machine
    #[arg(long, env = "TRELLIS_SKIP_CHECKS", value_parser = clap::builder::FalseyValueParser::new())]
    skip_checks: bool,
}

/// The ranges that the firewall must let through.
#[derive(Clone, Copy, Debug)]
pub(super) struct Networks {
    pub pods: Ipv4Network,
    pub ipv6: Option<Ranges>,
}

impl Networks {
    fn published(config_dir: &Path) -> Option<Self> {
        let published = published_ranges(config_dir, API_TIMEOUT);
        Some(Self { pods: published.pods?, ipv6: published.ipv6 })
    }
}

impl Preflight {
    /// A configuration in another directory may be for another machine.
    fn applies(&self, config_dir: &Path) -> bool {
        !self.skip_checks && config_dir == Path::new(services::CONFIG_DIR)
    }

    /// Call it before anything is written.
    pub(super) fn check_machine(&self, config_dir: &Path, roles: &[Role]) -> Result<(), CliError> {
        if !self.applies(config_dir) {
            return Ok(());
        }
        let data_dir = Path::new(DATA_DIR);
        // These are look-ups, which can be wrong about a custom kernel.
        warn(judge(&Facts::of_this_machine(roles, data_dir)).iter().filter(|line| line.grade == Grade::Fail));
        if !roles.contains(&Role::Worker) {
            return Ok(());
        }
        warn(&[trials::disk(data_dir)]);
        let failures = trials::containers(data_dir).into_iter().filter(|line| line.grade == Grade::Fail);
        let failures: String = failures.map(|line| format!("\n  {}", line.text)).collect();
        if failures.is_empty() {
            return Ok(());
        }
        Err(CliError::Local(format!(
            "this machine cannot run Pods, so nothing was written (TRELLIS_SKIP_CHECKS=1 continues anyway):{failures}"
        )))
    }

    /// Call it once the node has its configuration. Without `networks`, the cluster is asked for them.
    pub(super) fn check_firewall(&self, config_dir: &Path, networks: Option<Networks>) -> Result<(), CliError> {
        if !self.applies(config_dir) && !self.open_firewall {
            return Ok(());
        }
        let node = NodeConfig::load(config_dir).map_err(CliError::local)?;
        let lines = match networks.or_else(|| Networks::published(config_dir)) {
            Some(Networks { pods, ipv6 }) => {
                let firewall = Firewall::new(&node.roles, pods, Some(node.advertise_address)).with_ipv6(ipv6);
                if self.open_firewall {
                    firewall.open()?;
                }
                firewall.check()
            }
            None => {
                let text = "cannot check the firewall, because the cluster did not report its Pod range; run \
                            `sudo trellis node check --pod-cidr CIDR`";
                vec![Line { grade: Grade::Fail, text: text.to_owned() }]
            }
        };
        warn(&lines);
        if self.open_firewall && lines.iter().any(|line| line.grade == Grade::Fail) {
            return Err(CliError::Local("this machine is a node now, but --open-firewall failed; see above".into()));
        }
        Ok(())
    }
}

fn warn<'a>(lines: impl IntoIterator<Item = &'a Line>) {
    lines.into_iter().filter(|line| line.grade != Grade::Ok).for_each(|line| eprintln!("Warning: {}", line.text));
}
