//! RoleBinding and ClusterRoleBinding.

use jiff::Timestamp;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding, RoleRef, Subject};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::field::{FieldError, Path};
use crate::names::{check_dns1123_subdomain, check_path_segment};
use crate::rbac::GROUP;
use crate::resource::{Column, NameRule, ResourceInfo, Scope, Strategy};
use crate::table;
use crate::validate::common::{not_empty, required_name};
use crate::validate::one_of;

const COLUMNS: &[Column] = &[
    Column::new("NAME"),
    Column::new("ROLE"),
    Column::new("AGE"),
    Column::wide("USERS"),
    Column::wide("GROUPS"),
    Column::wide("SERVICEACCOUNTS"),
];

const fn info(scope: Scope) -> ResourceInfo {
    ResourceInfo { name_rule: NameRule::PathSegment, ..ResourceInfo::new(scope, 2, COLUMNS) }
}

fn set_defaults(role: &mut RoleRef, subjects: Option<&mut Vec<Subject>>) {
    if role.api_group.as_deref().is_none_or(str::is_empty) {
        role.api_group = Some(GROUP.to_owned());
    }
    for subject in subjects.into_iter().flatten() {
        if subject.api_group.as_deref().is_none_or(str::is_empty) {
            subject.api_group = matches!(&*subject.kind, "User" | "Group").then(|| GROUP.to_owned());
        }
    }
}

fn validate(role: &RoleRef, subjects: Option<&[Subject]>, scope: Scope, out: &mut Vec<FieldError>) {
    let path = Path::new("roleRef");
    one_of(out, &path.child("apiGroup"), role.api_group.as_deref(), &[GROUP]);
    let kinds: &[&str] = if scope == Scope::Namespaced { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    one_of(out, &path.child("kind"), Some(&role.kind), kinds);
    required_name(out, &path.child("name"), &role.name, check_path_segment);
    for (i, subject) in subjects.into_iter().flatten().enumerate() {
        validate_subject(subject, scope, &Path::new("subjects").index(i), out);
    }
}

fn validate_subject(subject: &Subject, scope: Scope, path: &Path, out: &mut Vec<FieldError>) {
    let expected_group = match &*subject.kind {
        "ServiceAccount" => {
            required_name(out, &path.child("name"), &subject.name, check_dns1123_subdomain);
            if scope == Scope::Cluster && subject.namespace.as_deref().is_none_or(str::is_empty) {
                out.push(FieldError::required(&path.child("namespace"), ""));
            }
            ""
        }
        "User" | "Group" => {
            not_empty(out, &path.child("name"), &subject.name);
            GROUP
        }
        other => {
            out.push(FieldError::not_supported(&path.child("kind"), other, &["ServiceAccount", "User", "Group"]));
            return;
        }
    };
    let group = subject.api_group.as_deref().unwrap_or_default();
    one_of(out, &path.child("apiGroup"), Some(group), &[expected_group]);
}

fn validate_update(new: &RoleRef, old: &RoleRef, out: &mut Vec<FieldError>) {
    if new != old {
        let shown = serde_json::to_value(new).unwrap_or_default();
        out.push(FieldError::invalid(&Path::new("roleRef"), shown, "cannot change roleRef"));
    }
}

fn row(meta: &ObjectMeta, role: &RoleRef, subjects: Option<&[Subject]>, now: Timestamp) -> Vec<String> {
    let of_kind = |kind: &str| {
        let shown = |subject: &Subject| match kind {
            "ServiceAccount" => format!("{}/{}", subject.namespace.as_deref().unwrap_or_default(), subject.name),
            _ => subject.name.clone(),
        };
        subjects.into_iter().flatten().filter(|subject| subject.kind == kind).map(shown).collect::<Vec<_>>().join(", ")
    };
    let role = format!("{}/{}", role.kind, role.name);
    vec![
        table::name(meta),
        role,
        table::age_of(meta, now),
        of_kind("User"),
        of_kind("Group"),
        of_kind("ServiceAccount"),
    ]
}

macro_rules! binding_strategy {
    ($kind:ty, $scope:expr) => {
        impl Strategy for $kind {
            const INFO: ResourceInfo = info($scope);

            fn set_defaults(&mut self) {
                set_defaults(&mut self.role_ref, self.subjects.as_mut());
            }

            fn validate(&self, out: &mut Vec<FieldError>) {
                validate(&self.role_ref, self.subjects.as_deref(), $scope, out);
            }

            fn validate_update(&self, old: &Self, out: &mut Vec<FieldError>) {
                validate_update(&self.role_ref, &old.role_ref, out);
            }

            fn row(&self, now: Timestamp) -> Vec<String> {
                row(&self.metadata, &self.role_ref, self.subjects.as_deref(), now)
            }
        }
    };
}

binding_strategy!(RoleBinding, Scope::Namespaced);
binding_strategy!(ClusterRoleBinding, Scope::Cluster);
