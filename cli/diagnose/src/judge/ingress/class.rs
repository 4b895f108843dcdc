//! Which controller an Ingress is for, and whether that controller takes it.

use trellis_model::Resource;
use trellis_model::k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use trellis_model::selector::LabelSelector;

use super::has_address;
use crate::context::{Context, Found};
use crate::judge::inbound::controller::{self, Controller, Product};
use crate::judge::inbound::route;
use crate::judge::references;
use crate::object::{Named, Parts, text};
use crate::report::{Finding, Reason};
use crate::text::some_of;

const DEFAULT_CLASS: &str = "ingressclass.kubernetes.io/is-default-class";
/// What named the class before `ingressClassName`. Controllers match it without an IngressClass.
const LEGACY_CLASS: &str = "kubernetes.io/ingress.class";
/// By default, it also serves an Ingress without a class.
const TRAEFIK: &str = "traefik.io/ingress-controller";
const TRAEFIK_CLASS_FLAG: &str = "providers.kubernetesingress.ingressclass";
const INSTANCE_LABEL: &str = "app.kubernetes.io/instance";

pub(super) struct Class<'a> {
    ingress: &'a Ingress,
    /// `None` if they may not be read.
    all: Option<Vec<&'a IngressClass>>,
    object: Option<&'a IngressClass>,
    controller_name: Option<&'a str>,
    controller: Found<Controller<'a>>,
    pub product: Product,
}

pub(super) fn name_of(ingress: &Ingress) -> Option<&str> {
    ingress.spec().ingress_class_name.as_deref().or(ingress.annotation(LEGACY_CLASS))
}

fn controller_of(class: &IngressClass) -> &str {
    class.spec.as_ref().map_or("", |spec| text(&spec.controller))
}

impl<'a> Class<'a> {
    pub fn of(cx: Context<'a>, ingress: &'a Ingress) -> Self {
        let (all, name) = (cx.list::<IngressClass>(), name_of(ingress));
        let classes = || all.iter().flatten().copied();
        let object = match name {
            Some(name) => classes().find(|class| class.name() == name),
            None => classes()
                .find(|class| class.annotation(DEFAULT_CLASS) == Some("true"))
                .or_else(|| classes().find(|class| controller_of(class) == TRAEFIK)),
        };
        let is_only_traefik = all.is_some() && classes().all(|class| controller_of(class) == TRAEFIK);
        let controller_name = object.map(controller_of).or(is_only_traefik.then_some(TRAEFIK));
        let instance = object.and_then(|class| class.labels().get(INSTANCE_LABEL));
        let fit = |controller: &Controller<'a>| {
            let class = controller.flag(TRAEFIK_CLASS_FLAG).or(controller.flag("ingress-class"));
            let is_instance = instance.is_some() && controller.pod.labels().get(INSTANCE_LABEL) == instance;
            (class.is_some() && class == name, filtered_out(controller, ingress).is_none(), is_instance)
        };
        let controller = controller_name.map_or(Found::Unknown, |name| controller::find(cx, name, fit));
        let is_known = object.is_some() || matches!(controller, Found::Object(_));
        let product = controller_name.filter(|_| is_known).map_or(Product::Other, Product::of);
        Self { ingress, all, object, controller_name, controller, product }
    }

    pub fn controller(&self) -> Option<&Controller<'a>> {
        if let Found::Object(controller) = &self.controller { Some(controller) } else { None }
    }

    pub fn examine(&self, cx: Context<'a>) -> Vec<Finding> {
        let mut findings = Vec::new();
        // Some controllers need no IngressClass. Traefik does, and leaves the address of an Ingress that it drops.
        if !has_address(self.ingress) || self.product == Product::Traefik {
            let mut targets = references::of_ingress(self.ingress);
            targets.retain(|to| to.kind == Resource::IngressClass);
            findings.extend(references::follow(cx, &targets));
        }
        match (&self.controller, self.controller_name) {
            (Found::Object(controller), _) => findings.extend(controller.examine(cx)),
            (Found::Missing, Some(name)) => findings.extend(controller::without_pods(cx, name)),
            _ => {}
        }
        findings
    }

    /// Why no controller may have taken the Ingress. A request that is served refutes it.
    pub(crate) fn not_taken(&self, cx: Context<'a>) -> Option<Finding> {
        let (ingress, classes) = (self.ingress, self.all.as_ref()?);
        let finding = |cause: &str, fix: &str| Some(Finding::new(Reason::NoIngressController, cause, fix).likely());
        let has_class_name = ingress.spec().ingress_class_name.is_some();
        if has_class_name && self.object.is_none() {
            return None;
        }
        if let Some(name) = self.controller_name.filter(|name| name.contains("traefik") && *name != TRAEFIK) {
            let cause = format!("its IngressClass names the controller {name}, which Traefik does not recognize");
            return finding(&cause, &format!("recreate the IngressClass with spec.controller: {TRAEFIK}"));
        }
        if let Some(controller) = self.controller() {
            let filtered = filtered_out(controller, ingress);
            if filtered.is_some() || controller.has_flags("providers.kubernetesingress") {
                return filtered;
            }
        }
        if has_address(ingress) {
            return None;
        }
        if classes.is_empty() {
            let cause = "it has no address, and the cluster has no IngressClass, so no ingress controller seems to run";
            return finding(cause, "install an ingress controller").filter(|_| self.controller().is_none());
        }
        let choose =
            format!("set spec.ingressClassName to one of: {}", some_of(classes.iter().map(|class| class.name())));
        let Some(class) = self.object else {
            return finding(
                "it has no address, and names no existing IngressClass, so no controller takes it",
                &choose,
            );
        };
        let mut served = route::ingresses(cx);
        served.retain(|other| has_address(other));
        if !has_class_name && !served.is_empty() && served.iter().all(|other| other.spec().ingress_class_name.is_some())
        {
            return finding(
                "it has no ingressClassName, and only the Ingresses that name a class have got an address",
                &choose,
            );
        }
        if !self.controller.is_missing() || served.iter().any(|other| name_of(other) == Some(class.name())) {
            return None;
        }
        let (class, name) = (class.name(), controller_of(class));
        let cause =
            format!("it has no address, and no Pod was found of {name}, the controller of IngressClass {class}");
        finding(&cause, "start or install that controller, or use the class of one that runs")
    }

    pub(crate) fn note_address(&self, cx: Context<'_>, is_served: bool) {
        if has_address(self.ingress) {
            cx.checked("a controller has given it an address");
        } else if is_served && self.product == Product::Traefik {
            cx.warn("it is served, but shows no address: Traefik copies that from the LoadBalancer Service in --providers.kubernetesingress.ingressendpoint.publishedservice=NAMESPACE/NAME");
        } else if !is_served {
            cx.skipped("whether an ingress controller serves it: it has no address, but not every controller sets one");
        }
    }
}

/// The option of the controller that excludes this Ingress.
fn filtered_out(controller: &Controller<'_>, ingress: &Ingress) -> Option<Finding> {
    let finding = |what: String, fix: String| {
        Some(Finding::new(Reason::NoIngressController, format!("the controller, {}, {what}", controller.title()), fix))
    };
    let reads_ingresses = controller.has_flags("providers.kubernetesingress");
    if controller.entry_points().next().is_some() && !reads_ingresses {
        return finding("does not read Ingresses".to_owned(), "start it with --providers.kubernetesingress".to_owned());
    }
    for flag in ["providers.kubernetesingress.namespaces", "watch-namespace"] {
        if let Some(list) =
            controller.flag(flag).filter(|list| list.split(',').all(|name| name.trim() != ingress.namespace()))
        {
            return finding(
                format!("watches only the namespace {list}"),
                format!("make its option --{flag} cover {}, or remove it", ingress.namespace()),
            );
        }
    }
    if let Some(wanted) = controller.flag("providers.kubernetesingress.labelselector")
        && LabelSelector::parse(wanted).is_ok_and(|selector| !selector.matches(ingress.labels()))
    {
        return finding(
            format!("takes only Ingresses with the labels {wanted}"),
            "give the Ingress such labels".to_owned(),
        );
    }
    let legacy = ingress.annotation(LEGACY_CLASS).filter(|_| ingress.spec().ingress_class_name.is_none());
    match (controller.flag(TRAEFIK_CLASS_FLAG), legacy) {
        (Some(class), _) if name_of(ingress) != Some(class) => finding(
            format!("takes only Ingresses of the class {class}"),
            format!("set spec.ingressClassName to {class}, and create that IngressClass if it is missing"),
        ),
        (None, Some(class)) if reads_ingresses && class != "traefik" => finding(
            format!("ignores an Ingress with the annotation {LEGACY_CLASS}: {class}"),
            "remove the annotation, and name Traefik's IngressClass in spec.ingressClassName".to_owned(),
        ),
        _ => None,
    }
}
