//! CertificateSigningRequest. An admission plugin records the requester and parses the request and the certificate.

use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition};

use crate::field::{FieldError, Path};
use crate::resource::{Column, NameRule, ResourceInfo, Scope, Strategy, Subresource};
use crate::validate::common::{CONDITION_STATUSES, each, required, required_name, required_one_of, unique, within};
use crate::validate::one_of;
use crate::{names, table};

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("AGE"),
    Column::new("SIGNERNAME"),
    Column::new("REQUESTOR"),
    Column::new("REQUESTEDDURATION"),
    Column::new("CONDITION"),
];
const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];
/// Conditions that are always true and cannot be removed.
const FINAL_CONDITIONS: [&str; 3] = ["Approved", "Denied", "Failed"];
const MIN_EXPIRATION_SECONDS: i32 = 600;

impl Strategy for CertificateSigningRequest {
    const INFO: ResourceInfo = ResourceInfo {
        short_names: &["csr"],
        name_rule: NameRule::PathSegment,
        subresources: &[Subresource::Approval, Subresource::Status],
        selectable_fields: &["spec.signerName"],
        ..ResourceInfo::new(Scope::Cluster, 3, COLUMNS)
    };

    standard_methods!(prepare_create, copy_status);

    fn prepare_update(&mut self, old: &Self) {
        self.spec.clone_from(&old.spec);
    }

    fn copy_subresource(&mut self, from: &Self, _: Subresource) {
        self.status.get_or_insert_default().conditions = from.status.as_ref().and_then(|s| s.conditions.clone());
    }

    fn validate(&self, out: &mut Vec<FieldError>) {
        let (spec, path) = (&self.spec, Path::new("spec"));
        if spec.request.0.is_empty() {
            out.push(FieldError::required(&path.child("request"), ""));
        }
        let usages = path.child("usages");
        if spec.usages.as_ref().is_none_or(Vec::is_empty) {
            out.push(FieldError::required(&usages, ""));
        }
        for (usage, path) in each(&spec.usages, &usages) {
            one_of(out, &path, Some(usage), USAGES);
        }
        unique(out, &usages, "", spec.usages.iter().flatten());
        required_name(out, &path.child("signerName"), &spec.signer_name, check_signer_name);
        let why = "may not specify a duration less than 600 seconds (10 minutes)";
        within(out, &path.child("expirationSeconds"), spec.expiration_seconds, MIN_EXPIRATION_SECONDS.., why);

        let list = conditions_path();
        for (i, condition) in conditions(self).iter().enumerate() {
            let is_final = FINAL_CONDITIONS.contains(&condition.type_.as_str());
            let statuses = if is_final { &["True"] } else { CONDITION_STATUSES };
            required(out, &list.index(i).child("type"), &condition.type_);
            required_one_of(out, &list.index(i).child("status"), &condition.status, statuses);
        }
        unique(out, &list, "type", conditions(self).iter().map(|condition| &condition.type_));
        if find(self, "Approved").is_some() && find(self, "Denied").is_some() {
            out.push(FieldError::invalid(&list, "Denied", "Approved and Denied conditions are mutually exclusive"));
        }
    }

    fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
        keeps_final_conditions(self, old, out);
        // Only the approval subresource decides, because it has its own permission.
        for type_ in ["Approved", "Denied"] {
            let verb = match (find(self, type_), find(old, type_)) {
                (Some(_), None) => "add",
                (Some(new), Some(old)) if (&new.reason, &new.message) != (&old.reason, &old.message) => "modify",
                _ => continue,
            };
            let why = format!("updates may not {verb} a condition of type {type_:?}");
            out.push(FieldError::forbidden(&conditions_path(), &why));
        }
        if !certificate(old).is_empty() && certificate(self) != certificate(old) {
            let why = "updates may not modify existing certificate content";
            out.push(FieldError::forbidden(&Path::new("status.certificate"), why));
        }
    }

    fn validate_subresource(&self, old: &Self, _: Subresource, out: &mut Vec<FieldError>) {
        keeps_final_conditions(self, old, out);
    }

    fn fields(&self) -> Vec<(&'static str, String)> {
        vec![("spec.signerName", self.spec.signer_name.clone())]
    }

    fn row(&self, now: Timestamp) -> Vec<String> {
        let decision = ["Denied", "Approved"].into_iter().find(|type_| find(self, type_).is_some());
        let mut states = vec![decision.unwrap_or("Pending")];
        states.extend(find(self, "Failed").map(|_| "Failed"));
        states.extend((!certificate(self).is_empty()).then_some("Issued"));
        let duration = self.spec.expiration_seconds.map(|seconds| table::age::human(seconds.into()));
        vec![
            table::name(&self.metadata),
            table::age_of(&self.metadata, now),
            table::or_none(self.spec.signer_name.clone()),
            table::text(&self.spec.username),
            table::or_none(duration.unwrap_or_default()),
            states.join(","),
        ]
    }
}

fn conditions_path() -> Path {
    Path::new("status.conditions")
}

fn conditions(request: &CertificateSigningRequest) -> &[CertificateSigningRequestCondition] {
    request.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn find<'a>(request: &'a CertificateSigningRequest, type_: &str) -> Option<&'a CertificateSigningRequestCondition> {
    conditions(request).iter().find(|condition| condition.type_ == type_)
}

fn certificate(request: &CertificateSigningRequest) -> &[u8] {
    request.status.as_ref().and_then(|status| status.certificate.as_ref()).map_or(&[], |pem| &pem.0)
}

fn keeps_final_conditions(new: &CertificateSigningRequest, old: &CertificateSigningRequest, out: &mut Vec<FieldError>) {
    for type_ in FINAL_CONDITIONS {
        if find(old, type_).is_some() && find(new, type_).is_none() {
            let why = format!("updates may not remove a condition of type {type_:?}");
            out.push(FieldError::forbidden(&conditions_path(), &why));
        }
    }
}

fn check_signer_name(name: &str) -> Vec<String> {
    const MAX_BYTES: usize = 571;
    if name == "kubernetes.io/legacy-unknown" {
        return vec!["the legacy signerName is not allowed via this API version".to_owned()];
    }
    if name.len() > MAX_BYTES {
        return vec![format!("must be no more than {MAX_BYTES} bytes")];
    }
    let Some((domain, path)) =
        name.split_once('/').filter(|(domain, path)| domain.contains('.') && !path.contains('/'))
    else {
        return vec!["must be a fully qualified domain and path of the form 'example.com/signer-name'".to_owned()];
    };
    let in_domain = domain.split('.').flat_map(names::check_dns1123_label);
    in_domain.chain(path.split('.').flat_map(names::check_dns1123_subdomain)).take(1).collect()
}
