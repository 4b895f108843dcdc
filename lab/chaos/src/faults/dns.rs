//! The failure of nodes' DNS servers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
};

use trellis_model::k8s_openapi::api::core::v1::Service;

use super::{Context, Injector, Observation};
use crate::{
    Error, Result,
    helper::{Helper, Request},
    objects::{self, Metadata, Objects},
    observer::is_dns_service,
    record::{Lapse, Reason},
};

pub(crate) fn server(objects: &Objects) -> Result<Ipv4Addr> {
    let mut services = Vec::from_iter(objects.of::<Service>().filter(|service| is_dns_service(service)));
    services.sort_by_key(|one| (one.name() != "kube-dns", one.label("k8s-app") != Some("kube-dns"), one.name()));
    let missing = || Error::format("the cluster's DNS", "no Service in kube-system has port 53");
    services.iter().find_map(|service| objects::cluster_ip(service).parse().ok()).ok_or_else(missing)
}

/// Queries to the DNS servers of some nodes go unanswered.
pub(super) struct DnsFailure {
    nodes: Vec<String>,
    helpers: BTreeMap<String, Helper>,
    blocked: BTreeSet<String>,
}

impl DnsFailure {
    pub fn new(nodes: Vec<String>) -> Self {
        Self { nodes, helpers: BTreeMap::new(), blocked: BTreeSet::new() }
    }

    fn server(cx: &Context<'_>) -> Result<Ipv4Addr> {
        server(&cx.observed.lock().history.objects)
    }

    /// Also blocks a node again that another fault has restarted.
    fn block(&mut self, cx: &Context<'_>) -> Result<()> {
        self.helpers.retain(|node, _| !cx.is_powered_off(node));
        self.blocked.retain(|node| !cx.is_powered_off(node));
        self.prepare(cx)?;
        let server = Self::server(cx)?;
        for (node, helper) in self.helpers.iter_mut().filter(|(node, _)| cx.is_running(node)) {
            if !self.blocked.contains(node) {
                helper.call::<()>(&Request::BlockDns { server })?;
                self.blocked.insert(node.clone());
            }
        }
        Ok(())
    }
}

impl Injector for DnsFailure {
    fn check_target(&self, cx: &Context<'_>) -> Result<()> {
        Self::server(cx).map(drop)
    }

    fn prepare(&mut self, cx: &Context<'_>) -> Result<()> {
        for node in self.nodes.iter().filter(|node| cx.is_running(node)) {
            if !self.helpers.contains_key(node) {
                self.helpers.insert(node.clone(), Helper::start(cx.lab, node)?);
            }
        }
        Ok(())
    }

    fn inject(&mut self, cx: &Context<'_>) -> Result<()> {
        self.block(cx)
    }

    fn maintain(&mut self, cx: &Context<'_>) -> Vec<Lapse> {
        let before = self.blocked.clone();
        let error = self.block(cx).err().map(|error| Reason::Error(error.to_string()));
        let lapse = |node: &String| {
            let reason = match (before.contains(node), self.blocked.contains(node)) {
                (true, true) => return None,
                (false, true) => Reason::Restarted,
                (_, false) => error.clone().unwrap_or(Reason::NotRunning),
            };
            Some(Lapse { target: node.clone(), reason })
        };
        self.nodes.iter().filter_map(lapse).collect()
    }

    fn prove_effect(&mut self, cx: &Context<'_>) -> Result<Observation> {
        self.block(cx)?;
        let server = Self::server(cx)?;
        Observation::of_each(&mut self.helpers, |(node, helper)| {
            cx.observe_on(node, || {
                let answered: bool = helper.call(&Request::QueryDns { server })?;
                let outcome = if answered { "was answered" } else { "timed out" };
                Ok(Observation::seen_if(!answered, format!("a query on {node} {outcome}")))
            })
        })
    }

    fn undo(&mut self, _: &Context<'_>) -> Result<()> {
        self.helpers.clear();
        Ok(())
    }

    fn prove_undone(&mut self, cx: &Context<'_>) -> Result<Observation> {
        let server = Self::server(cx)?;
        Observation::of_each(&self.nodes, |node| {
            cx.observe_on(node, || {
                let answered: bool = crate::helper::ask(cx.lab, node, &Request::QueryDns { server })?;
                let outcome = if answered { "was answered" } else { "timed out" };
                Ok(Observation::seen_if(answered, format!("a query on {node} {outcome}")))
            })
        })
    }
}
