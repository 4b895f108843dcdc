use super::*;
use crate::gateway_api::{CLASS, GATEWAY, HTTP_ROUTE};
use crate::gather::gateway_api::{ListKind, Versions};
use crate::report::NO_FAILURE;

const API: &str = "http://shop.test/api";

#[test]
fn the_two_replies_tell_the_controller_from_the_application() {
    for (front, direct, subject, words) in [
        (
            200,
            200,
            "Ingress/shop",
            "through the controller, GET http://shop.test/ at pod traefik, port 8000: status 200",
        ),
        (401, 200, ROOT, HEALTHY),
        (403, 200, ROOT, "Warning: through the controller"),
        (404, 200, ROOT, "the controller gives status 404"),
        (404, 404, ROOT, "the application itself gives status 404"),
        (404, 404, "Ingress/shop", NO_FAILURE),
        (500, 500, "Ingress/shop", "the application itself gives status 500"),
    ] {
        Site::new(&[]).answering(8000, ROOT, front).answering(8080, ROOT, direct).says(subject, words);
    }
    let site = Site::new(&[]).answering(8000, ROOT, 403).answering(8080, ROOT, 403);
    site.answering(8080, "http://localhost", 200).says(ROOT, "allowed hosts");
    Site::new(&[]).answering(8080, "http://localhost", 502).says("Service/web", "gives status 502");
}

#[test]
fn no_request_is_sent_in_a_survey_or_towards_an_external_backend() {
    let mut site = Site::new(&[]).answering(8000, ROOT, 500);
    site.facts.extent = Extent::Namespace;
    site.says("Ingress/shop", HEALTHY);
    let alias = json!({"Service/web": {"spec": {"externalName": "a.example.test"}}});
    Site::new(&[alias, provider("kubernetesingress.allowExternalNameServices")]).says(ROOT, "may not end at a Pod");
}

#[test]
fn a_prefix_or_a_middleware_explains_a_404() {
    let site = |patch| Site::new(&[path("/api", "Prefix"), patch]).answering(8000, API, 404);
    let only_root = site(json!({})).answering(8080, API, 404).answering(8080, ROOT, 200);
    only_root.says(API, "a stripPrefix Middleware");
    only_root.says("Ingress/shop", NO_FAILURE);
    only_root.says("Ingress/shop", "Warning: the application gets the path with its prefix /api");
    let mut site = site(annotated(MIDDLEWARES, "strip")).answering(8080, API, 200);
    site.says(API, "fails after the rule's rewrite");
    let line = "\x1b[31mERR\x1b[0m middleware \"strip@kubernetes\" does not exist";
    site.facts
        .insert(Log::new(site.objects["Pod/traefik"].downcast_ref().unwrap(), "c", false), Ok(Some(vec![line.into()])));
    site.says(API, "NAMESPACE-NAME@kubernetescrd");
    site.says(API, "| ERR middleware");
}

#[test]
fn a_scheme_is_blamed_if_the_other_one_works() {
    let site = Site::new(&[]).answering(8000, ROOT, 400).answering(8080, ROOT, 400);
    site.answering(8080, SECURE_ROOT, 200).says(ROOT, "serversscheme to https");
    let named = json!({"Service/web": {"spec": {"ports": [{"name": "https", "port": 80, "targetPort": 8080}]}}});
    Site::new(&[named]).answering(8000, ROOT, 500).answering(8080, ROOT, 200).says(ROOT, "serversscheme to http:");
    for (patch, words) in
        [(annotated(ENTRY_POINTS, "websecure"), "add web to"), (annotated(ROUTER_TLS, "true"), "turns plain HTTP off")]
    {
        let site = Site::new(&[patch]).answering(8000, ROOT, 404).answering(8443, SECURE_ROOT, 200);
        site.says(ROOT, words);
        site.says("Ingress/shop", NO_FAILURE);
    }
    Site::new(&[])
        .answering(8443, SECURE_ROOT, 404)
        .answering(8000, ROOT, 200)
        .says(SECURE_ROOT, "websecure.http.tls=true");
    let crossed = json!({"Service/traefik": {"spec": {"ports": [{"port": 80, "targetPort": 8443}]}}});
    let site = Site::new(&[crossed]).answering(8443, ROOT, 404).answering(8443, SECURE_ROOT, 200);
    site.says(ROOT, "correct the targetPort");
    site.says(SECURE_ROOT, "has no port 443");
}

#[test]
fn redirects_and_assets_must_lead_somewhere() {
    let redirect = |to: &str| Response { status: 302, location: Some(to.into()), ..Response::default() };
    for (response, words) in [
        (redirect("/api"), "redirects to itself"),
        (redirect("/api?page=1"), HEALTHY),
        (redirect("https://login.example.test/"), HEALTHY),
        (redirect("http://shop.test:8080/api/"), "internal address"),
        (redirect("/login"), "base path to /api"),
        (Response { status: 200, asset: Some("/a.js".into()), ..Response::default() }, "/a.js, which no rule matches"),
    ] {
        Site::new(&[path("/api", "Prefix")]).replying(8000, API, Reply::Http(response)).says(API, words);
    }
}

#[test]
fn a_url_is_followed_through_a_gateway() {
    let mut site = Site::new(&[json!({"Ingress/shop": null})]);
    let accepted = json!([{"type": "Accepted", "status": "True"}]);
    let rule = json!({"matches": [{"path": {"value": "/api"}}], "backendRefs": [{"name": "web", "port": 80}]});
    site.facts.insert(Versions, Ok([CLASS, GATEWAY, HTTP_ROUTE].map(|kind| (kind.to_owned(), "v1".to_owned())).into()));
    for (kind, namespace, spec) in [
        (CLASS, "", json!({"controllerName": "traefik.io/gateway-controller"})),
        (GATEWAY, "shop", json!({"gatewayClassName": "main", "listeners": [{"protocol": "HTTP", "port": 8000}]})),
        (HTTP_ROUTE, "", json!({"parentRefs": [{"name": "main"}], "hostnames": ["*.test"], "rules": [rule]})),
    ] {
        let object = json!({"kind": kind, "metadata": {"name": "main", "namespace": "shop"}, "spec": spec,
            "status": {"conditions": accepted, "parents": [{"parentRef": {"name": "main"}, "conditions": accepted}]}});
        let question = ListKind { kind, version: "v1".into(), namespace: namespace.into() };
        site.facts.insert(question, Ok(Arc::new(vec![serde_json::from_value(object).unwrap()])));
    }
    site.says("https://shop.test/api", "no listener for https://shop.test");
    site.answering(8000, API, 404).answering(8080, API, 404).answering(8080, ROOT, 200).says(API, "URLRewrite");
}

#[test]
fn a_replica_that_gets_no_requests_is_only_a_warning() {
    let mut lost = running("shop", "web", "10.244.2.2");
    (lost["spec"]["nodeName"], lost["status"]["conditions"]) = ("n9".into(), json!([]));
    let node = json!({"status": {"conditions": [{"type": "Ready", "status": "Unknown"}]}});
    for (status, words) in [(200, NO_FAILURE), (404, "the application itself gives status 404")] {
        let site = Site::new(&[json!({"Pod/lost": lost, "Node/n9": node})]);
        let site = site.answering(8000, ROOT, status).answering(8080, ROOT, status);
        site.says(ROOT, words);
        site.says(ROOT, "Warning: pod lost gets no requests");
    }
}

#[test]
fn a_refusal_or_a_silent_node_is_no_evidence_about_the_url() {
    let mut site = Site::new(&[]);
    let request = Request::new(site.objects["Pod/traefik"].downcast_ref().unwrap(), 8000, &ROOT.parse().unwrap());
    let silent = Status::failed_precondition("the agent of node n1 cannot be reached");
    let silent = trellis_proto::status::with_subreason(&silent, trellis_proto::api::Subreason::NodeUnreachable);
    site.facts.insert(request, Err(silent));
    site.says(ROOT, "which runs pod traefik, does not answer");
    site.says("http://shop.test:9999/", "has no port 9999");
    site.facts.insert(List::new(Resource::Ingress, ""), Err(Status::permission_denied("")));
    site.says("http://other.test/", "no rule in namespace shop matches");
    site.facts.insert(List::new(Resource::Ingress, "shop"), Err(Status::permission_denied("")));
    site.says(ROOT, "matches no rule that you may read");
    site.says(ROOT, "their rules were not examined");
}

#[test]
fn the_controller_is_not_blamed_while_the_node_of_the_backend_is_silent() {
    let mut site = Site::new(&[]).answering(8000, ROOT, 404);
    let request = Request::new(site.objects["Pod/web"].downcast_ref().unwrap(), 8080, &ROOT.parse().unwrap());
    site.facts.insert(request, Err(Status::deadline_exceeded("")));
    site.says(ROOT, "which runs pod web, does not answer");
}

#[test]
fn a_service_in_another_namespace_needs_the_ingress_there() {
    let site = Site::new(&[json!({"Service/web": {"metadata": {"namespace": "edge"}}})]);
    site.says(ROOT, "move the object that refers to it to namespace edge");
}

#[test]
fn the_fix_for_one_port_spares_the_others() {
    let ports = json!([{"name": "a", "port": 80, "targetPort": 8080}, {"name": "b", "port": 81}]);
    let site = Site::new(&[json!({"Service/web": {"spec": {"ports": ports}}})]).answering(8000, ROOT, 400);
    site.answering(8080, ROOT, 400).answering(8080, SECURE_ROOT, 200).says(ROOT, "a new Service with only port 80");
}
