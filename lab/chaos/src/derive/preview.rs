//! `--dry-run`: the requests that a test would send, found without sending any.

use serde_json::{Value, json};
use trellis_model::{AnyObject, Resource};

use super::{
    Candidate, Subject, Trial,
    checks::{Chooser, Permission, Prober, Refusal},
    ports::{self, Port},
    require_writes,
};
use crate::{
    Result,
    application::sources,
    backend::ChaosTarget,
    client::Fetched,
    cluster::Client,
    dependencies::Graph,
    objects::{Objects, Workload},
    report::printable,
    runner,
    scenario::{Scenario, manifest},
};

/// An application in which every request succeeds.
struct Assumed;

impl Prober for Assumed {
    fn get(&self, _: &Port, _: &str) -> Option<Fetched> {
        Some(Fetched { status: 200, ..Fetched::default() })
    }

    fn sample(&self, _: &Candidate) -> Result<Vec<Trial>, Refusal> {
        Ok(Vec::new())
    }
}

impl Subject {
    /// One line for each request that the test may send.
    pub fn preview(&self, lab: &dyn ChaosTarget) -> Result<Vec<String>> {
        let deployment = self.deployment(lab.topology())?;
        let api = Client::open(lab)?;
        let mut older = runner::list_objects(lab, &api)?;
        older.extend(runner::list_claims(lab, &api)?);
        let graph = Graph(with_manifests(&older, &deployment)?);
        let workloads = self.workloads(&deployment, &graph.0, &older)?;
        let ports = ports::all(&graph, |workload| workloads.contains(workload));
        let permission = self.permission(lab, &workloads, &graph, &older);
        let mut lines = Vec::from_iter(ports.iter().map(|port| format!("a connection to {}", port.authority())));
        for candidate in self.candidates(&Chooser { graph: &graph, prober: &Assumed, permission }, &ports)? {
            let unused = candidate.omitted.as_ref().map(|why| format!("; not a check: {why}")).unwrap_or_default();
            lines.push(printable(&format!("{}: {}{unused}", candidate.name(), candidate.reason)));
        }
        self.command_image.workload(&workloads)?;
        for (when, _) in &self.hooks {
            lines.push(format!("the command of --{when}, from one Pod"));
        }
        if self.writes.is_some() {
            require_writes(permission)?;
            lines.push("the commands of --write and --read, from a Pod on each node".to_owned());
        }
        lines.push("the redirects of each home page, within its Service".to_owned());
        if permission == Permission::Writes {
            lines.push("/openapi.json, and links and forms that it or the pages offer".to_owned());
        }
        Ok(lines)
    }
}

/// Adds the new objects of the scenario's manifests, and one Ready Pod for each new workload.
pub(crate) fn with_manifests(older: &Objects, scenario: &Scenario) -> Result<Objects> {
    let mut all = older.clone();
    let decode = |kind: &str, object: &Value| {
        AnyObject::decode(Resource::from_resource_name(kind)?, object.to_string().as_bytes()).ok()
    };
    for mut object in sources::objects(scenario)?.iter().cloned() {
        let workload = manifest::name_of(&object);
        let Workload { kind, namespace, name } = &workload;
        if name.is_empty() || older.workload(&workload).is_some() {
            continue;
        }
        object["metadata"]["namespace"] = json!(namespace);
        object["metadata"]["uid"] = json!(workload.to_string());
        if kind == "Service"
            && let Some(Value::Object(spec)) = object.get_mut("spec")
        {
            spec.entry("clusterIP").or_insert(json!("192.0.2.2"));
        }
        all.extend(decode(kind, &object).filter(|_| kind != "Pod"));
        let Some(template) = object.pointer(if kind == "Pod" { "" } else { "/spec/template" }) else { continue };
        let mut spec = template["spec"].clone();
        for claim in object["spec"]["volumeClaimTemplates"].as_array().into_iter().flatten() {
            let volume = claim["metadata"]["name"].as_str().unwrap_or_default();
            let mut volumes = spec["volumes"].as_array().cloned().unwrap_or_default();
            volumes.push(json!({"name": volume, "persistentVolumeClaim": {"claimName": format!("{volume}-{name}-0")}}));
            if let Value::Object(fields) = &mut spec {
                fields.insert("volumes".to_owned(), volumes.into());
            }
        }
        let pod = json!({
            "metadata": {
                "name": name, "namespace": namespace, "uid": format!("Pod of {workload}"),
                "labels": template["metadata"]["labels"],
                "ownerReferences": [{"kind": kind, "name": name, "controller": true}],
            },
            "spec": spec,
            "status": {"podIP": "192.0.2.1", "conditions": [{"type": "Ready", "status": "True"}]},
        });
        all.extend(decode("Pod", &pod));
    }
    Ok(all)
}
