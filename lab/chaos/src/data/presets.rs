//! Derives a preset's client from a Service and its Pods: the image, the port and the credentials.

use trellis_model::k8s_openapi::{
    api::{
        core::v1::{
            ConfigMap, ConfigMapKeySelector, Container, ContainerPort, EnvVar, EnvVarSource, Pod, Secret,
            SecretKeySelector, Service, ServicePort,
        },
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::{program::Program, secrets::Lookup};
use crate::{
    Error, Result,
    driver::{Driver, Server},
    objects::{self, items, text},
    scenario::{DataCheck, Preset, PresetKind},
    workload::web,
};

const SENTINEL_PORT: u16 = 26379;
const DEFAULT_STREAM_REPLICAS: usize = 3;
const USER: &str = "TRELLIS_CHAOS_USER";
const PASSWORD: &str = "TRELLIS_CHAOS_PASSWORD";
const DATABASE: &str = "TRELLIS_CHAOS_DATABASE";

/// What a preset knows about its database.
struct Conventions {
    name: &'static str,
    /// Runs the database's own client program, if the driver needs one.
    script: Option<&'static str>,
    /// In order of preference.
    ports: &'static [u16],
    port_names: &'static [&'static str],
    /// The variables that the common images take them from. They are also tried as keys of a Secret.
    users: &'static [&'static str],
    passwords: &'static [&'static str],
    databases: &'static [&'static str],
}

fn conventions(kind: PresetKind) -> Conventions {
    match kind {
        PresetKind::Postgres => Conventions {
            name: "postgres",
            script: Some(include_str!("scripts/postgres.sh")),
            ports: &[5432],
            port_names: &["postgres"],
            users: &[
                "POSTGRES_USER",
                "POSTGRESQL_USERNAME",
                "PATRONI_SUPERUSER_USERNAME",
                "PGUSER_SUPERUSER",
                "PGUSER",
            ],
            passwords: &[
                "POSTGRES_PASSWORD",
                "POSTGRESQL_PASSWORD",
                "PATRONI_SUPERUSER_PASSWORD",
                "PGPASSWORD_SUPERUSER",
                "PGPASSWORD",
            ],
            databases: &["POSTGRES_DB", "POSTGRES_DATABASE", "POSTGRESQL_DATABASE"],
        },
        PresetKind::Redis => Conventions {
            name: "redis",
            script: None,
            ports: &[SENTINEL_PORT, 6379],
            port_names: &["sentinel", "redis"],
            users: &["REDIS_USERNAME"],
            passwords: &["REDIS_PASSWORD", "REDISCLI_AUTH"],
            databases: &[],
        },
        PresetKind::Mysql => Conventions {
            name: "mysql",
            script: Some(include_str!("scripts/mysql.sh")),
            ports: &[3306],
            port_names: &["mysql"],
            users: &["MARIADB_USER", "MYSQL_USER"],
            passwords: &[
                "MARIADB_PASSWORD",
                "MYSQL_PASSWORD",
                "MARIADB_ROOT_PASSWORD",
                "MYSQL_ROOT_PASSWORD",
                "MYSQL_PWD",
            ],
            databases: &["MARIADB_DATABASE", "MYSQL_DATABASE"],
        },
        PresetKind::Mongodb => Conventions {
            name: "mongo",
            script: Some(include_str!("scripts/mongodb.sh")),
            ports: &[27017],
            port_names: &["mongo"],
            users: &["MONGO_INITDB_ROOT_USERNAME", "MONGODB_ROOT_USER"],
            passwords: &["MONGO_INITDB_ROOT_PASSWORD", "MONGODB_ROOT_PASSWORD"],
            databases: &[],
        },
        PresetKind::Nats => Conventions {
            name: "nats",
            script: None,
            ports: &[4222],
            port_names: &["client"],
            users: &["NATS_USER", "NATS_USERNAME"],
            passwords: &["NATS_PASSWORD", "NATS_TOKEN"],
            databases: &[],
        },
        PresetKind::Rabbitmq => Conventions {
            name: "rabbitmq",
            script: None,
            ports: &[5672],
            port_names: &["amqp"],
            users: &["RABBITMQ_DEFAULT_USER", "RABBITMQ_USERNAME"],
            passwords: &["RABBITMQ_DEFAULT_PASS", "RABBITMQ_PASSWORD"],
            databases: &["RABBITMQ_DEFAULT_VHOST"],
        },
        PresetKind::Etcd => Conventions {
            name: "etcd",
            script: None,
            ports: &[2379],
            port_names: &["client"],
            users: &[],
            passwords: &["ETCD_ROOT_PASSWORD"],
            databases: &[],
        },
    }
}

pub(crate) fn listens_on(kind: PresetKind, port: u16) -> bool {
    conventions(kind).ports.contains(&port)
}

pub(super) fn program(check: &DataCheck, preset: &Preset, lookup: &impl Lookup) -> Result<Program> {
    let known = conventions(preset.kind);
    let invalid = |why: &str| Error::Format { what: format!("Service {}", preset.service), why: why.to_owned() };
    let service = lookup.require::<Service>(&preset.service)?;
    let is_headless = objects::cluster_ip(&service) == "None";
    let port = match (service_port(&service, preset.port, &known), preset.port) {
        (Some(port), _) => port.clone(),
        (None, given) if is_headless => {
            ServicePort { port: given.unwrap_or(known.ports[known.ports.len() - 1]).into(), ..ServicePort::default() }
        }
        (None, Some(given)) => return Err(invalid(&format!("it has no port {given}"))),
        (None, None) => return Err(invalid("it has no port")),
    };
    let pods = backends(&preset.service, lookup)?;
    let pod = pods.first().cloned().unwrap_or_default();
    let (container, target_port) = server(&pod, &port, &known);
    let uses_etcdctl = check.uses_etcdctl();
    let script = if uses_etcdctl { Some(include_str!("scripts/etcd.sh")) } else { known.script };
    let default_image = if script.is_some() { container.image.as_deref() } else { Some(web::IMAGE) };
    let Some(image) = preset.image.as_deref().or(default_image) else {
        return Err(invalid("it has no Pod to take the client's image from; check its selector, or set `image`"));
    };
    let is_sentinel = preset.options.master.is_some()
        || text(&port.name).contains("sentinel")
        || [port.port, target_port].contains(&SENTINEL_PORT.into());
    let number = if is_headless { target_port } else { port.port };
    let port = u16::try_from(number).map_err(|_| invalid("its port is out of range"))?;
    let mut options = preset.options.clone();
    if preset.kind == PresetKind::Nats {
        options.replicas.get_or_insert(pods.len().clamp(1, DEFAULT_STREAM_REPLICAS) as u32);
    }
    let (kind, model, probe_timeout) = (preset.kind, check.model, check.timeout / 3);
    let (name, keys, has_large_values) = (check.slug(), check.workload.keys, check.workload.value_size.is_some());
    let server =
        Server { kind, model, name, keys, has_large_values, port, is_headless, is_sentinel, options, probe_timeout };
    Ok(Program {
        image: image.to_owned(),
        functions: [&variables(check, preset, &server)?, include_str!("scripts/preset.sh"), script.unwrap_or("")]
            .concat(),
        driver: if uses_etcdctl { Driver::Commands } else { Driver::Preset(server) },
        env: login(check, preset, &container, lookup)?,
        env_from: Vec::new(),
        pull_secrets: items(&objects::pod_spec(&pod).image_pull_secrets).cloned().collect(),
    })
}

/// The assignments that precede the preset's scripts.
fn variables(check: &DataCheck, preset: &Preset, server: &Server) -> Result<String> {
    let variables = [
        ("_service", format!("{}.{}.svc", preset.service, check.namespace)),
        ("_service_port", server.port.to_string()),
        ("_headless", if server.is_headless { "yes" } else { "" }.to_owned()),
        ("_database", preset.database.clone().unwrap_or_default()),
        ("_name", check.slug()),
        ("_model", check.model.to_string()),
    ];
    let mut script = String::new();
    for (name, value) in variables {
        let word = shlex::try_quote(&value).map_err(|error| Error::format(name.trim_start_matches('_'), error))?;
        script += &format!("{name}={word}\n");
    }
    // The client program's own variable is last in the list, and takes precedence.
    if let Some(own) = conventions(preset.kind).passwords.iter().rfind(|name| check.env.contains_key(**name)) {
        script += &format!("{PASSWORD}=${{{PASSWORD}:-${own}}}\n");
    }
    Ok(script)
}

fn service_port<'a>(service: &'a Service, given: Option<u16>, known: &Conventions) -> Option<&'a ServicePort> {
    let ports = || items(&objects::service_spec(service).ports);
    if let Some(given) = given {
        return ports().find(|port| port.port == i32::from(given));
    }
    let preferred = known.ports.iter().zip(known.port_names).find_map(|(number, name)| {
        let number = i32::from(*number);
        let by_number = ports().find(|port| port.port == number || port.target_port == Some(IntOrString::Int(number)));
        by_number.or_else(|| ports().find(|port| text(&port.name).contains(name)))
    });
    preferred.or_else(|| ports().next())
}

/// Some of the Service's Pods. Its EndpointSlices also cover a Service without a selector.
fn backends(service: &str, lookup: &impl Lookup) -> Result<Vec<Pod>> {
    let mut pods = Vec::new();
    let slices = lookup.list::<EndpointSlice>(&format!("kubernetes.io/service-name={service}"))?;
    for endpoint in slices.iter().flat_map(|slice| &slice.endpoints).flatten() {
        if let Some(name) = endpoint.target_ref.as_ref().and_then(|target| target.name.as_ref())
            && pods.len() < DEFAULT_STREAM_REPLICAS
            && let Some(pod) = lookup.get::<Pod>(name)?
        {
            pods.push(pod);
        }
    }
    Ok(pods)
}

/// The container behind a Service's port, and the port's number there.
fn server(pod: &Pod, port: &ServicePort, known: &Conventions) -> (Container, i32) {
    let target = port.target_port.clone().unwrap_or(IntOrString::Int(port.port));
    let is_target = |own: &&ContainerPort| match &target {
        IntOrString::Int(number) => own.container_port == *number,
        IntOrString::String(name) => own.name.as_ref() == Some(name),
    };
    let containers = &objects::pod_spec(pod).containers;
    for container in containers {
        if let Some(found) = items(&container.ports).find(is_target) {
            return (container.clone(), found.container_port);
        }
    }
    let is_database = |container: &&Container| {
        let words = format!("{} {}", container.name, text(&container.image));
        words.contains(known.name) && !words.contains("exporter")
    };
    let number = if let IntOrString::Int(number) = target { number } else { port.port };
    (containers.iter().find(is_database).or(containers.first()).cloned().unwrap_or_default(), number)
}

/// The client's variables for the user, the password and the database.
fn login(check: &DataCheck, preset: &Preset, server: &Container, lookup: &impl Lookup) -> Result<Vec<EnvVar>> {
    let known = conventions(preset.kind);
    let mut user =
        preset.user.as_ref().map(|user| EnvVar { value: Some(user.replace('$', "$$")), ..EnvVar::default() });
    let password = match &check.secret {
        Some(secret) => {
            let keys: Vec<String> = lookup.secret(secret)?.into_keys().collect();
            let reference = |key: &String| secret_variable(secret, key);
            user = user.or(find_key(&keys, &["USERNAME", "USER"], known.users).map(reference));
            let only = keys.first().filter(|_| keys.len() == 1);
            let Some(key) = find_key(&keys, &["PASSWORD"], known.passwords).or(only) else {
                let why = format!("it has no key \"password\"; its keys are {keys:?}");
                return Err(Error::Format { what: format!("Secret {secret}"), why });
            };
            Some(reference(key))
        }
        // The check's own variable, such as PGPASSWORD, would be overridden.
        None if known.passwords.iter().chain(&["ETCDCTL_USER"]).any(|name| check.env.contains_key(*name)) => None,
        None => inherit(server, known.passwords, lookup)?,
    };
    if user.is_none() {
        user = inherit(server, known.users, lookup)?;
    }
    let database = inherit(server, known.databases, lookup)?;
    let mut env = Vec::new();
    for (name, source) in [(USER, user), (PASSWORD, password), (DATABASE, database)] {
        env.extend(source.map(|variable| EnvVar { name: name.to_owned(), ..variable }));
    }
    Ok(env)
}

/// The key `redis-password` matches the variable `REDIS_PASSWORD`.
fn find_key<'a>(keys: &'a [String], generic: &[&str], specific: &[&str]) -> Option<&'a String> {
    let mut names = generic.iter().chain(specific);
    names.find_map(|name| keys.iter().find(|key| key.to_uppercase().replace('-', "_") == *name))
}

/// The source of the first of these variables that the server's container has.
fn inherit(container: &Container, names: &[&str], lookup: &impl Lookup) -> Result<Option<EnvVar>> {
    for name in names {
        if let Some(variable) = items(&container.env).rfind(|variable| variable.name == *name) {
            return Ok(Some(variable.clone()));
        }
        for source in items(&container.env_from) {
            let Some(key) = name.strip_prefix(text(&source.prefix)) else { continue };
            if let Some(secret) = &source.secret_ref
                && let Some(data) = lookup.get::<Secret>(&secret.name)?.and_then(|found| found.data)
                && data.contains_key(key)
            {
                return Ok(Some(secret_variable(&secret.name, key)));
            }
            if let Some(map) = &source.config_map_ref
                && let Some(data) = lookup.get::<ConfigMap>(&map.name)?.and_then(|found| found.data)
                && data.contains_key(key)
            {
                return Ok(Some(config_map_variable(&map.name, key)));
            }
        }
    }
    Ok(None)
}

fn secret_variable(name: &str, key: &str) -> EnvVar {
    let selector = SecretKeySelector { name: name.to_owned(), key: key.to_owned(), optional: None };
    let source = EnvVarSource { secret_key_ref: Some(selector), ..EnvVarSource::default() };
    EnvVar { value_from: Some(source), ..EnvVar::default() }
}

fn config_map_variable(name: &str, key: &str) -> EnvVar {
    let selector = ConfigMapKeySelector { name: name.to_owned(), key: key.to_owned(), optional: None };
    let source = EnvVarSource { config_map_key_ref: Some(selector), ..EnvVarSource::default() };
    EnvVar { value_from: Some(source), ..EnvVar::default() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::scenario::{DataClient, parse_data_check};

    fn derive(fields: &str, service: &Value, containers: &Value) -> Result<Program> {
        let secret = |name: &str, data: Value| json!({"kind": "Secret", "metadata": {"name": name}, "data": data});
        let objects = vec![
            json!({"kind": "Service", "metadata": {"name": "db"}, "spec": service}),
            json!({"kind": "EndpointSlice", "endpoints": [{"targetRef": {"name": "gone"}}, {"targetRef": {"name": "db-0"}}]}),
            json!({"kind": "Pod", "metadata": {"name": "db-0"}, "spec": {"containers": containers}}),
            secret("server", json!({"POSTGRES_PASSWORD": ""})),
            secret("chart", json!({"redis-password": "", "other": ""})),
        ];
        let check = parse_data_check(fields).unwrap();
        let DataClient::Preset(preset) = &check.client else { panic!("{check:?}") };
        program(&check, preset, &objects)
    }

    #[test]
    fn the_image_and_the_login_come_from_the_container_behind_the_port() {
        let service = json!({"ports": [{"name": "metrics", "port": 9187}, {"name": "postgresql", "port": 80, "targetPort": "sql"}]});
        let containers = json!([
            {"image": "postgres-exporter"},
            {"image": "spilo", "ports": [{"name": "sql", "containerPort": 6432}],
                "env": [{"name": "POSTGRES_USER", "value": "app"}], "envFrom": [{"secretRef": {"name": "server"}}]},
        ]);
        let program = derive("preset = 'postgres'\nservice = 'db'", &service, &containers).unwrap();
        assert_eq!(program.image, "spilo");
        assert!(program.functions.contains("_service_port=80\n"));
        assert_eq!(json!(program.env[0]), json!({"name": USER, "value": "app"}));
        assert_eq!(
            json!(program.env[1])["valueFrom"]["secretKeyRef"],
            json!({"name": "server", "key": "POSTGRES_PASSWORD"})
        );

        let headless = json!({"clusterIP": "None", "ports": service["ports"]});
        let program = derive("preset = 'postgres'\nservice = 'db'", &headless, &containers).unwrap();
        assert!(program.functions.contains("_service_port=6432\n"));
    }

    #[test]
    fn sentinel_is_used_unless_the_port_says_otherwise() {
        let (service, containers) = (json!({"ports": [{"port": 6379}, {"port": 26379}]}), json!([{"image": "redis"}]));
        let derive = |more: &str| derive(&format!("preset = 'redis'\n{more}"), &service, &containers);
        let program = derive("service = 'db'\nsecret = 'chart'").unwrap();
        assert!(matches!(program.driver, Driver::Preset(Server { is_sentinel: true, .. })));
        assert_eq!(json!(program.env[0])["valueFrom"]["secretKeyRef"]["key"], "redis-password");
        assert!(matches!(
            derive("service = 'db:6379'").unwrap().driver,
            Driver::Preset(Server { is_sentinel: false, .. })
        ));
        assert_eq!(derive("service = 'db:1'").unwrap_err().to_string(), "Service db: it has no port 1");
        assert_eq!(derive("service = 'dv'").unwrap_err().to_string(), "Service dv: not found");
    }
}
