//! Network faults between VMs. Each VM drops the frames that it must not receive, and delays or loses those that it
//! sends. Frames are matched by hardware address, because a Pod's packet carries the Pod's IP address.

use std::{collections::BTreeMap, fmt::Write, fs};

use super::Vagrant;
use crate::{
    Error, Result,
    base::error::ignore_missing,
    faults::state::{WHOLE, Wires},
};

const TABLE: &str = "trellis_lab_partition";
/// Identifies the lab's root queueing discipline.
const QDISC_HANDLE: &str = "7e11:";
/// An `inet` table never sees ARP, but it does see IPv6's counterpart.
const SPARE_NDP: &str = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept";

impl Vagrant {
    /// The faults in effect; the file is missing when there are none.
    pub(super) fn wires_file(&self) -> std::path::PathBuf {
        self.layout.root.join("wires.json")
    }

    pub(super) fn indices(&self, nodes: &[String]) -> Result<Vec<usize>> {
        nodes.iter().map(|node| self.topology.index(node)).collect()
    }

    pub(super) fn change_wires(&self, change: impl FnOnce(&mut Wires)) -> Result<()> {
        let before = Wires::load(&self.wires_file())?;
        let mut wires = before.clone();
        change(&mut wires);
        // Stored first, for a node that starts meanwhile.
        self.store_wires(&wires)?;
        let applied = self.apply_wires();
        // A fault that one VM refused is withdrawn from the others.
        if applied.is_err() && wires != Wires::default() {
            let _ = self.store_wires(&before).and_then(|()| self.apply_wires());
        }
        applied
    }

    fn store_wires(&self, wires: &Wires) -> Result<()> {
        let (file, root) = (self.wires_file(), &self.layout.root);
        if *wires != Wires::default() {
            fs::create_dir_all(root).map_err(Error::io(root.display().to_string()))?;
            return wires.store(&file);
        }
        fs::remove_file(&file).or_else(ignore_missing).map_err(Error::io(file.display().to_string()))
    }

    /// Brings every running VM to the stored faults.
    pub(super) fn apply_wires(&self) -> Result<()> {
        let wires = Wires::load(&self.wires_file())?;
        let running = self.running()?;
        let peers = if wires == Wires::default() { BTreeMap::new() } else { self.hardware_addresses(&running)? };
        for node in &running {
            let script = script(&wires, self.topology.index(node)?, &peers);
            self.as_root(node, &format!("{}\n{script}", self.find_interface(node)?))?;
        }
        Ok(())
    }

    /// A shell command that sets `$i` to the interface with the node's address.
    fn find_interface(&self, node: &str) -> Result<String> {
        let address = self.topology.node(node)?.address;
        Ok(format!("i=$(ip -o -4 address | awk -v a='{address}/' 'index($4, a) == 1 {{ print $2; exit }}')"))
    }

    /// By node index. They are remembered, so that the rules against a VM that is off are in place when it returns.
    fn hardware_addresses(&self, running: &[String]) -> Result<BTreeMap<usize, String>> {
        let mut addresses = BTreeMap::new();
        for (index, node) in self.topology.nodes.iter().enumerate() {
            let file = self.layout.root.join(format!("{}.mac", node.name));
            if running.contains(&node.name) {
                let script = format!("{}; cat /sys/class/net/$i/address", self.find_interface(&node.name)?);
                fs::write(&file, self.as_root(&node.name, &script)?).map_err(Error::io(file.display().to_string()))?;
            }
            let address = fs::read_to_string(&file).unwrap_or_default().trim().to_owned();
            if address.len() == 17 && address.chars().all(|c| c.is_ascii_hexdigit() || c == ':') {
                addresses.insert(index, address);
            }
        }
        Ok(addresses)
    }
}

/// The shell script that replaces a node's rules, for the interface `$i`.
fn script(wires: &Wires, node: usize, hardware: &BTreeMap<usize, String>) -> String {
    let peers = || hardware.iter().filter(|(peer, _)| **peer != node);
    let unheard: Vec<&str> =
        peers().filter(|(peer, _)| is_cut(wires, **peer, node)).map(|(_, address)| address.as_str()).collect();
    // The table is created first, so that the deletion cannot fail.
    let mut script = format!("nft 'table inet {TABLE} {{ }}; delete table inet {TABLE}");
    if !unheard.is_empty() {
        let rule = format!("ether saddr {{ {} }} drop", unheard.join(", "));
        let chain = format!("chain in {{ type filter hook prerouting priority -500; {SPARE_NDP}; {rule}; }}");
        let _ = write!(script, "; table inet {TABLE} {{ {chain}; }}");
    }
    let _ = writeln!(script, "'\ntc qdisc del dev $i root handle {QDISC_HANDLE} 2>/dev/null || true");
    let impaired: Vec<_> = peers().filter_map(|(peer, address)| Some((netem(wires, node, *peer)?, address))).collect();
    if !impaired.is_empty() {
        // Frames that match no filter bypass the classes.
        let _ = writeln!(script, "tc qdisc replace dev $i root handle {QDISC_HANDLE} htb");
    }
    for (number, (options, address)) in (1_u32..).zip(impaired) {
        let class = format!("{QDISC_HANDLE}{number:x}");
        let _ = writeln!(
            script,
            "tc class add dev $i parent {QDISC_HANDLE} classid {class} htb rate 10gbit burst 1m cburst 1m quantum 60000\n\
             tc qdisc add dev $i parent {class} netem limit 100000 {options}"
        );
        // The filters of one priority must have the same protocol.
        for family in ["protocol ip prio 1", "protocol ipv6 prio 2"] {
            let filter = format!("{family} u32 match ether dst {address} flowid {class}");
            let _ = writeln!(script, "tc filter add dev $i parent {QDISC_HANDLE} {filter}");
        }
    }
    script
}

/// Nodes in no group form another one.
fn is_cut(wires: &Wires, from: usize, to: usize) -> bool {
    wires.group_of(from) != wires.group_of(to) || wires.one_way.contains(&(from, to))
}

/// netem's options for the path between two nodes, which has the faults of both.
fn netem(wires: &Wires, from: usize, to: usize) -> Option<String> {
    let of = |faults: &BTreeMap<usize, u32>| [from, to].map(|node| faults.get(&node).copied().unwrap_or(0));
    let delay_millis: u32 = of(&wires.delay_millis).iter().sum();
    let [first, second] = of(&wires.loss);
    let loss = first + second - first * second / WHOLE;
    (delay_millis > 0 || loss > 0).then(|| format!("delay {delay_millis}ms loss {}.{:02}%", loss / 100, loss % 100))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use super::*;

    fn hardware() -> BTreeMap<usize, String> {
        (0..5).map(|node| (node, format!("mac{node}"))).collect()
    }

    #[test]
    fn a_node_receives_only_from_its_own_group() {
        let wires = Wires { groups: vec![BTreeSet::from([0, 1]), BTreeSet::from([2])], ..Wires::default() };
        for (node, unheard) in [(0, "mac2, mac3, mac4"), (2, "mac0, mac1, mac3, mac4"), (4, "mac0, mac1, mac2")] {
            assert!(script(&wires, node, &hardware()).contains(&format!("ether saddr {{ {unheard} }} drop")), "{node}");
        }
        assert!(!script(&Wires::default(), 0, &hardware()).contains("drop"));
    }

    #[test]
    fn a_one_way_partition_is_enforced_by_the_receiver() {
        let mut wires = Wires::default();
        wires.cut(&[0], &[1]);
        assert!(script(&wires, 1, &hardware()).contains("ether saddr { mac0 } drop"));
        assert!(!script(&wires, 0, &hardware()).contains("drop"));
    }

    #[test]
    fn a_path_has_the_delay_and_loss_of_both_ends() {
        let mut wires = Wires::default();
        wires.delay(0, Duration::from_millis(100));
        wires.delay(1, Duration::from_millis(5));
        wires.lose(0, 1000);
        wires.lose(1, 5050);
        assert_eq!(netem(&wires, 1, 0).as_deref(), Some("delay 105ms loss 55.45%"));
        assert_eq!(netem(&wires, 2, 0).as_deref(), Some("delay 100ms loss 10.00%"));
        assert_eq!(netem(&wires, 2, 3), None);
        assert_eq!(script(&wires, 2, &hardware()).matches("netem").count(), 2);
        assert_eq!(script(&wires, 2, &hardware()).matches("protocol ipv6").count(), 2);
    }
}
