//! Keeps the policy table in the kernel. Policies are recompiled only when one of their inputs
//! changes; most changes in a cluster concern remote Pods that no policy selects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use trellis_model::policy::{Compiler, PodPolicy, PodView};

use super::{ActualTable, Gateways, Ruleset};
use crate::kernel::KernelError;
use crate::kernel::conntrack::Conntrack;
use crate::kernel::family::Address;
use crate::kernel::table::Table;
use crate::state::catalog::DnsServers;
use crate::state::cluster::Cluster;
use crate::state::inputs::Inputs;
use crate::state::interfaces::Host;
use crate::state::stack::Stack;
use crate::subsystems::{Change, Subsystem};

/// The policy of each local Pod, and the table that enforces it.
#[derive(Debug, PartialEq, Eq)]
struct Compiled<A: Address> {
    policies: BTreeMap<A, PodPolicy>,
    ruleset: Ruleset<A>,
}

/// The last compilation and what it was computed from.
struct Cache<A: Address> {
    inputs: u64,
    here: BTreeMap<String, A>,
    compiled: Arc<Compiled<A>>,
}

/// The state of this subsystem.
pub(crate) struct Enforcer<A: Address> {
    dirty: bool,
    pub(crate) nft: Table<A>,
    /// The kernel's table, as last read or written.
    table: Option<ActualTable<A>>,
    cache: Option<Cache<A>>,
    applied: Option<Arc<Compiled<A>>>,
    /// Connections that the table did not filter, because they predate the start or because something
    /// modified the table, have been checked against the current policies.
    pub(crate) connections_checked: bool,
    /// The kernel refused the rules that count flows, and accepted the table without them.
    cannot_record: bool,
    gateways: Gateways,
}

impl<A: Address> Subsystem for Enforcer<A> {
    fn on_change(&mut self, change: Change) {
        self.dirty |= matches!(
            change,
            Change::Namespaces
                | Change::NetworkPolicies
                | Change::Pods
                | Change::LocalPods
                | Change::Services
                | Change::DnsServers
        );
    }

    fn commits(&self) -> u32 {
        self.nft.commits()
    }
}

impl<A: Address> Enforcer<A> {
    pub(crate) fn open() -> Result<Self, KernelError> {
        Ok(Self {
            dirty: true,
            nft: super::open_twin()?,
            table: None,
            cache: None,
            applied: None,
            connections_checked: false,
            cannot_record: false,
            gateways: Gateways::default(),
        })
    }

    /// Takes effect with the next [`Self::sync`].
    pub(crate) fn set_gateways(&mut self, gateways: Gateways) {
        if self.gateways != gateways {
            self.gateways = gateways;
            self.cache = None;
        }
    }

    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty
    }

    /// Whether the compiled policies differ from the applied ones. Does not ask the kernel.
    pub(crate) fn needs_sync(&mut self, inputs: &Inputs<'_>) -> bool {
        self.dirty = self.dirty && Some(self.compiled(inputs)) != self.applied;
        self.dirty
    }

    /// Whether the kernel's table is still the one that was last written.
    pub(crate) fn is_intact(&mut self) -> bool {
        super::read_table(&mut self.nft).is_ok_and(|found| found == self.table)
    }

    /// Whether the applied table counts flows.
    pub(crate) fn is_recording(&self) -> bool {
        self.applied.as_ref().is_some_and(|applied| applied.ruleset.is_recording)
    }

    /// Makes the next pass read the table from the kernel.
    pub(crate) fn invalidate(&mut self) {
        self.table = None;
    }

    /// Updates the table, then deletes the connections that it forbids and those of `removed` Pod
    /// addresses. Returns the number of repairs.
    pub(crate) fn sync(
        &mut self,
        inputs: &Inputs<'_>,
        host: &Host,
        removed: &BTreeSet<A>,
        conntrack: &mut Conntrack,
        resync: bool,
    ) -> Result<u64, KernelError> {
        let mut compiled = self.compiled(inputs);
        if resync || self.table.is_none() {
            let found = super::read_table(&mut self.nft)?;
            self.connections_checked &= found == self.table;
            self.table = found;
        }
        if inputs.stack::<A>().is_none() && self.table.is_some() {
            // Without the pod CIDR, the Pods in the existing table cannot be identified.
            self.dirty = false;
            return Ok(0);
        }
        let steps = match self.write(&compiled.ruleset, &preserved(inputs)) {
            Err(error) if compiled.ruleset.is_recording && !self.is_recording() => {
                (self.cannot_record, self.cache) = (true, None);
                compiled = self.compiled(inputs);
                let written = self.write(&compiled.ruleset, &preserved(inputs));
                match written {
                    Ok(_) => tracing::warn!(%error, "cannot record flows; the kernel needs nft_counter"),
                    Err(_) => (self.cannot_record, self.cache) = (false, None),
                }
                written?
            }
            written => written?,
        };
        let repairs = if self.applied.as_ref() == Some(&compiled) { steps } else { 0 };
        // The saved state may forbid a connection that a newer policy allowed.
        let check = inputs.synced && (!self.connections_checked || may_narrow(self.applied.as_deref(), &compiled));
        if check || !removed.is_empty() {
            let own = host.addresses_of().collect();
            delete_connections(conntrack, check.then_some(&compiled.policies), &own, removed)?;
            self.connections_checked |= check;
        }
        self.applied = Some(compiled);
        self.dirty = false;
        Ok(repairs)
    }

    /// Returns the number of planned steps.
    fn write(&mut self, desired: &Ruleset<A>, preserved: &BTreeSet<A>) -> Result<u64, KernelError> {
        let mut steps = super::plan_keeping(desired, self.table.as_ref(), preserved);
        let planned = steps.len() as u64;
        if steps.is_empty() {
            return Ok(0);
        }
        for step in &steps {
            tracing::debug!(%step, "policy");
        }
        if let Err(error) = self.nft.commit(&super::table::update(&steps)) {
            tracing::warn!(%error, "policy update refused; rebuilding the table");
            self.connections_checked = false;
            steps = super::rebuild(desired, self.table.as_ref(), preserved);
            self.nft.commit(&super::table::update(&steps))?;
        }
        self.table = Some(super::after(&steps, desired, self.table.as_ref(), preserved));
        Ok(planned)
    }

    fn compiled(&mut self, inputs: &Inputs<'_>) -> Arc<Compiled<A>> {
        let in_use = inputs.stack::<A>().into_iter().flat_map(Stack::pods);
        let here: BTreeMap<String, A> = in_use.map(|(uid, address)| (uid.to_owned(), address)).collect();
        let version = inputs.cluster.policy_inputs();
        if let Some(cache) = self.cache.as_ref().filter(|cache| cache.inputs == version && cache.here == here) {
            return Arc::clone(&cache.compiled);
        }
        let mut policies = compile(inputs.cluster, &here);
        for policy in policies.values_mut() {
            self.gateways.apply(&mut policy.ingress);
        }
        let mut ruleset = Ruleset::build(policies.iter().map(|(address, policy)| (*address, policy)))
            .with_local(here.values().copied())
            .with_dns(inputs.cluster.services.dns_address().and_then(|address| A::from_ip(address.into())));
        if inputs.config.record_flows && !self.cannot_record {
            ruleset = ruleset.with_recording();
        }
        let compiled = Arc::new(Compiled { policies, ruleset });
        self.cache = Some(Cache { inputs: version, here, compiled: Arc::clone(&compiled) });
        compiled
    }
}

/// Pods whose rules in the kernel may be newer than the cluster state, and are therefore left in place:
/// all of them until the state has synced, and afterwards those that the API never showed.
fn preserved<A: Address>(inputs: &Inputs<'_>) -> BTreeSet<A> {
    let in_use = inputs.stack::<A>().into_iter().flat_map(Stack::pods);
    let preserved = in_use.filter(|(uid, _)| !inputs.synced || !inputs.cluster.local.contains_key(*uid));
    preserved.map(|(_, address)| address).collect()
}

/// Whether an existing connection may now be forbidden. A new Pod has none, and listing connections is
/// expensive: the kernel walks one table that all network namespaces share.
fn may_narrow<A: Address>(old: Option<&Compiled<A>>, new: &Compiled<A>) -> bool {
    old.is_none_or(|old| old.policies.iter().any(|(address, policy)| new.policies.get(address) != Some(policy)))
}

/// The next packet of a deleted TCP connection is a new one without SYN, which the table resets.
fn delete_connections<A: Address>(
    conntrack: &mut Conntrack,
    policies: Option<&BTreeMap<A, PodPolicy>>,
    own: &BTreeSet<A>,
    removed: &BTreeSet<A>,
) -> Result<(), KernelError> {
    for tracked in conntrack.list_of::<A>()? {
        let connection = &tracked.connection;
        if removed.contains(&connection.source) || removed.contains(&connection.destination) {
            conntrack.delete(&tracked)?;
        } else if policies.is_some_and(|policies| !super::permits(connection, policies, own)) {
            tracing::info!(source = %connection.source, destination = %connection.destination,
                port = connection.port, "ended a connection that is no longer allowed");
            conntrack.delete(&tracked)?;
        }
    }
    Ok(())
}

/// Cost: O(Pods of the cluster + Pods here · policies + peers of the policies that select one).
fn compile<A: Address>(cluster: &Cluster, here: &BTreeMap<String, A>) -> BTreeMap<A, PodPolicy> {
    let policies = cluster.policies();
    let namespaces = cluster.namespaces();
    let dns = DnsServers::of(&cluster.services);
    // A Pod of this node has its address before the API shows it.
    let pods: Vec<PodView> = if policies.is_empty() {
        Vec::new()
    } else {
        let pods = cluster.pods.iter().map(|(uid, record)| record.view_at(uid, here.get(uid).copied().map(Into::into)));
        pods.chain(dns.iter().flat_map(DnsServers::pods)).collect()
    };
    let mut compiler = Compiler::new(&policies, &pods, &namespaces);
    here.iter()
        .filter_map(|(uid, address)| {
            let view = cluster.local.get(uid)?.view_at(uid, Some((*address).into()));
            let mut policy = compiler.compile(&view);
            if let Some(dns) = &dns {
                dns.open_cluster_ip(&mut policy.egress);
            }
            Some((*address, policy))
        })
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Instant;

    use serde_json::json;

    use super::*;
    use crate::state::cluster::{Incoming, Kind};

    fn object(namespace: &str, name: &str, json: &serde_json::Value) -> Incoming {
        Incoming { namespace: namespace.into(), name: name.into(), json: serde_json::to_vec(json).unwrap() }
    }

    fn pod(n: usize, phase: &str) -> Incoming {
        let (name, namespace) = (format!("p{n}"), format!("ns{}", n % 10));
        let ip = Ipv4Addr::from(0x0af4_0000 + u32::try_from(n).unwrap());
        let json = json!({
            "metadata": {"name": name, "namespace": namespace, "uid": name,
                         "labels": {"app": format!("a{}", n % 50), "role": "x"}},
            "spec": {"containers": [{"name": "c"}]},
            "status": {"phase": phase, "podIP": ip, "podIPs": [{"ip": ip}]},
        });
        object(&namespace, &name, &json)
    }

    fn policy(n: usize, spec: &serde_json::Value) -> Incoming {
        let (name, namespace) = (format!("np{n}"), format!("ns{}", n % 10));
        object(&namespace, &name, &json!({"metadata": {"name": name, "namespace": namespace}, "spec": spec}))
    }

    fn cluster(pods: usize, policies: usize) -> Cluster {
        let mut cluster = Cluster::default();
        let namespaces: Vec<_> =
            (0..10).map(|n| object("", &format!("ns{n}"), &json!({"metadata": {"name": format!("ns{n}")}}))).collect();
        assert!(cluster.reset(Kind::Namespace, 1, &namespaces).is_empty());
        assert!(cluster.reset(Kind::Node, 1, &[]).is_empty());
        let all: Vec<_> = (0..pods).map(|n| pod(n, "Running")).collect();
        assert!(cluster.reset(Kind::Pod, 1, &all).is_empty());
        let all: Vec<_> = (0..policies)
            .map(|n| {
                let from = json!([{"podSelector": {"matchLabels": {"app": format!("a{}", n % 50)}}}]);
                policy(n, &json!({"podSelector": {}, "ingress": [{"from": from, "ports": [{"port": 80}]}]}))
            })
            .collect();
        assert!(cluster.reset(Kind::NetworkPolicy, 1, &all).is_empty());
        cluster
    }

    fn here(count: usize) -> BTreeMap<String, Ipv4Addr> {
        (0..count).map(|n| (format!("p{n}"), Ipv4Addr::new(10, 244, 0, u8::try_from(n).unwrap()))).collect()
    }

    #[test]
    fn only_what_policies_depend_on_counts_as_a_change() {
        let mut cluster = cluster(100, 20);
        cluster.remember_local(here(5).keys());
        let mut inputs = cluster.policy_inputs();
        let mut change = |cluster: &mut Cluster, what: &str, counts: bool, act: &dyn Fn(&mut Cluster)| {
            act(cluster);
            assert_eq!(cluster.policy_inputs() != inputs, counts, "{what}");
            inputs = cluster.policy_inputs();
        };
        // p40 is in ns0 and has label a40, which no policy names; p10 is named by np10 of ns0.
        change(&mut cluster, "the same again", false, &|c| c.upsert(Kind::Pod, &pod(10, "Running")).unwrap());
        change(&mut cluster, "a Pod that nobody names", false, &|c| c.upsert(Kind::Pod, &pod(240, "Running")).unwrap());
        change(&mut cluster, "its end", false, &|c| c.remove(Kind::Pod, &pod(240, "Running")).unwrap());
        change(&mut cluster, "a peer's end", true, &|c| c.remove(Kind::Pod, &pod(10, "Running")).unwrap());
        change(&mut cluster, "a new peer", true, &|c| c.upsert(Kind::Pod, &pod(10, "Running")).unwrap());
        change(&mut cluster, "a Pod of this node", true, &|c| {
            let mut moved = pod(4, "Running");
            moved.json = String::from_utf8(moved.json).unwrap().replace("\"role\":\"x\"", "\"role\":\"y\"").into();
            c.upsert(Kind::Pod, &moved).unwrap();
        });
        let open = json!({"podSelector": {}, "ingress": [{}]});
        change(&mut cluster, "a policy", true, &|c| c.upsert(Kind::NetworkPolicy, &policy(3, &open)).unwrap());
        change(&mut cluster, "the same policy", false, &|c| c.upsert(Kind::NetworkPolicy, &policy(3, &open)).unwrap());
        let labelled = |label: &str| object("", "ns1", &json!({"metadata": {"name": "ns1", "labels": {"l": label}}}));
        change(&mut cluster, "a namespace", true, &|c| c.upsert(Kind::Namespace, &labelled("a")).unwrap());
        change(&mut cluster, "the same namespace", false, &|c| c.upsert(Kind::Namespace, &labelled("a")).unwrap());
    }

    /// Not asserted, but printed: how long a node with 100 Pods works on a change in a cluster of
    /// 5,000 Pods and 200 policies.
    #[test]
    fn what_a_change_costs() {
        let here = here(100);
        for (pods, policies) in [(500, 20), (5000, 200)] {
            let mut cluster = cluster(pods, policies);
            cluster.remember_local(here.keys());
            let begin = Instant::now();
            let compiled = compile(&cluster, &here);
            let compiling = begin.elapsed();
            let begin = Instant::now();
            let ruleset = Ruleset::build(compiled.iter().map(|(a, p)| (*a, p)));
            let building = begin.elapsed();
            let begin = Instant::now();
            for n in 0..100 {
                cluster.upsert(Kind::Pod, &pod(n, "Running")).unwrap();
            }
            let unchanged = begin.elapsed() / 100;
            eprintln!(
                "{pods} Pods, {policies} policies, 100 Pods here: {compiling:?} to compile, {building:?} for the \
                 ruleset of {} chains; {unchanged:?} for a Pod whose status changed",
                ruleset.chains.len()
            );
            assert_eq!(compiled.len(), 100);
        }
    }
}
