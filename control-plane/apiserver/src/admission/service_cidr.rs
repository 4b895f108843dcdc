//! Keeps ServiceCIDRs apart from the Pod network, the nodes' IPv6 networks and the virtual IPs, and IPAddresses
//! apart from the cluster IPs in use.

use ipnetwork::{IpNetwork, Ipv4Network};
use trellis_model::dual_stack::Ranges;
use trellis_model::field::Path;
use trellis_model::k8s_openapi::api::networking::v1::ServiceCIDR;
use trellis_model::service::is_allocator_record;
use trellis_model::{AnyObject, FieldError, Resource};

use super::service_allocation::holder_of_ip;
use super::{Plugin, Request};
use crate::cluster_config::ClusterConfig;
use crate::error::ApiError;
use crate::{dual_stack, settings, virtual_ips};

pub(super) struct ServiceCidrs;

impl Plugin for ServiceCidrs {
    fn validate(&self, request: &Request<'_>, object: &AnyObject, warnings: &mut Vec<String>) -> Result<(), ApiError> {
        match object {
            AnyObject::ServiceCIDR(new) => {
                let known = request.old.and_then(AnyObject::downcast_ref).map_or(0, |old| cidrs(old).len());
                let pod_ranges = ClusterConfig::read(request.store).map(|config| config.pod_cidrs).unwrap_or_default();
                for (i, text) in cidrs(new).iter().enumerate().skip(known) {
                    let path = Path::new("spec.cidrs").index(i);
                    let range = match (text.parse(), dual_stack::ranges(request.store)) {
                        (Ok(IpNetwork::V4(range)), _) => range,
                        (Ok(IpNetwork::V6(range)), Some(own)) => {
                            let mut problem = Ranges::new(own.pods(), range).err().map(|why| why.to_string());
                            // The default ServiceCIDR must be able to list the cluster's own range.
                            if problem.is_none() && range != own.services() {
                                problem = dual_stack::overlap_with_nodes(&dual_stack::nodes(request.store)?, range);
                            }
                            let cause = problem.map(|why| FieldError::invalid(&path, &**text, &why));
                            ApiError::refuse_invalid(object.kind(), object.name(), Vec::from_iter(cause))?;
                            continue;
                        }
                        _ => {
                            warnings.push(format!("{path}: no address is allocated, because the cluster has no IPv6"));
                            continue;
                        }
                    };
                    let overlaps = |pods: &&String| pods.parse::<Ipv4Network>().is_ok_and(|pods| pods.overlaps(range));
                    let pods = pod_ranges.iter().find(overlaps).map(|pods| format!("the Pod range {pods}"));
                    let mut configured = virtual_ips::configured(&settings::read(request.store)).into_iter();
                    let setting =
                        configured.find(|(_, ip)| range.contains(*ip)).map(|(name, ip)| format!("{ip} of {name}"));
                    if let Some(other) = pods.or(setting) {
                        let causes = vec![FieldError::invalid(&path, &**text, &format!("overlaps {other}"))];
                        return Err(ApiError::Invalid { kind: object.kind(), name: object.name().to_owned(), causes });
                    }
                }
                Ok(())
            }
            // The record of a cluster IP appears a moment after its Service.
            AnyObject::IPAddress(new) if request.old.is_none() && !is_allocator_record(&new.metadata) => {
                match object.name().parse().ok().and_then(|ip| holder_of_ip(request.store, ip)) {
                    Some(_) => Err(ApiError::already_exists(Resource::IPAddress, object.name())),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

fn cidrs(object: &ServiceCIDR) -> &[String] {
    object.spec.as_ref().and_then(|spec| spec.cidrs.as_deref()).unwrap_or_default()
}
