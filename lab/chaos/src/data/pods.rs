//! The objects that run a data check's clients: a DaemonSet, and NetworkPolicies that admit its Pods.

use serde_json::{Value, json};
use trellis_model::{
    Typed,
    k8s_openapi::{
        api::{
            apps::v1::{DaemonSet, DaemonSetSpec},
            core::v1::{
                EnvVar, Event, Namespace, Pod, PodTemplateSpec, ResourceQuota, ResourceRequirements, Service,
                ServiceAccount,
            },
            networking::v1::{
                NetworkPolicy, NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicySpec,
            },
        },
        apimachinery::pkg::{
            api::resource::Quantity,
            apis::meta::v1::{LabelSelector, ObjectMeta},
        },
    },
};

use super::{program::Program, secrets::Lookup};
use crate::{
    Error, Result,
    backend::context::guard,
    cluster::{Client, decode},
    environment::credentials,
    history::obstacle,
    objects::{self, CLIENT_LABEL, Metadata, is_client, items, text},
    relay::{MAX_OUTPUT_BYTES, PORT},
    scenario::{DataCheck, EnvValue},
    workload::web,
};

/// Holds busybox, the script and the commands' output. It is in memory, so that a full disk does not affect it.
const TOOLS: &str = "/trellis-chaos";
const NOBODY: u32 = 65534;

/// The user's image needs no shell, because the init container brings one.
const INSTALL: &str = r#"set -e
cd "$0"
/bin/busybox rm -rf bin busybox
/bin/busybox cp /bin/busybox busybox
./busybox mkdir bin
"$0/busybox" --install -s bin
printf %s "$1" >client.sh
"#;

pub(super) fn daemon_set(check: &DataCheck, token: &str, pod: Pod) -> DaemonSet {
    let labels = ObjectMeta { labels: pod.metadata.labels, ..ObjectMeta::default() };
    let template = PodTemplateSpec { metadata: Some(labels), spec: pod.spec };
    let spec = DaemonSetSpec { selector: selector(token), template, ..DaemonSetSpec::default() };
    DaemonSet { metadata: metadata(check, token, ""), spec, status: None }
}

/// A client Pod that runs only the `setup` command. The end of its output is in its status if it fails.
pub(super) fn single_run(check: &DataCheck, token: &str, mut pod: Pod) -> Pod {
    pod.metadata = ObjectMeta { labels: pod.metadata.labels, ..metadata(check, token, "") };
    let spec = pod.spec.get_or_insert_default();
    spec.restart_policy = Some("Never".to_owned());
    for container in &mut spec.containers {
        container.command.get_or_insert_default().push("setup".to_owned());
        container.termination_message_policy = Some("FallbackToLogsOnError".to_owned());
    }
    pod
}

/// On the user's own cluster, a client runs only on the allowed Nodes, and preempts no Pod.
pub(super) fn confine(pod: &mut Pod, busybox: &str) {
    let spec = pod.spec.get_or_insert_default();
    spec.node_selector = Some([(guard::LABEL.to_owned(), guard::VALUE.to_owned())].into());
    spec.priority_class_name = None;
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        if container.image.as_deref() == Some(web::IMAGE) {
            container.image = Some(busybox.to_owned());
        }
    }
}

pub(super) fn client_pod(check: &DataCheck, program: Program, token: &str, lookup: &impl Lookup) -> Result<Pod> {
    let namespace = lookup.require::<Namespace>(&check.namespace)?;
    let mut labels = check.labels.clone();
    labels.insert(CLIENT_LABEL.to_owned(), token.to_owned());
    let is_restricted = namespace.label("pod-security.kubernetes.io/enforce") == Some("restricted");
    let security = is_restricted.then(|| {
        json!({
            "runAsNonRoot": true, "runAsUser": NOBODY, "runAsGroup": NOBODY, "allowPrivilegeEscalation": false,
            "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"},
        })
    });
    let resources = resources(&lookup.list::<ResourceQuota>("")?);

    let token_word = shlex::try_quote(token).map_err(|error| Error::format("the token", error))?;
    let script =
        format!("_port={PORT}\n_token={token_word}\n{}{}", program.functions, include_str!("scripts/client.sh"));
    let tools = json!({"name": "tools", "mountPath": TOOLS});
    let install = json!({
        "name": "install", "image": web::IMAGE, "imagePullPolicy": "IfNotPresent",
        "command": ["/bin/busybox", "sh", "-c", literal(INSTALL), TOOLS, literal(&script)],
        "volumeMounts": [tools], "resources": resources, "securityContext": security,
    });
    // Output that fills the volume is cut short, and must then be over the limit.
    let mut volumes = vec![
        json!({"name": "tools", "emptyDir": {"medium": "Memory", "sizeLimit": (3 * MAX_OUTPUT_BYTES).to_string()}}),
    ];
    let mut mounts = vec![tools];
    for (index, (path, secret)) in check.mounts.iter().enumerate() {
        let name = format!("secret-{index}");
        volumes.push(json!({"name": name, "secret": {"secretName": secret}}));
        mounts.push(json!({"name": name, "mountPath": path, "readOnly": true}));
    }
    let client = json!({
        "name": "client", "image": program.image, "imagePullPolicy": "IfNotPresent",
        "command": [format!("{TOOLS}/busybox"), "sh", format!("{TOOLS}/client.sh")],
        "env": environment(check, &program.env)?, "envFrom": program.env_from, "volumeMounts": mounts,
        "resources": resources, "securityContext": security,
    });
    let spec = json!({
        "initContainers": [install], "containers": [client], "volumes": volumes,
        "serviceAccountName": check.service_account,
        "imagePullSecrets": program.pull_secrets, "enableServiceLinks": false, "terminationGracePeriodSeconds": 1,
        // Neither a taint nor node pressure evicts a client.
        "tolerations": [{"operator": "Exists"}], "priorityClassName": "system-node-critical",
    });
    let pod = decode(&json!({"metadata": {"namespace": check.namespace, "labels": labels}, "spec": spec}))?;
    refuse_selected(&pod, lookup)?;
    if let Some(account) = &check.service_account {
        lookup.require::<ServiceAccount>(account)?;
    }
    Ok(pod)
}

/// Escapes the text against the expansion of `$(NAME)` in a container's command and variables.
fn literal(text: &str) -> String {
    text.replace('$', "$$")
}

fn metadata(check: &DataCheck, token: &str, suffix: &str) -> ObjectMeta {
    ObjectMeta {
        name: Some(format!("trellis-chaos-data-{token}{suffix}")),
        namespace: Some(check.namespace.clone()),
        labels: selector(token).match_labels,
        ..ObjectMeta::default()
    }
}

fn selector(token: &str) -> LabelSelector {
    LabelSelector { match_labels: Some([(CLIENT_LABEL.to_owned(), token.to_owned())].into()), match_expressions: None }
}

fn environment(check: &DataCheck, login: &[EnvVar]) -> Result<Vec<Value>> {
    let mut env: Vec<Value> = login.iter().map(|variable| json!(variable)).collect();
    env.push(json!({"name": "TRELLIS_CHAOS_NODE_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}));
    for (name, value) in &check.env {
        env.push(match value {
            EnvValue::Text(text) => json!({"name": name, "value": literal(text)}),
            EnvValue::Variable(variable) => json!({"name": name, "value": literal(&credentials::value_of(variable)?)}),
            EnvValue::Secret { secret, key } => {
                json!({"name": name, "valueFrom": {"secretKeyRef": {"name": secret, "key": key}}})
            }
        });
    }
    Ok(env)
}

/// Only what a quota demands, because a client with requests could preempt the application.
fn resources(quotas: &[ResourceQuota]) -> ResourceRequirements {
    let limited = quotas.iter().filter_map(|quota| quota.spec.as_ref()?.hard.as_ref());
    let has = |name: &str| limited.clone().any(|hard| hard.contains_key(name));
    let mut resources = ResourceRequirements::default();
    for (name, request, limit) in [("cpu", "10m", "200m"), ("memory", "16Mi", "128Mi")] {
        let needs_limit = has(&format!("limits.{name}"));
        if needs_limit {
            resources.limits.get_or_insert_default().insert(name.to_owned(), Quantity(limit.to_owned()));
        }
        if needs_limit || has(name) || has(&format!("requests.{name}")) {
            resources.requests.get_or_insert_default().insert(name.to_owned(), Quantity(request.to_owned()));
        }
    }
    resources
}

/// Clients that a Service selects would receive the application's traffic.
fn refuse_selected(client: &Pod, lookup: &impl Lookup) -> Result<()> {
    let services = lookup.list::<Service>("")?;
    let Some(service) = services.iter().find(|service| objects::selects(service, client)) else { return Ok(()) };
    Err(Error::format("labels", format!("Service {} would select the client Pods", service.name())))
}

/// Lets the clients through the namespace's `existing` policies. No other Pod gains or loses access.
pub(super) fn policies(check: &DataCheck, token: &str, existing: &[NetworkPolicy]) -> Vec<NetworkPolicy> {
    let mut specs = Vec::new();
    let own = existing.iter().filter(|policy| !is_client(&policy.metadata)).filter_map(|policy| policy.spec.as_ref());
    let of_type = |kind: &'static str| own.clone().filter(move |spec| items(&spec.policy_types).any(|own| own == kind));
    if of_type("Egress").next().is_some() {
        specs.push(NetworkPolicySpec {
            pod_selector: Some(selector(token)),
            policy_types: Some(vec!["Egress".to_owned()]),
            egress: Some(vec![NetworkPolicyEgressRule::default()]),
            ingress: None,
        });
    }
    // A policy isolates the Pods that it selects, so each of these selects only Pods that are isolated already.
    for policy in of_type("Ingress") {
        let clients = NetworkPolicyPeer { pod_selector: Some(selector(token)), ..NetworkPolicyPeer::default() };
        let spec = NetworkPolicySpec {
            pod_selector: Some(policy.pod_selector.clone().unwrap_or_default()),
            policy_types: Some(vec!["Ingress".to_owned()]),
            ingress: Some(vec![NetworkPolicyIngressRule { from: Some(vec![clients]), ports: None }]),
            egress: None,
        };
        if !specs.contains(&spec) {
            specs.push(spec);
        }
    }
    let policy =
        |(index, spec)| NetworkPolicy { metadata: metadata(check, token, &format!("-{index}")), spec: Some(spec) };
    specs.into_iter().enumerate().map(policy).collect()
}

/// Deletes the objects of all data checks and hooks, also those of a test that was killed.
pub(crate) fn remove_all(api: &Client) -> Result<()> {
    remove::<DaemonSet>(api, CLIENT_LABEL)?;
    remove::<Pod>(api, CLIENT_LABEL)?;
    remove::<NetworkPolicy>(api, CLIENT_LABEL)
}

pub(super) fn remove_single_run(api: &Client, token: &str) -> Result<()> {
    let selector = format!("{CLIENT_LABEL}={token}");
    remove::<Pod>(api, &selector)?;
    remove::<NetworkPolicy>(api, &selector)
}

/// A DaemonSet's Pods go with it.
fn remove<T: Typed>(api: &Client, selector: &str) -> Result<()> {
    let mut objects = api.list::<T>("", selector)?;
    objects.retain(|object| items(&object.meta().owner_references).next().is_none());
    objects.iter().try_for_each(|object| api.delete::<T>(object.namespace(), object.name(), None))
}

/// Why a client Pod does not run, if the cluster says so.
pub(super) fn diagnose(token: &str, lookup: &impl Lookup) -> Option<String> {
    for pod in lookup.list::<Pod>(&format!("{CLIENT_LABEL}={token}")).ok()? {
        if let Some(why) = obstacle(&pod) {
            return Some(format!("the client Pod on {} cannot start: {why}", objects::node_of(&pod)));
        }
    }
    let events = lookup.list::<Event>("").ok()?;
    let is_ours = |event: &&Event| text(&event.type_) == "Warning" && text(&event.involved_object.name).contains(token);
    events.iter().rfind(is_ours).map(|event| format!("{}: {}", text(&event.reason), text(&event.message)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::objects::fixtures::typed;
    use crate::scenario::parse_data_check;

    fn check() -> DataCheck {
        parse_data_check("preset = 'etcd'\nservice = 'db'\nlabels = { app = 'db' }").unwrap()
    }

    #[test]
    fn policies_isolate_no_further_pod() {
        let policy = |kind: &str, app: &str| {
            typed(&json!({"spec": {"policyTypes": [kind], "podSelector": {"matchLabels": {"app": app}}}}))
        };
        assert!(policies(&check(), "t", &[]).is_empty());
        let added =
            policies(&check(), "t", &[policy("Ingress", "db"), policy("Ingress", "db"), policy("Egress", "web")]);
        let selected = Vec::from_iter(added.into_iter().map(|policy| policy.spec?.pod_selector?.match_labels));
        assert_eq!(json!(selected), json!([{CLIENT_LABEL: "t"}, {"app": "db"}]));
    }

    #[test]
    fn clients_have_only_the_resources_that_a_quota_demands() {
        assert_eq!(json!(resources(&[typed(&json!({"spec": {"hard": {"pods": "9"}}}))])), json!({}));
        let quota = json!({"spec": {"hard": {"cpu": "1", "limits.memory": "1Gi"}}});
        let expected = json!({"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "128Mi"}});
        assert_eq!(json!(resources(&[typed(&quota)])), expected);
    }

    #[test]
    fn labels_that_a_service_selects_are_refused() {
        let objects = vec![
            json!({"kind": "Namespace", "metadata": {"name": "default"}}),
            json!({"kind": "Service", "metadata": {"name": "db", "namespace": "default"},
                "spec": {"selector": {"app": "db"}}}),
        ];
        let error = client_pod(&check(), Program::default(), "t", &objects).unwrap_err();
        assert_eq!(error.to_string(), "labels: Service db would select the client Pods");
    }
}
