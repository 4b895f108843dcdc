//! Finds the addresses of the Services that outside checks name. Like a DNS record, each stays fixed during the test.

use std::net::{IpAddr, Ipv4Addr};

use trellis_model::{k8s_openapi::api::core::v1::Service, settings::LOAD_BALANCER_POOL, virtual_ip};

use super::Runner;
use crate::{
    Error, Result,
    cluster::Client,
    objects::{self, items, text},
    scenario::{Origin, Probe, When},
};

impl Runner<'_> {
    pub(super) fn resolve_outside(&mut self, phases: &[When]) -> Result<()> {
        let scenario = self.scenario;
        for (index, check) in scenario.checks.iter().enumerate().filter(|(_, check)| phases.contains(&check.when)) {
            if let (Probe::Request(request), Origin::Outside) = (&check.probe, check.from)
                && request.host.parse::<Ipv4Addr>().is_err()
            {
                let address = self.load_balancer_address(&request.host)?;
                self.progress.done(&format!("the outside client uses {address} for {}", request.host));
                self.traffic.addresses.insert(index, address);
            }
        }
        Ok(())
    }

    fn load_balancer_address(&self, host: &str) -> Result<IpAddr> {
        let mut labels = host.split('.');
        let (name, namespace) = (labels.next().unwrap_or_default(), labels.next().unwrap_or("default"));
        let read = || self.api.get::<Service>(namespace, name);
        if read()?.is_some_and(|service| text(&objects::service_spec(&service).type_) != "LoadBalancer") {
            let what = format!("an outside client cannot reach Service {namespace}/{name} by name");
            let how = "give it the type LoadBalancer, or check a node's address and the node port";
            return Err(Error::lacking(what, how));
        }
        let has_pool = match &self.api {
            Client::Lab(api) => api.settings()?.get(LOAD_BALANCER_POOL.name).is_some_and(Option::is_some),
            Client::Context(_) => false,
        };
        self.wait(&format!("the address of Service {namespace}/{name}"), || {
            let service = read().map_err(|error| error.to_string())?.ok_or("it does not exist")?;
            let is_builtin = objects::service_spec(&service).load_balancer_class.is_none();
            let status = service.status.unwrap_or_default();
            let is_assigned =
                items(&status.conditions).any(|found| found.type_ == virtual_ip::ASSIGNED && found.status == "True");
            if has_pool && is_builtin && !is_assigned {
                return Err("it has no virtual IP".to_owned());
            }
            let first = status.load_balancer.and_then(|balancer| balancer.ingress?.into_iter().next());
            first.and_then(|ingress| ingress.ip?.parse().ok()).ok_or_else(|| "it is pending".to_owned())
        })
    }
}
