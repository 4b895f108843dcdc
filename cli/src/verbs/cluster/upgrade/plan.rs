//! Decides the next step of `cluster upgrade run`. Nothing is remembered between steps, so a repeated command resumes.

use std::fmt;

use trellis_proto::api::DaemonVersion;
use trellis_proto::version::OLDEST_SERVED_LEVEL;

/// A release's number, without the commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version([u32; 3]);

impl Version {
    /// The oldest release that can be upgraded while it runs.
    const OLDEST: Self = Self([0, OLDEST_SERVED_LEVEL, 0]);

    pub fn parse(text: &str) -> Option<Self> {
        let (release, _commit) = trellis_proto::version::split(text);
        let numbers: Option<Vec<u32>> = release.split('.').map(|number| number.parse().ok()).collect();
        Some(Self(numbers?.try_into().ok()?))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// In the order of their upgrades.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Follower,
    Leader,
    Worker,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Follower => "follower",
            Self::Leader => "leader",
            Self::Worker => "worker",
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Machine {
    pub name: String,
    pub role: Role,
    /// As Kubernetes names it. `None` for a member that has no Node.
    pub architecture: Option<String>,
    /// Each with its name.
    pub daemons: Vec<(&'static str, DaemonVersion)>,
    /// A member that the leader does not reach, or whose log is far behind.
    pub is_lagging: bool,
    /// It has a Pod of an earlier run for this release, so its rollback timer may be running.
    pub is_unconfirmed: bool,
}

impl Machine {
    fn versions(&self) -> impl Iterator<Item = Option<Version>> {
        self.daemons.iter().map(|(_, daemon)| Version::parse(&daemon.version))
    }

    /// That of its oldest daemon. `None` if one has never reported.
    pub fn version(&self) -> Option<Version> {
        self.versions().min().flatten()
    }

    pub(crate) fn runs(&self, target: Version) -> bool {
        self.versions().all(|version| version == Some(target))
    }

    pub(crate) fn check_health(&self) -> Result<(), Obstacle> {
        if let Some((daemon, _)) = self.daemons.iter().find(|(_, daemon)| !daemon.reachable) {
            return Err(Obstacle::Down { node: self.name.clone(), daemon });
        }
        if self.is_lagging { Err(Obstacle::Lagging(self.name.clone())) } else { Ok(()) }
    }
}

/// What the command was asked for.
#[derive(Debug)]
pub(super) struct Goal {
    pub version: Version,
    pub architectures: Vec<&'static str>,
    pub skipped: Vec<String>,
}

/// Why no node may be upgraded now.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("the control plane has no leader")]
    NoLeader,
    #[error("the {daemon} of node {node} is not reachable or not Ready")]
    Down { node: String, daemon: &'static str },
    #[error("member {0} has not caught up with the leader")]
    Lagging(String),
    #[error("node {node} already runs {version}; to go back, run `install.sh --rollback` on it")]
    Newer { node: String, version: Version },
    #[error("the cluster is at feature level {0}; {advice}", advice = advice_for_old_clusters())]
    LevelTooLow(u32),
    #[error("node {node} runs {version}; {advice}", advice = advice_for_old_clusters())]
    TooOld { node: String, version: Version },
    #[error("member {0} has no node agent to run the upgrade; run `install.sh` on it first")]
    NoAgent(String),
    #[error("node {node} needs a tarball for {architecture}; name one for each architecture")]
    NoTarball { node: String, architecture: String },
    #[error("--skip {0}: only a worker can be skipped, and the cluster has none of that name")]
    CannotSkip(String),
}

impl Obstacle {
    /// Whether waiting may remove it.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self, Self::NoLeader | Self::Down { .. } | Self::Lagging(_))
    }
}

fn advice_for_old_clusters() -> String {
    format!(
        "upgrade to {} with that release's trellis and finalize, or stop all nodes and run `install.sh` on each",
        Version::OLDEST
    )
}

/// Refuses a cluster whose data the new members would not serve beside the old ones.
pub(super) fn check_level(level: u32) -> Result<(), Obstacle> {
    if level < OLDEST_SERVED_LEVEL { Err(Obstacle::LevelTooLow(level)) } else { Ok(()) }
}

/// The machines that are left to upgrade, in order. The first may be upgraded now.
pub(super) fn plan<'a>(machines: &'a [Machine], goal: &Goal) -> Result<Vec<&'a Machine>, Obstacle> {
    let is_worker = |name: &str| machines.iter().any(|machine| machine.name == name && machine.role == Role::Worker);
    if let Some(name) = goal.skipped.iter().find(|name| !is_worker(name)) {
        return Err(Obstacle::CannotSkip(name.clone()));
    }
    let included: Vec<&Machine> = machines.iter().filter(|machine| !goal.skipped.contains(&machine.name)).collect();
    let mut left = included.clone();
    left.retain(|machine| !machine.runs(goal.version) || machine.is_unconfirmed);
    for machine in &left {
        let node = machine.name.clone();
        if let Some(version) = machine.versions().flatten().find(|version| *version > goal.version) {
            return Err(Obstacle::Newer { node, version });
        }
        if let Some(version) = machine.versions().flatten().find(|version| *version < Version::OLDEST) {
            return Err(Obstacle::TooOld { node, version });
        }
        match &machine.architecture {
            Some(architecture) if goal.architectures.contains(&architecture.as_str()) => {}
            Some(architecture) => return Err(Obstacle::NoTarball { node, architecture: architecture.clone() }),
            // Its version is unknown while it is down.
            None => {
                machine.check_health()?;
                return Err(Obstacle::NoAgent(node));
            }
        }
    }
    if !machines.iter().any(|machine| machine.role == Role::Leader) {
        return Err(Obstacle::NoLeader);
    }
    // Also those that are done: a release that breaks them after a while must not spread.
    included.iter().try_for_each(|machine| machine.check_health())?;
    // One that was begun comes first: it may still be restarting, or its timer may be running.
    left.sort_by_key(|machine| (!machine.is_unconfirmed, machine.role, machine.name.clone()));
    Ok(left)
}
