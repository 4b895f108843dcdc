//! Why a Service does not answer: its selector, its Pods, its target ports, or a policy.

use std::collections::BTreeSet;
use std::net::IpAddr;

use trellis_model::dual_stack::IpFamily;
use trellis_model::k8s_openapi::api::apps::v1::StatefulSet;
use trellis_model::k8s_openapi::api::core::v1::{Endpoints, Node, Pod, Service};
use trellis_model::k8s_openapi::api::discovery::v1::EndpointSlice;
use trellis_model::resources::is_finished;
use trellis_model::{Resource, virtual_ip};

use super::hosts::ServiceName;
use super::{families, flows, node, pod, pod_info, policy, ports, references, workload};
use crate::context::{Context, Found};
use crate::gather::objects::Key;
use crate::object::{Labels, Named, Parts, items, map, selects, template, template_labels, text};
use crate::report::{Finding, Reason, Report};
use crate::text::{labels_text, near_match, some_of};

/// The unfinished Pods that the selector matches; `None` if they may not be read.
pub(super) fn pods_of<'a>(cx: Context<'a>, service: &Service) -> Option<Vec<&'a Pod>> {
    let mut pods = cx.selected_by(map(&service.spec().selector))?;
    pods.retain(|pod| !is_finished(pod));
    Some(pods)
}

/// Checks the references, and examines the Services that they name.
pub(super) fn follow<'a>(cx: Context<'a>, targets: &[references::Reference<'a>]) -> Vec<Finding> {
    references::follow_with(cx, targets, |cx, service| examine(cx, service).into_causes())
}

pub(super) fn examine<'a>(cx: Context<'a>, service: &'a Service) -> Report {
    Report { warnings: Vec::from_iter(dns_fallback(cx, service)), ..examine_endpoints(cx, service) }
}

/// What can fail a request to the Service. While some Pods are Ready, the others get none, so their causes are warnings.
pub(super) fn request_causes<'a>(cx: Context<'a>, service: &'a Service) -> Vec<Finding> {
    let mut report = examine(cx, service);
    let (ready, unready): (Vec<_>, Vec<_>) =
        pods_of(cx, service).into_iter().flatten().partition(|pod| pod_info::is_ready(pod));
    if !ready.is_empty() && service.spec().publish_not_ready_addresses != Some(true) {
        for name in unready.into_iter().map(Named::name) {
            let step = format!("pod/{name}:");
            let is_own = |finding: &mut Finding| finding.path.first().is_some_and(|first| first.starts_with(&step));
            for finding in report.findings.extract_if(.., is_own) {
                cx.warn(format!("pod {name} gets no requests: {}", finding.cause));
            }
        }
    }
    report.into_causes()
}

fn is_cluster_dns(service: &Service) -> bool {
    (service.namespace(), service.name()) == ("kube-system", "kube-dns")
}

/// Says who answers if `kube-dns` selects a user's own server.
fn dns_fallback(cx: Context<'_>, service: &Service) -> Option<String> {
    if !is_cluster_dns(service) || map(&service.spec().selector).is_empty() {
        return None;
    }
    if pods_of(cx, service)?.into_iter().any(pod_info::is_ready) {
        cx.checked("its Ready Pods answer DNS queries instead of netd");
        return None;
    }
    let warning = "none of its Pods is Ready, so netd answers DNS queries: the cluster's names resolve, but the \
                   configuration of your own server does not apply";
    Some(warning.to_owned())
}

fn examine_endpoints<'a>(cx: Context<'a>, service: &'a Service) -> Report {
    let selector = map(&service.spec().selector);
    if let Some(alias) = &service.spec().external_name {
        return Report::new(service, format!("an alias for {alias}"), broken_alias(cx, alias));
    }
    if selector.is_empty() {
        return without_selector(cx, service);
    }
    let Some(pods) = pods_of(cx, service) else { return Report::new(service, "exists", []) };
    if pods.is_empty() {
        return Report::new(
            service,
            "has no endpoints",
            no_pods(cx, selector).into_iter().chain(load_balancer(cx, service)),
        );
    }
    let workloads: BTreeSet<String> = pods.iter().map(|pod| pod_info::workload_name(pod)).collect();
    cx.checked(format!("the selector of Service {} matches {}", service.name(), some_of(workloads)));
    let endpoints = ports::sample(&pods);
    if endpoints.len() < pods.len() {
        cx.skipped(format!("the ports of more than {} Pods of a Service", endpoints.len()));
    }
    let mut findings = Vec::from_iter(families::of_service(cx, service, &pods));
    findings.extend(ports::examine(cx, service, &endpoints));
    findings.extend(policy::examine_service(cx, service, &endpoints));
    // A survey reports a denied connection for its client.
    if findings.is_empty() && !cx.is_survey() && !cx.is_dependency {
        findings.extend(flows::denied_to(cx, &pods));
    }
    findings.extend(local_traffic(cx, service, &pods));
    findings.extend(pod::examine_replicas(cx, &pods, 1));
    findings.extend(load_balancer(cx, service));
    let ready = pods.iter().filter(|pod| pod_info::is_ready(pod)).count();
    Report::new(service, format!("{ready} of its {} Pods are Ready", pods.len()), findings)
}

/// The target of an ExternalName is an absolute DNS name.
fn broken_alias<'a>(cx: Context<'a>, alias: &'a str) -> Option<Finding> {
    let alias = alias.trim_end_matches('.');
    if alias.parse::<IpAddr>().is_ok() {
        let cause = format!("externalName {alias} is an address, but clients look it up as a DNS name");
        let fix = "use a Service without a selector, and an EndpointSlice with the address";
        return Some(Finding::new(Reason::BrokenAlias, cause, fix));
    }
    let qualified = ServiceName::qualified(alias);
    let short = match alias.split('.').collect::<Vec<_>>()[..] {
        [name] => Some(ServiceName { name, namespace: cx.namespace }),
        [name, namespace] => Some(ServiceName { name, namespace }),
        _ => None,
    };
    if let Some(ServiceName { name, namespace }) = qualified.or(short) {
        match cx.in_namespace(namespace).get::<Service>(name) {
            Found::Object(_) if alias.ends_with(".cluster.local") => {
                cx.checked(format!("Service {name} exists in namespace {namespace}"));
                return None;
            }
            Found::Object(_) => {
                let cause = format!("externalName {alias} does not resolve, because search domains do not apply to it");
                return Some(Finding::new(
                    Reason::BrokenAlias,
                    cause,
                    format!("write {name}.{namespace}.svc.cluster.local"),
                ));
            }
            Found::Missing if qualified.is_some() => {
                let cause = format!("Service {name:?} does not exist in namespace {namespace}");
                return Some(Finding::new(Reason::MissingObject, cause, "create it, or correct externalName"));
            }
            Found::Missing | Found::Unknown => {}
        }
    }
    cx.checked("externalName is a DNS name");
    cx.skipped("whether the target of an ExternalName resolves and answers");
    None
}

fn without_selector(cx: Context<'_>, service: &Service) -> Report {
    if is_cluster_dns(service) {
        cx.checked("it is the built-in DNS Service, which needs no Pods");
        return Report::new(service, "is answered by every node's netd", []);
    }
    let label = Key::Label("kubernetes.io/service-name".to_owned(), service.name().to_owned());
    let Some(slices) = cx.find::<EndpointSlice>(&label) else { return Report::new(service, "has no selector", []) };
    let endpoints: Vec<_> = slices.iter().flat_map(|slice| &slice.endpoints).flatten().collect();
    let mut findings = families::of_slices(cx, service, &slices);
    if endpoints.is_empty() {
        let cause = "the Service has no selector, and no EndpointSlice lists an address for it";
        let orphan = cx.all::<Endpoints>().into_iter().find(|other| cx.get::<Service>(other.name()).is_missing());
        let fix = match orphan {
            Some(orphan) => format!(
                "Endpoints {} belongs to no Service: it needs the Service's name, {}",
                orphan.name(),
                service.name()
            ),
            None => format!(
                "add spec.selector, or an EndpointSlice with the label kubernetes.io/service-name={}",
                service.name()
            ),
        };
        findings.push(Finding::new(Reason::NoMatchingPods, cause, fix));
    } else if endpoints.iter().all(|endpoint| endpoint.conditions.as_ref().is_some_and(|is| is.ready == Some(false))) {
        findings.push(Finding::unknown(Reason::NoMatchingPods, "no address in the Service's EndpointSlices is ready"));
    } else {
        let id = |name: &Option<String>, protocol: &Option<String>| {
            format!("{:?}/{}", text(name), protocol.as_deref().unwrap_or("TCP"))
        };
        let offered: Vec<String> =
            slices.iter().flat_map(|slice| items(&slice.ports)).map(|port| id(&port.name, &port.protocol)).collect();
        for port in items(&service.spec().ports).filter(|port| !offered.contains(&id(&port.name, &port.protocol))) {
            let cause = format!(
                "no EndpointSlice has the name and protocol of port {}: {}",
                port.port,
                id(&port.name, &port.protocol)
            );
            let fix = "give the port the same name and protocol in the Service and in its endpoints";
            findings.push(
                Finding::new(Reason::WrongTargetPort, cause, fix).with([format!("their ports: {}", some_of(&offered))]),
            );
        }
    }
    findings.extend(load_balancer(cx, service));
    cx.checked("its EndpointSlices have a ready address, and each of its ports");
    cx.skipped("whether the addresses of a Service without a selector answer");
    Report::new(service, format!("has {} endpoints", endpoints.len()), findings)
}

/// Looks for the Pods that the selector was meant to match.
fn no_pods(cx: Context<'_>, selector: &Labels) -> Vec<Finding> {
    let cause = format!("the selector {} matches no Pod in this namespace", labels_text(selector));
    let mut finding =
        Finding::new(Reason::NoMatchingPods, cause, "correct spec.selector or the Pods' labels, or start the Pods");
    if let Some(causes) = unborn_pod(cx, selector) {
        return causes;
    }
    let mut meant = closest(selector, &cx.all());
    finding.details.extend(meant.map(|labels| format!("the closest Pod has {}", labels_text(labels))));
    let kinds = [Resource::Deployment, Resource::StatefulSet, Resource::DaemonSet];
    for object in kinds.into_iter().filter_map(|kind| cx.objects(kind)).flat_map(|objects| &objects.all) {
        let Some(labels) = template(object).map(template_labels) else { continue };
        if selects(selector, labels) {
            let mut causes = workload::examine(cx, object).into_causes();
            finding.details.clear();
            if !causes.is_empty() {
                finding.explain_by_others();
            }
            causes.push(finding);
            return causes;
        }
        if selects(selector, map(&object.meta().labels)) {
            finding.details.push(format!(
                "{} {} has these labels, but its Pod template does not",
                object.kind().name(),
                object.name()
            ));
            meant = Some(labels);
        }
    }
    let everywhere = cx.everywhere::<Pod>().unwrap_or_default().into_iter();
    let namespaces: BTreeSet<&str> =
        everywhere.filter(|pod| selects(selector, pod.labels())).map(Named::namespace).collect();
    if namespaces.contains(cx.namespace) {
        finding.details.push("the Pods that it matches have finished".to_owned());
    } else if let Some(labels) = meant {
        let mut stable = labels.clone();
        stable.retain(|key, _| !ports::GENERATED_LABELS.contains(&key.as_str()));
        finding.fix = format!("set spec.selector to {} if those Pods were meant", labels_text(&stable));
    } else if !namespaces.is_empty() {
        finding
            .details
            .push(format!("it matches Pods in {}, but a Service selects only in its own", some_of(namespaces)));
        finding.fix = "create the Service in the namespace of its Pods, or correct spec.selector".to_owned();
    }
    vec![finding]
}

/// The causes if the selector is right for one Pod of a StatefulSet, which does not exist.
fn unborn_pod(cx: Context<'_>, selector: &Labels) -> Option<Vec<Finding>> {
    let mut shared = selector.clone();
    let name = shared.remove("statefulset.kubernetes.io/pod-name");
    let index = shared.remove("apps.kubernetes.io/pod-index");
    let ordinal: i32 = index.as_deref().or_else(|| name.as_deref()?.rsplit('-').next())?.parse().ok()?;
    let (object, set) = cx.objects(Resource::StatefulSet)?.all.iter().find_map(|object| {
        let set = object.downcast_ref::<StatefulSet>()?;
        let labels = template_labels(&set.spec().template);
        let has_labels = shared.iter().all(|(key, value)| labels.get(key) == Some(value));
        let has_name = name.as_ref().is_none_or(|name| *name == format!("{}-{ordinal}", set.name()));
        (has_labels && has_name).then_some((object, set))
    })?;
    let pod = format!("{}-{ordinal}", set.name());
    let first = set.spec().ordinals.as_ref().and_then(|ordinals| ordinals.start).unwrap_or(0);
    let replicas = set.spec().replicas.unwrap_or(1);
    if !(first..first.saturating_add(replicas)).contains(&ordinal) {
        let cause =
            format!("it selects the Pod {pod}, which is not among the {replicas} of StatefulSet {}", set.name());
        let fix = "scale the StatefulSet up, or delete the Service if that Pod is no longer needed";
        return Some(vec![Finding::new(Reason::NoMatchingPods, cause, fix)]);
    }
    let mut causes = workload::examine(cx, object).into_causes();
    let cause = format!("StatefulSet {} has not created its Pod {pod} yet", set.name());
    let mut finding = Finding::new(Reason::NoMatchingPods, cause, "wait, then ask again");
    if !causes.is_empty() {
        finding.explain_by_others();
    }
    causes.push(finding);
    Some(causes)
}

/// The Pod labels that come closest: a value under another key, or a misspelt one, counts too.
fn closest<'a>(selector: &Labels, pods: &[&'a Pod]) -> Option<&'a Labels> {
    let closeness = |labels: &Labels| -> usize {
        let score = |(key, value): (&String, &String)| match labels.get(key) {
            Some(found) if found == value => 4,
            Some(found) if near_match(value, [found.as_str()]).is_some() => 3,
            _ if labels.values().any(|found| found == value) => 2,
            _ => 0,
        };
        selector.iter().map(score).sum()
    };
    let scored = pods.iter().filter(|pod| !is_finished(pod)).map(|pod| (closeness(pod.labels()), pod.labels()));
    scored.filter(|(score, _)| *score > 0).max().map(|(_, labels)| labels)
}

/// A `Local` traffic policy drops connections on the nodes that have no endpoint.
fn local_traffic(cx: Context<'_>, service: &Service, pods: &[&Pod]) -> Option<Finding> {
    let spec = service.spec();
    let serving: BTreeSet<&str> =
        pods.iter().filter(|pod| pod_info::is_ready(pod)).map(|pod| text(&pod.spec().node_name)).collect();
    let is_external = text(&spec.external_traffic_policy) == "Local";
    if is_external {
        cx.checked(format!(
            "externalTrafficPolicy is Local, so external clients must use the nodes {}",
            some_of(&serving)
        ));
    }
    let is_internal = text(&spec.internal_traffic_policy) == "Local";
    // A load balancer avoids those nodes, and a NodePort's clients may know to.
    let is_asked_about = is_external && text(&spec.type_) == "NodePort" && !cx.is_survey() && !cx.is_dependency;
    if !(is_internal || is_asked_about) || serving.is_empty() {
        return None;
    }
    let ready = cx.all::<Node>().into_iter().filter(|node| node::is_ready(node)).map(Named::name);
    let unserved: Vec<&str> = ready.filter(|name| !serving.contains(name)).collect();
    unserved.first()?;
    let field = if is_internal { "internalTrafficPolicy" } else { "externalTrafficPolicy" };
    let cause = format!("{field} is Local, and these nodes have no Ready Pod: {}", some_of(unserved));
    let finding = Finding::new(
        Reason::NoLocalEndpoint,
        cause,
        format!("set {field}: Cluster, or use a DaemonSet if the Pods keep no data"),
    );
    Some(if is_internal { finding } else { finding.likely() })
}

fn load_balancer(cx: Context<'_>, service: &Service) -> Vec<Finding> {
    [unheld_api_address(service), unmet_request(cx, service), missing_address(cx, service)]
        .into_iter()
        .flatten()
        .collect()
}

fn unheld_api_address(service: &Service) -> Option<Finding> {
    let is_api = virtual_ip::API_SERVICE.split_once('/') == Some((service.namespace(), service.name()));
    let address = virtual_ip::address(service).filter(|_| is_api && virtual_ip::holder(service).is_none())?;
    let fix =
        "choose an unused host address of the nodes' subnet with `trellis cluster settings set api-address=ADDRESS`";
    Some(Finding::new(Reason::NoLoadBalancer, format!("no node holds the API address {address}"), fix))
}

/// A Service keeps its virtual IP while the one that it requests is unavailable.
fn unmet_request(cx: Context<'_>, service: &Service) -> Option<Finding> {
    let (request, address) = (virtual_ip::requests(service).next()?, virtual_ip::address(service)?);
    if request.address() == Some(address) {
        return None;
    }
    let cause = format!("{} requests {}, but the Service has {address}", request.source, request.text);
    let fix = request_fix(service);
    let event = cx.warning(service.uid(), &[virtual_ip::ADDRESS_UNAVAILABLE]).map(str::to_owned);
    Some(Finding::new(Reason::NoLoadBalancer, cause, fix).with(event))
}

fn request_fix(service: &Service) -> String {
    let source = virtual_ip::requests(service).next().map_or("spec.loadBalancerIP", |request| request.source);
    format!("set {source} to a free address of the pool, or remove it")
}

fn missing_address(cx: Context<'_>, service: &Service) -> Option<Finding> {
    const CAUSE: &str = "it has no load balancer address";
    if text(&service.spec().type_) != "LoadBalancer" {
        return None;
    }
    if let Some(pending) = virtual_ip::pending(service) {
        let fix = match pending.reason.as_str() {
            virtual_ip::POOL_EXHAUSTED => {
                "enlarge the pool with `trellis cluster settings set load-balancer-pool=RANGE`, or delete a LoadBalancer Service".to_owned()
            }
            _ => request_fix(service),
        };
        return Some(Finding::new(Reason::NoLoadBalancer, format!("{CAUSE}: {}", pending.message), fix));
    }
    if let Some(address) = virtual_ip::address(service).filter(|_| virtual_ip::holder(service).is_none()) {
        let fix =
            "an eligible node needs an interface in that subnet and, with externalTrafficPolicy: Local, a Ready Pod";
        return Some(Finding::new(Reason::NoLoadBalancer, format!("no node holds {address}"), fix));
    }
    let ipv6_remedy = families::load_balancer_remedy(cx, service);
    if service.status().load_balancer.iter().any(|status| items(&status.ingress).next().is_some()) {
        cx.checked("it has a load balancer address");
        if let Some(fix) = ipv6_remedy {
            cx.warn(format!("the load balancer of Service {} has no IPv6 address; {fix}", service.name()));
        }
        return None;
    }
    if let Some(fix) = ipv6_remedy
        && trellis_model::service::families(service.spec()) == [IpFamily::V6]
    {
        return Some(Finding::new(Reason::NoLoadBalancer, CAUSE, format!("{fix}. Or give the Service IPv4 too")));
    }
    let conflict = cx.warning(service.uid(), &["SyncLoadBalancerFailed"]).map(str::to_owned);
    let fix = match &service.spec().load_balancer_class {
        Some(class) => format!("run the controller of the class {class}, or recreate it without loadBalancerClass"),
        None if conflict.is_some() => "choose another port".to_owned(),
        None => "check the setting builtin-load-balancer, and that a Ready node lacks the label exclude-from-external-load-balancers".to_owned(),
    };
    Some(Finding::new(Reason::NoLoadBalancer, CAUSE, fix).with(conflict))
}
