//! The way of an HTTPRoute's requests through its Gateway's controller.

use super::{attachment, list};
use crate::context::{Context, Found};
use crate::gateway_api::{CLASS, GATEWAY, GROUP, Listener, Object};
use crate::judge::inbound::backend;
use crate::judge::inbound::controller::{self, Controller, Product};
use crate::judge::inbound::route::{self, Asked, Route};
use crate::judge::inbound::server::Server;
use crate::judge::inbound::trial::{Entry, Trial};
use crate::report::{Finding, Reason};

/// The first Gateway of the route that has a suitable listener.
fn attached<'a>(
    cx: Context<'a>,
    route: &'a Object,
    fits: impl Fn(&Listener) -> bool,
) -> Option<(&'a Object, &'a Listener)> {
    route.spec.parent_refs.iter().filter(|parent| parent.is(GROUP, GATEWAY)).find_map(|parent| {
        let gateways = list(cx, GATEWAY, parent.namespace_or(route.namespace()))?;
        let gateway = gateways.iter().find(|gateway| gateway.name() == parent.name)?;
        let listeners = attachment::listeners(cx, route, parent, gateway).ok()?;
        Some((gateway, listeners.into_iter().find(|listener| fits(listener))?))
    })
}

fn controller_name<'a>(cx: Context<'a>, gateway: &Object) -> Option<&'a str> {
    let class = list(cx, CLASS, "")?.iter().find(|class| class.name() == gateway.spec.gateway_class_name)?;
    Some(&class.spec.controller_name)
}

/// Continues from the `findings` about the objects.
pub(super) fn examine<'a>(
    cx: Context<'a>,
    object: &'a Object,
    asked: Option<Asked<'_, 'a>>,
    findings: &mut Vec<Finding>,
) {
    let fits = |listener: &Listener| {
        asked.is_none_or(|Asked { url, .. }| {
            listener.protocol.eq_ignore_ascii_case(url.scheme())
                && listener.hostname.as_ref().is_none_or(|own| attachment::overlap(own, &url.host))
        })
    };
    let Some((gateway, listener)) = attached(cx, object, fits) else {
        if let Some(Asked { url, .. }) = asked.filter(|_| attached(cx, object, |_| true).is_some()) {
            let cause = format!("the route is attached to no listener for {}://{}", url.scheme(), url.host);
            findings.push(Finding::new(
                Reason::NoRoute,
                cause,
                "correct the URL, or add such a listener to the Gateway and attach the route to it",
            ));
        }
        return cx.skipped("the controller's Pods, and a test request");
    };
    let Some(name) = controller_name(cx, gateway) else { return };
    let reads_gateways = |controller: &Controller<'a>| controller.has_flags("providers.kubernetesgateway");
    let found = controller::find(cx.in_namespace(gateway.namespace()), name, reads_gateways);
    let mut routes = asked.map_or_else(|| route::of_http_route(object), |asked| vec![asked.route.clone()]);
    match &found {
        Found::Object(controller) => {
            if findings.iter().any(|finding| finding.reason == Reason::NoGatewayController) {
                findings.splice(0..0, controller.refusals(cx));
            }
            findings.extend(controller.examine(cx));
            backend::check_policies(cx, controller, &routes, findings);
        }
        Found::Missing => findings.extend(controller::without_pods(cx, name)),
        Found::Unknown => backend::check_policies_without_controller(cx, &routes),
    }
    if findings.iter().any(|finding| !finding.is_warning()) {
        return;
    }
    if let Some(host) = &listener.hostname {
        routes.retain(|route| route.host.is_empty() || attachment::overlap(host, route.host));
        routes.iter_mut().filter(|route| route.matches_host(host)).for_each(|route| route.host = host);
    }
    let is_https = listener.protocol == "HTTPS";
    let url = |route: &Route<'a>| asked.map(|asked| asked.url.clone()).or_else(|| route.example(is_https));
    let requests: Vec<_> = routes.iter().filter_map(|route| Some((route, url(route)?))).collect();
    let controller = found.object();
    // For Traefik, a listener's port is that of the Pod.
    let server = controller
        .as_ref()
        .zip(listener.port.try_into().ok())
        .map(|(controller, port)| Server { pod: controller.pod, port });
    let listener = server.map(|server| Entry { server, is_https });
    let trial =
        Trial { cx, product: Product::of(name), controller: controller.as_ref(), listener, is_asked: asked.is_some() };
    findings.extend(trial.run(&requests).findings);
}
