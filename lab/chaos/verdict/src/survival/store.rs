//! Recognizes a database or a broker that has no persistent volume.

use trellis_model::k8s_openapi::{
    api::core::v1::{Container, Service},
    apimachinery::pkg::util::intstr::IntOrString,
};

use crate::{
    dependencies::Graph,
    impact::Storage,
    objects::{self, Workload, items, text},
    preset::{PresetKind, preset_of_image},
    run::Store,
};

/// Each server's programs and its usual port.
const SERVERS: [(PresetKind, &[&str], u16); 7] = [
    (PresetKind::Postgres, &["postgres", "pg_ctl", "pg_ctlcluster", "patroni"], 5432),
    (PresetKind::Mysql, &["mysqld", "mariadbd", "mysqld_safe", "mariadbd-safe"], 3306),
    (PresetKind::Mongodb, &["mongod"], 27017),
    (PresetKind::Etcd, &["etcd"], 2379),
    (PresetKind::Redis, &["redis-server", "valkey-server", "keydb-server"], 6379),
    (PresetKind::Nats, &["nats-server"], 4222),
    (PresetKind::Rabbitmq, &["rabbitmq-server"], 5672),
];

impl Store {
    /// `None` if the workload is no known store, or has a persistent volume.
    pub fn of(graph: &Graph, workload: &Workload) -> Option<Self> {
        let pod = objects::ready_pods(&graph.0, workload).next()?;
        let has_ephemeral_claim = objects::volumes(pod).any(|volume| volume.ephemeral.is_some());
        if Storage::of(pod, None) != Storage::Temporary {
            return None;
        }
        let containers = &objects::pod_spec(pod).containers;
        let services = graph.0.of::<Service>().filter(|service| objects::selects(service, pod));
        let ports = services.flat_map(|service| items(&objects::service_spec(service).ports));
        let targets = ports.map(|port| port.target_port.clone().unwrap_or(IntOrString::Int(port.port)));
        let served: Vec<u16> = targets.filter_map(|target| objects::port_number(&target, containers)).collect();
        let (container, kind) = containers.iter().find_map(|one| Some((one, server_in(one, &served)?)))?;
        let on_disk = objects::volumes(pod)
            .filter(|volume| volume.empty_dir.as_ref().is_some_and(|directory| text(&directory.medium).is_empty()));
        let mut names = on_disk.map(|volume| &volume.name);
        let is_mounted = names.any(|name| items(&container.volume_mounts).any(|mount| mount.name == *name));
        Some(Self { kind, has_empty_dir: is_mounted || has_ephemeral_claim })
    }
}

/// A client may use the server's image, and a proxy its port, so it takes two of the image, the program and the port.
fn server_in(container: &Container, served: &[u16]) -> Option<PresetKind> {
    let of_image = preset_of_image(text(&container.image));
    let arguments = items(&container.command).chain(items(&container.args));
    // The arguments of a server's own entrypoint are options.
    let runs_default =
        container.command.is_none() && items(&container.args).next().is_none_or(|one| one.starts_with('-'));
    let words = arguments.flat_map(|argument| argument.split([' ', '\n', '\t', ';', '&', '(']));
    let programs: Vec<&str> =
        words.filter(|word| !word.contains(':')).filter_map(|word| word.rsplit('/').next()).collect();
    let (kind, ..) = SERVERS.into_iter().find(|(kind, names, port)| {
        let has_image = of_image == Some(*kind);
        let runs_it = (has_image && runs_default) || programs.iter().any(|program| names.contains(program));
        if served.contains(port) { has_image || runs_it } else { has_image && runs_it && !served.is_empty() }
    })?;
    Some(kind)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::objects::{
        Objects,
        fixtures::{pod, service},
    };

    #[test]
    fn a_server_is_told_from_its_clients_and_proxies() {
        let kind = |container: Value, port: u16| {
            let mut pod = pod("a", "n1");
            pod["spec"]["containers"] = json!([container]);
            let mut service = service();
            service["spec"]["ports"] = json!([{"port": port}]);
            let graph = Graph(Objects::with([pod, service]));
            Store::of(&graph, &Workload::new("Deployment", "default", "web")).map(|store| store.kind)
        };
        let running = |image: &str, line: &str| json!({"image": image, "command": ["sh", "-c", line]});
        assert_eq!(kind(json!({"image": "postgres:16", "args": ["-p", "80"]}), 80), Some(PresetKind::Postgres));
        assert_eq!(kind(running("postgres:16", "/start.sh"), 5432), Some(PresetKind::Postgres));
        assert_eq!(kind(running("app", "initdb; exec /usr/bin/postgres"), 5432), Some(PresetKind::Postgres));
        assert_eq!(kind(running("redis:7", "exec redis-server --port 7000"), 7000), Some(PresetKind::Redis));
        assert_eq!(kind(running("redis:7", "exec httpd -f"), 8080), None);
        assert_eq!(kind(running("pgbouncer", "pgbouncer postgres://db/postgres"), 5432), None);
        assert_eq!(kind(json!({"image": "haproxy"}), 6379), None);
    }
}
