//! The environment variables that tell a container about Services, such as `REDIS_SERVICE_HOST`. Pure.
use k8s_openapi::api::core::v1::Service;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};

/// The most bytes of such variables. The kernel limits the size of a process's environment.
const MAX_BYTES: usize = 512 * 1024;

/// The parts of a Service that its variables are made of.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ServiceAddress {
    /// The ClusterIP.
    pub ip: IpAddr,
    ports: Box<[Port]>,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
struct Port {
    name: Box<str>,
    protocol: Box<str>,
    number: u16,
}

impl ServiceAddress {
    /// `None` for headless and ExternalName Services, which have no variables.
    pub fn of(service: &Service) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        let ports = spec.ports.iter().flatten().filter_map(|port| {
            Some(Port {
                name: port.name.as_deref().unwrap_or_default().into(),
                protocol: port.protocol.as_deref().unwrap_or("TCP").into(),
                number: port.port.try_into().ok()?,
            })
        });
        Some(Self { ip: spec.cluster_ip.as_deref()?.parse().ok()?, ports: ports.collect() })
    }

    /// Kubernetes' own variables, then those in the style of Docker links.
    fn variables(&self, name: &str) -> Vec<(String, String)> {
        let prefix = variable_name(name);
        let mut all = Vec::new();
        let mut add = |suffix: &str, value: String| all.push((format!("{prefix}_{suffix}"), value));
        let url = |port: &Port| format!("{}://{}", port.protocol.to_lowercase(), SocketAddr::new(self.ip, port.number));
        add("SERVICE_HOST", self.ip.to_string());
        if let Some(first) = self.ports.first() {
            add("SERVICE_PORT", first.number.to_string());
            add("PORT", url(first));
        }
        for port in &self.ports {
            if !port.name.is_empty() {
                add(&format!("SERVICE_PORT_{}", variable_name(&port.name)), port.number.to_string());
            }
            let link = format!("PORT_{}_{}", port.number, port.protocol);
            add(&link, url(port));
            add(&format!("{link}_PROTO"), port.protocol.to_lowercase());
            add(&format!("{link}_PORT"), port.number.to_string());
            add(&format!("{link}_ADDR"), self.ip.to_string());
        }
        all
    }
}

fn variable_name(name: &str) -> String {
    name.replace('-', "_").to_ascii_uppercase()
}

/// The variables of these named Services.
pub fn variables<'a>(
    services: impl Iterator<Item = (&'a str, &'a ServiceAddress)>,
) -> Result<Vec<(String, String)>, String> {
    let mut bytes = 0;
    let within_limit = |(name, value): (String, String)| {
        bytes += name.len() + value.len() + 2;
        if bytes <= MAX_BYTES {
            return Ok((name, value));
        }
        Err(format!(
            "the environment variables for the Services of this namespace exceed {} KiB; \
             set enableServiceLinks: false in the Pod's spec",
            MAX_BYTES / 1024
        ))
    };
    services.flat_map(|(name, service)| service.variables(name)).map(within_limit).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    fn redis() -> ServiceAddress {
        let ports = json!([{"name": "db", "port": 6379}, {"name": "my-stats", "port": 81, "protocol": "UDP"}]);
        let service = json!({"spec": {"clusterIP": "10.96.0.11", "ports": ports}});
        ServiceAddress::of(&serde_json::from_value(service).unwrap()).unwrap()
    }

    #[test]
    fn an_ipv6_cluster_ip_has_brackets_only_in_urls() {
        let service = ServiceAddress { ip: "fd43::b".parse().unwrap(), ..redis() };
        let all = std::collections::BTreeMap::from_iter(service.variables("db"));
        assert_eq!(all["DB_SERVICE_HOST"], "fd43::b");
        assert_eq!(all["DB_PORT"], "tcp://[fd43::b]:6379");
    }

    #[test]
    fn variables_are_those_of_kubernetes() {
        let all = variables([("redis-primary", &redis())].into_iter()).unwrap();
        let lines: Vec<String> = all
            .iter()
            .map(|(name, value)| format!("{}={value}", name.strip_prefix("REDIS_PRIMARY_").unwrap()))
            .collect();
        let expected = [
            "SERVICE_HOST=10.96.0.11",
            "SERVICE_PORT=6379",
            "PORT=tcp://10.96.0.11:6379",
            "SERVICE_PORT_DB=6379",
            "PORT_6379_TCP=tcp://10.96.0.11:6379",
            "PORT_6379_TCP_PROTO=tcp",
            "PORT_6379_TCP_PORT=6379",
            "PORT_6379_TCP_ADDR=10.96.0.11",
            "SERVICE_PORT_MY_STATS=81",
            "PORT_81_UDP=udp://10.96.0.11:81",
            "PORT_81_UDP_PROTO=udp",
            "PORT_81_UDP_PORT=81",
            "PORT_81_UDP_ADDR=10.96.0.11",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn too_many_services_are_an_error_that_names_the_remedy() {
        let error = variables(std::iter::repeat_n(("redis", &redis()), 5000)).unwrap_err();
        assert!(error.contains("enableServiceLinks: false"), "{error}");
    }
}
