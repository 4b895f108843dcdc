//! Gives a new Ingress without a class the default IngressClass.

use std::cmp::Reverse;

use trellis_model::AnyObject;
use trellis_model::k8s_openapi::api::networking::v1::IngressClass;
use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{Plugin, Request, stored_in};
use crate::error::ApiError;

pub(super) struct IngressClasses;

fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}

impl Plugin for IngressClasses {
    fn mutate(&self, request: &Request<'_>, object: &mut AnyObject) -> Result<(), ApiError> {
        let (AnyObject::Ingress(ingress), None) = (object, request.old) else { return Ok(()) };
        let annotated = annotation(&ingress.metadata, "kubernetes.io/ingress.class").is_some();
        let spec = ingress.spec.get_or_insert_default();
        if spec.ingress_class_name.is_none() && !annotated {
            let classes = stored_in::<IngressClass>(request.store, "")?.into_iter().map(|(_, class)| class.metadata);
            let defaults =
                classes.filter(|c| annotation(c, "ingressclass.kubernetes.io/is-default-class") == Some("true"));
            // Of several, the newest wins, then the first by name.
            let newest = defaults.min_by_key(|class| Reverse(class.creation_timestamp.as_ref().map(|time| time.0)));
            spec.ingress_class_name = newest.and_then(|class| class.name);
        }
        Ok(())
    }
}
