//! IngressClass.

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{IngressClass, IngressClassParametersReference};

use super::ingress::typed_reference;
use crate::field::{FieldError, Path};
use crate::resource::{Column, ResourceInfo, Scope, Strategy};
use crate::validate::{IMMUTABLE, complain, one_of};
use crate::{names, table};

const COLUMNS: &[Column] =
    &[Column::new("NAME"), Column::new("CONTROLLER"), Column::new("PARAMETERS"), Column::new("AGE")];
const MAX_CONTROLLER_BYTES: usize = 250;

impl Strategy for IngressClass {
    const INFO: ResourceInfo = ResourceInfo { has_generation: true, ..ResourceInfo::new(Scope::Cluster, 2, COLUMNS) };

    fn set_defaults(&mut self) {
        if let Some(parameters) = &mut self.spec.get_or_insert_default().parameters {
            parameters.scope.get_or_insert_with(|| "Cluster".to_owned());
        }
    }

    standard_methods!(spec_changed);

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (path, controller) = (Path::new("spec.controller"), controller(self));
        match controller.split_once('/').filter(|(domain, rest)| !domain.is_empty() && !rest.is_empty()) {
            _ if controller.is_empty() => out.push(FieldError::required(&path, "")),
            _ if controller.len() > MAX_CONTROLLER_BYTES => out.push(FieldError::too_long(&path, MAX_CONTROLLER_BYTES)),
            Some((domain, _)) => complain(out, &path, domain, names::check_dns1123_subdomain(domain)),
            None => {
                let why = "must be a domain-prefixed path (such as \"acme.io/foo\")";
                out.push(FieldError::invalid(&path, controller, why));
            }
        }
        let Some(parameters) = parameters(self) else { return };
        let path = Path::new("spec.parameters");
        typed_reference(parameters.api_group.as_deref(), &parameters.kind, &parameters.name, &path, out);
        one_of(out, &path.child("scope"), parameters.scope.as_deref(), &["Cluster", "Namespace"]);
        let path = path.child("namespace");
        match (parameters.scope.as_deref(), &parameters.namespace) {
            (Some("Namespace"), None) => {
                out.push(FieldError::required(&path, "`parameters.scope` is set to 'Namespace'"));
            }
            (Some("Namespace"), Some(name)) => complain(out, &path, name, names::check_dns1123_label(name)),
            (Some("Cluster"), Some(_)) => {
                out.push(FieldError::forbidden(&path, "`parameters.scope` is set to 'Cluster'"));
            }
            _ => {}
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        if controller(self) != controller(old) {
            out.push(FieldError::invalid(&Path::new("spec.controller"), controller(self), IMMUTABLE));
        }
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let parameters = parameters(self).map(|p| match &p.api_group {
            Some(group) => format!("{}.{group}/{}", p.kind, p.name),
            None => format!("{}/{}", p.kind, p.name),
        });
        vec![
            table::name(&self.metadata),
            controller(self).to_owned(),
            table::or_none(parameters.unwrap_or_default()),
            table::age_of(&self.metadata, now),
        ]
    }
}

fn controller(class: &IngressClass) -> &str {
    class.spec.as_ref().and_then(|spec| spec.controller.as_deref()).unwrap_or_default()
}

fn parameters(class: &IngressClass) -> Option<&IngressClassParametersReference> {
    class.spec.as_ref()?.parameters.as_ref()
}
