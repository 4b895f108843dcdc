//! The request attributes that webhooks and policies receive, and what they can add to the response.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::{Value, json};
use trellis_model::Resource;

use super::AlternateVersion;
use crate::auth::{Caller, UserInfo};
use crate::deletion::{DeleteArgs, delete_options};
use crate::target::Target;

const MAX_WARNINGS: usize = 64;
const MAX_WARNING_BYTES: usize = 1024;
const MAX_ANNOTATIONS: usize = 256;
const MAX_ANNOTATION_BYTES: usize = 16 * 1024;

/// The operation in admission rules. A patch is an update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// Also an eviction or a binding.
    Create,
    /// Of an object or one of its subresources.
    Update,
    /// Of one object. Deleting a collection is one such operation per object.
    Delete,
    /// Exec, attach, port forwarding or a proxy request.
    Connect,
}

impl Operation {
    /// As rules and AdmissionReviews spell it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// How a write is to be done.
#[derive(Debug, Clone, Default)]
pub struct WriteOptions {
    /// Made once per logical write and kept over retries; empty: none.
    pub request_id: String,
    /// Do everything but store.
    pub dry_run: bool,
    /// The `fieldManager` that webhooks and policies receive.
    pub field_manager: String,
    /// Set if the request came in another version than the stored one of a built-in kind.
    pub alternate_version: Option<&'static AlternateVersion>,
    /// Collects what webhooks and policies say about the request.
    pub notes: Notes,
}

/// The warnings and audit annotations that admission attaches to one request, whether or not it succeeds.
#[derive(Debug, Default)]
pub struct Notes(Mutex<Collected>);

#[derive(Debug, Default, Clone)]
struct Collected {
    warnings: Vec<String>,
    annotations: BTreeMap<String, String>,
}

impl Notes {
    /// Adds a warning for the client. Duplicates and those beyond the limit are dropped.
    pub fn warn(&self, text: String) {
        let text = truncated(text, MAX_WARNING_BYTES);
        let warnings = &mut self.lock().warnings;
        if !text.is_empty() && warnings.len() < MAX_WARNINGS && !warnings.contains(&text) {
            warnings.push(text);
        }
    }

    /// Adds an audit annotation. The first value of a key stays.
    pub fn annotate(&self, key: String, value: String) {
        let (key, value) = (truncated(key, MAX_WARNING_BYTES), truncated(value, MAX_ANNOTATION_BYTES));
        crate::audit::annotate(&key, &value);
        let annotations = &mut self.lock().annotations;
        if annotations.len() < MAX_ANNOTATIONS {
            annotations.entry(key).or_insert(value);
        }
    }

    /// In the order in which they were added.
    pub fn warnings(&self) -> Vec<String> {
        self.lock().warnings.clone()
    }

    /// Sorted by key.
    #[cfg(test)]
    pub(crate) fn annotations(&self) -> Vec<(String, String)> {
        self.lock().annotations.clone().into_iter().collect()
    }

    fn lock(&self) -> MutexGuard<'_, Collected> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for Notes {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.lock().clone()))
    }
}

fn truncated(mut text: String, bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes));
    text
}

/// An authorized request, without its objects.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attributes<'a> {
    pub caller: &'a Caller,
    pub operation: Operation,
    /// A custom kind has the version of the request.
    pub kind: Resource,
    pub subresource: &'a str,
    /// Empty for cluster-scoped kinds, including Namespaces.
    pub namespace: &'a str,
    /// Empty while the name is still to be generated.
    pub name: &'a str,
    pub dry_run: bool,
    pub notes: &'a Notes,
    pub options: &'a WriteOptions,
    pub deletion: Option<&'a DeleteArgs>,
}

impl<'a> Attributes<'a> {
    pub fn new(caller: &'a Caller, operation: Operation, target: &'a Target, options: &'a WriteOptions) -> Self {
        Self {
            caller,
            operation,
            kind: target.kind,
            subresource: "",
            namespace: &target.namespace,
            name: &target.name,
            dry_run: options.dry_run,
            notes: &options.notes,
            options,
            deletion: None,
        }
    }

    /// The caller. Controllers have the names of their ServiceAccounts in Kubernetes, which webhooks and policies exempt.
    pub fn user(&self) -> UserInfo {
        let Caller::System(controller) = self.caller else { return self.caller.user_info() };
        let account = match *controller {
            "daemonset-controller" => "daemon-set-controller",
            "endpoint-slice-controller" => "endpointslice-controller",
            "endpoint-slice-mirroring-controller" => "endpointslicemirroring-controller",
            "garbage-collector" => "generic-garbage-collector",
            "root-ca-certificate-publisher" => "root-ca-cert-publisher",
            "serviceaccount-controller" => "service-account-controller",
            other => other,
        };
        UserInfo::service_account("kube-system", account)
    }

    /// The `options` of an AdmissionRequest.
    pub(crate) fn options_json(&self) -> Value {
        let mut options = match (self.operation, self.deletion) {
            (Operation::Connect, _) => return Value::Null,
            (Operation::Create, _) => json!({"kind": "CreateOptions"}),
            (Operation::Update, _) => json!({"kind": "UpdateOptions"}),
            (Operation::Delete, args) => delete_options(args.unwrap_or(&DeleteArgs::default())),
        };
        options["apiVersion"] = "meta.k8s.io/v1".into();
        if self.dry_run {
            options["dryRun"] = json!(["All"]);
        }
        if !self.options.field_manager.is_empty() {
            options["fieldManager"] = self.options.field_manager.as_str().into();
        }
        options
    }
}
