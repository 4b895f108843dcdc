//! What no file of a report may show: the values of the cluster's Secrets, and the test's own credentials.
//!
//! A value that consists of names which a report shows anyway, such as the user `postgres` of the image `postgres`, is
//! not masked. Its mask would hide nothing, and the report could not be replayed.

use std::{
    collections::BTreeSet,
    sync::{Mutex, MutexGuard, PoisonError},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;
use trellis_cli_core::redact::{MASK, Redactor, ShortWords};
use trellis_model::k8s_openapi::api::core::v1::{Pod, Secret, Service};

use super::credentials;
use crate::{
    cluster::Client,
    dependencies,
    objects::{self, Metadata, Objects, items, text},
    scenario::{Scenario, Variable, document::Document},
};

/// Words with a fixed meaning in a report.
const KEYWORDS: &str = "true false null none default http https grpc svc cluster local trellis lab chaos passed failed \
                        incomplete unknown kill wipe read write before during after data postgres mysql mongodb redis \
                        etcd nats rabbitmq";
/// No Pod reads Helm's release records, and they are large.
const HELM_RELEASE: &str = "helm.sh/release.v1";

/// No log line or Event is cut to less than this.
const MIN_CUT_BYTES: usize = 200;

struct Known {
    values: BTreeSet<Vec<u8>>,
    /// The words in the names of objects, images, ports and files.
    names: BTreeSet<String>,
    /// The Secrets that Pods refer to, by Namespace and name.
    used: BTreeSet<(String, String)>,
    /// Those that were read, or do not exist.
    read: BTreeSet<(String, String)>,
}

static KNOWN: Mutex<Known> =
    Mutex::new(Known { values: BTreeSet::new(), names: BTreeSet::new(), used: BTreeSet::new(), read: BTreeSet::new() });

fn known() -> MutexGuard<'static, Known> {
    KNOWN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty())
}

impl Known {
    fn add_name(&mut self, name: &str) {
        self.names.extend(words(name).map(str::to_owned));
    }

    fn add_secret(&mut self, secret: Secret) {
        if text(&secret.type_) != HELM_RELEASE {
            self.values.extend(secret.data.into_iter().flatten().map(|(_, value)| value.0));
        }
    }

    fn is_secret(&self, value: &str) -> bool {
        let is_public = |word: &str| self.names.contains(word) || KEYWORDS.split(' ').any(|keyword| keyword == word);
        words(value).next().is_none() || !words(value).all(is_public)
    }
}

/// Reads the Secrets of the Namespaces that have these objects. Earlier values stay, as they do in running containers.
pub(crate) fn learn_cluster(api: &Client, all: &Objects) {
    let mut used = BTreeSet::new();
    for pod in all.pods() {
        used.extend(secret_names(pod).map(|name| (pod.namespace().to_owned(), name.to_owned())));
    }
    let mut secrets = Vec::new();
    let mut read = BTreeSet::new();
    for namespace in BTreeSet::from_iter(all.pods().map(Metadata::namespace)) {
        let own = used.iter().filter(|(other, _)| other == namespace);
        if let Ok(listed) = api.list::<Secret>(namespace, "") {
            secrets.extend(listed);
            read.extend(own.cloned());
            continue;
        }
        // The user may be allowed to get a Secret, but not to list them.
        for key in own {
            if let Ok(secret) = api.get::<Secret>(namespace, &key.1) {
                secrets.extend(secret);
                read.insert(key.clone());
            }
        }
    }
    let mut known = known();
    secrets.into_iter().for_each(|secret| known.add_secret(secret));
    known.used.extend(used);
    known.read.extend(read);
    for object in all.0.values() {
        known.add_name(object.namespace());
        known.add_name(object.name());
    }
    for container in all.pods().flat_map(|pod| objects::containers(objects::pod_spec(pod))) {
        known.add_name(&container.name);
        known.add_name(text(&container.image));
    }
    for port in all.of::<Service>().flat_map(|service| items(&objects::service_spec(service).ports)) {
        known.add_name(&port.port.to_string());
    }
}

fn secret_names(pod: &Pod) -> impl Iterator<Item = &str> {
    let mounted = objects::volumes(pod).filter_map(|volume| volume.secret.as_ref()?.secret_name.as_deref());
    let projections = objects::volumes(pod).filter_map(|volume| volume.projected.as_ref()?.sources.as_ref());
    let projected = projections.flatten().filter_map(|source| Some(source.secret.as_ref()?.name.as_str()));
    dependencies::secret_names(pod).chain(mounted).chain(projected)
}

/// An error of a deployment may quote a Secret that was never created.
pub(crate) fn learn_manifests(objects: &[Value]) {
    let mut known = known();
    for object in objects {
        for field in ["name", "namespace"] {
            known.add_name(object["metadata"][field].as_str().unwrap_or_default());
        }
        if object["kind"] != "Secret" {
            continue;
        }
        let entries = |field: &str| object[field].as_object().into_iter().flatten().filter_map(|(_, one)| one.as_str());
        known.values.extend(entries("stringData").map(Vec::from));
        known
            .values
            .extend(entries("data").map(|value| BASE64_STANDARD.decode(value).unwrap_or_else(|_| value.into())));
    }
}

/// Adds the credentials of its requests and variables, and the names of its files.
pub(crate) fn learn_scenario(scenario: &Scenario) {
    let mut known = known();
    known.values.extend(credentials::secrets(&scenario.checks).into_iter().map(Vec::from));
    let variables = credentials::values_of_variables().into_iter();
    known.values.extend(variables.filter(|value| value.len() >= credentials::MIN_SECRET_BYTES).map(Vec::from));
    for path in scenario.manifests.iter().chain(&scenario.values).chain(&scenario.images) {
        known.add_name(&path.to_string_lossy());
    }
    known.add_name(scenario.document.0.get("directory").and_then(toml::Value::as_str).unwrap_or_default());
}

/// Adds the start of each value that one of these texts was cut in, because other texts may quote it.
pub(crate) fn learn_cut<'a>(texts: impl IntoIterator<Item = &'a str>) {
    let redactor = redactor();
    for text in texts.into_iter().filter(|text| text.len() >= MIN_CUT_BYTES) {
        let with_start = mask_whole(&redactor, text);
        let without_start = redactor.redact(text);
        let start = without_start.strip_suffix(MASK).and_then(|before| with_start.strip_prefix(before));
        if let Some(start) = start.filter(|start| *start != MASK) {
            known().values.insert(start.into());
        }
    }
}

/// Whether a report would mask this value of a Secret.
pub(crate) fn is_secret(value: &str) -> bool {
    known().is_secret(value)
}

/// A Secret that Pods of the Namespace use, and whose values cannot be recognized in their logs.
pub(crate) fn unread_secret(namespace: &str) -> Option<String> {
    let known = known();
    known.used.difference(&known.read).find(|(own, _)| own == namespace).map(|(_, name)| name.clone())
}

/// It masks everything that was learned so far.
pub(crate) fn redactor() -> Redactor {
    let known = known();
    let mut redactor = Redactor::new(ShortWords::Whole);
    for value in &known.values {
        redactor.add_value(value, |part| known.is_secret(part));
    }
    redactor
}

/// Masks a text that is complete, so that its end is not taken for the start of a value.
pub(crate) fn mask_whole(redactor: &Redactor, text: &str) -> String {
    const END: char = '\0';
    let terminated = format!("{text}{END}");
    let masked = redactor.redact(&terminated);
    masked.strip_suffix(END).unwrap_or(&masked).to_owned()
}

/// A scenario in which variables stand for the headers and environment variables that have a Secret's value.
pub(crate) struct Shareable {
    pub document: Document,
    /// Each new variable, and what it stands for.
    pub variables: Vec<(Variable, String)>,
}

impl Shareable {
    /// The variables are defined in this process, which can therefore run the result.
    pub fn of(document: &Document) -> Self {
        let redactor = redactor();
        let mut document = document.clone();
        let mut variables = Vec::new();
        for (key, field) in [("check", "headers"), ("data", "env"), ("hook", "env")] {
            let tables = document.0.get_mut(key).and_then(toml::Value::as_array_mut).into_iter().flatten();
            for (table, number) in tables.zip(1..) {
                for (name, value) in table.get_mut(field).and_then(toml::Value::as_table_mut).into_iter().flatten() {
                    let Some(text) = value.as_str().filter(|text| mask_whole(&redactor, text) != *text) else {
                        continue;
                    };
                    let variable = Variable::for_words(&format!("{key} {number} {name}"));
                    credentials::define(variable.clone(), text.to_owned());
                    *value = variable.to_value();
                    variables.push((variable, format!("the value of {name} in [[{key}]] {number}")));
                }
            }
        }
        Self { document, variables }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::{scenario::Probe, topology::Topology};

    #[test]
    fn the_start_of_a_value_is_masked_where_a_cut_line_is_quoted() {
        let data = json!({"token": "Kq7-cut-token-5531-rest"});
        learn_manifests(&[json!({"kind": "Secret", "metadata": {"name": "cut"}, "stringData": data})]);
        let line = format!("{} bad token Kq7-cut-tok", "x".repeat(MIN_CUT_BYTES));
        learn_cut([line.as_str(), "a short line is whole: Kq7-cut-t"]);
        let masked = mask_whole(&redactor(), "it printed \"bad token Kq7-cut-tok\", and Kq7-cut-t.");
        assert_eq!(masked, "it printed \"bad token ***\", and Kq7-cut-t.");
    }

    #[test]
    fn a_probes_token_becomes_a_variable_and_names_stay() {
        let data = json!({"token": "probe-token-90210", "host": "ledger.default.svc", "tls": "true"});
        learn_manifests(&[json!({"kind": "Secret", "metadata": {"name": "ledger"}, "stringData": data})]);
        assert_eq!(redactor().redact("ledger.default.svc true probe-token-90210"), "ledger.default.svc true ***");

        let text = "[[check]]\nhttp = 'http://ledger/'\nheaders = { A = 'Bearer probe-token-90210', B = 'plain' }";
        let shareable = Shareable::of(&toml::from_str(text).unwrap());
        let saved = shareable.document.to_toml();
        assert!(saved.contains(r#"variable = "TRELLIS_CHECK_1_A""#) && saved.contains(r#"B = "plain""#), "{saved}");
        assert!(!saved.contains("probe-token"), "{saved}");
        let scenario = shareable.document.generated(&Topology::simple("lab", 1, 1).unwrap()).unwrap();
        let Probe::Request(request) = &scenario.checks[0].probe else { panic!("not a request") };
        assert_eq!(credentials::add_to(request).http.unwrap().headers["A"], "Bearer probe-token-90210");
    }
}
