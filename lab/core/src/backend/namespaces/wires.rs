//! Bad wires between machines made of namespaces: what `partition`, `loss`, `delay` and `heal` do
//! to the underlay. What is wrong at the moment lies in the lab's folder.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use super::delay_line;
use crate::{
    Error, Result,
    backend::{Backend, Namespaces},
    faults::{kernel::Feature, state::Wires},
};

impl Namespaces {
    fn wires_file(&self) -> PathBuf {
        self.layout().root.join("wires.json")
    }

    /// What is wrong with the wires.
    pub fn wires(&self) -> Result<Wires> {
        Wires::load(&self.wires_file())
    }

    fn ports(&self, nodes: &[String]) -> Result<Vec<usize>> {
        nodes.iter().map(|n| self.topology().port(n)).collect()
    }

    pub(super) fn split(&self, groups: &[Vec<String>]) -> Result<()> {
        let groups = groups.iter().map(|g| self.ports(g)).collect::<Result<Vec<_>>>()?;
        self.rejoin()?;
        // Remembered first: a node that starts meanwhile comes to its own side.
        self.change(|wires| wires.groups = groups.iter().map(|g| g.iter().copied().collect()).collect())?;
        self.underlay()?.partition(groups)?;
        self.underlay()?.move_clients(self.main_side()?)
    }

    /// The group of the partition that has the most members, and then the most nodes; `None` for the nodes in no group.
    pub(crate) fn main_side(&self) -> Result<Option<usize>> {
        let (wires, mut sizes) = (self.wires()?, BTreeMap::<Option<usize>, (usize, usize)>::new());
        for node in &self.topology().nodes {
            let (members, nodes) = sizes.entry(wires.group_of(self.topology().port(&node.name)?)).or_default();
            *members += usize::from(node.is_control_plane());
            *nodes += 1;
        }
        Ok(sizes.into_iter().max_by_key(|(group, size)| (*size, group.is_none())).and_then(|(group, _)| group))
    }

    pub(super) fn cut(&self, from: &[String], to: &[String]) -> Result<()> {
        let (from, to) = (self.ports(from)?, self.ports(to)?);
        Feature::BridgeFilter.require()?;
        self.rejoin()?;
        self.change(|wires| wires.cut(&from, &to))
    }

    pub(super) fn cut_pairs(&self, links: &[[String; 2]]) -> Result<()> {
        let links = links.iter().map(|ends| self.ports(ends)).collect::<Result<Vec<_>>>()?;
        Feature::BridgeFilter.require()?;
        self.rejoin()?;
        self.change(|wires| links.iter().for_each(|ends| wires.cut(ends, ends)))
    }

    pub(super) fn lose_packets(&self, node: &str, share: u32) -> Result<()> {
        let index = self.topology().port(node)?;
        Feature::BridgeFilter.require()?;
        self.change(|wires| wires.lose(index, share))
    }

    /// Tried before it is remembered: a kernel may be unable to.
    pub(super) fn hold_up(&self, node: &str, by: Duration) -> Result<()> {
        let index = self.topology().port(node)?;
        let init = self.init(node)?.map(|init| init.pid);
        delay_line::stop(self, node)?;
        match self.underlay()?.delay(index, init, by) {
            // The kernel has no netem. A node that is off gets its delay when it starts.
            Err(Error::Lacking { .. }) if init.is_none() => {}
            Err(Error::Lacking { .. }) => delay_line::start(self, node, by)?,
            applied => applied?,
        }
        self.change(|wires| wires.delay(index, by))
    }

    /// A node that was just plugged in has a new port: its delay is made anew. Its rules are the
    /// switch's, and hold by its port's name.
    pub(super) fn delay_again(&self, node: &str) -> Result<()> {
        let index = self.topology().port(node)?;
        match self.wires()?.delay_millis.get(&index) {
            Some(millis) => self.hold_up(node, Duration::from_millis((*millis).into())),
            None => Ok(()),
        }
    }

    /// Ends what an earlier partition did: everybody on one switch, nothing cut. Loss and delay
    /// stay.
    fn rejoin(&self) -> Result<()> {
        // First: a node that starts meanwhile is plugged in as the file says.
        self.change(Wires::rejoin)?;
        let mut on = Vec::new();
        for node in &self.topology().nodes {
            if self.init(&node.name)?.is_some() {
                on.push(self.topology().port(&node.name)?);
            }
        }
        self.underlay()?.heal(on)
    }

    pub(super) fn mend_all(&self) -> Result<()> {
        if self.underlay().is_err() {
            return self.forget_faults();
        }
        self.rejoin()?;
        let delayed = self.wires()?.delay_millis;
        for node in &self.topology().nodes {
            if delayed.contains_key(&self.topology().port(&node.name)?) {
                self.hold_up(&node.name, Duration::ZERO)?;
            }
        }
        self.change(|wires| *wires = Wires::default())
    }

    /// Ends the faults of a node that is being removed, so that the next node on its port does not inherit them.
    pub(super) fn forget_faults_of(&self, node: &str) -> Result<()> {
        let port = self.topology().port(node)?;
        self.change(|wires| wires.forget(port))
    }

    /// Ends all network faults while every node is off.
    pub(super) fn forget_faults(&self) -> Result<()> {
        if let Ok(underlay) = self.underlay() {
            underlay.heal(Vec::new())?;
        }
        self.change(|wires| *wires = Wires::default())
    }

    fn change(&self, act: impl FnOnce(&mut Wires)) -> Result<()> {
        let before = self.wires()?;
        let mut wires = before.clone();
        act(&mut wires);
        if wires == before {
            return Ok(());
        }
        if wires.rules() != before.rules() {
            match self.underlay() {
                Ok(underlay) => underlay.filter(wires.rules())?,
                // The rules ended with the underlay.
                Err(_) if wires.rules().is_empty() => {}
                Err(error) => return Err(error),
            }
        }
        wires.store(&self.wires_file())
    }
}
