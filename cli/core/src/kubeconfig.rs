//! A context as a kubeconfig, for kubectl and other Kubernetes clients.

mod entries;
mod file;
mod key;
pub mod merge;
mod text;

use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use trellis_proto::client::ClusterContext;
use trellis_proto::identity::MEMBER_SERVER_NAME;

use crate::error::CliError;

/// The version of the protocol between kubectl and `trellis auth credential`.
pub const EXEC_API_VERSION: &str = "client.authentication.k8s.io/v1";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A kubeconfig whose cluster, user and context are all called `name`. `config` is the file that has the context.
pub fn document(config: &Path, name: &str, context: &ClusterContext, server: &str) -> Result<Value, CliError> {
    let user = if crate::login::is_used_by(context) {
        exec_plugin(config, name).map_err(CliError::local)?
    } else {
        json!({
            "client-certificate-data": STANDARD.encode(&context.certificate),
            "client-key-data": STANDARD.encode(key::to_sec1(&context.key).as_deref().unwrap_or(&context.key)),
        })
    };
    Ok(json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": name,
        "clusters": [{"name": name, "cluster": {
            "server": server,
            "tls-server-name": MEMBER_SERVER_NAME,
            "certificate-authority-data": STANDARD.encode(&context.ca),
        }}],
        "users": [{"name": name, "user": user}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name, "namespace": context.namespace}}],
    }))
}

fn exec_plugin(config: &Path, name: &str) -> std::io::Result<Value> {
    let (program, config) = (std::env::current_exe()?, std::path::absolute(config)?);
    Ok(json!({"exec": {
        "apiVersion": EXEC_API_VERSION,
        "command": program.to_string_lossy(),
        "args": ["auth", "credential", format!("--config={}", config.display()), format!("--context={name}")],
        "interactiveMode": "IfAvailable",
    }}))
}

/// Checks the value of `--server`.
pub fn parse_server(text: &str) -> Result<String, String> {
    match text.strip_prefix("https://") {
        Some(rest) if !rest.is_empty() && !rest.contains(char::is_whitespace) => Ok(text.to_owned()),
        _ => Err("expected https://HOST:PORT".to_owned()),
    }
}

/// The one server that a kubeconfig can name: a lab's API port, or else the first member that accepts a connection.
pub fn server(endpoints: &[String]) -> Result<String, CliError> {
    let members = || endpoints.iter().filter(|endpoint| endpoint.starts_with("https://"));
    let lab = endpoints.iter().find_map(|endpoint| lab_url(endpoint));
    lab.or_else(|| members().find(|url| accepts(url)).or(members().next()).cloned()).ok_or_else(|| {
        CliError::Local(
            "the context has only unix socket endpoints, which kubectl cannot use: pass --server https://HOST:6443, \
             or for a lab run `trellis-lab up --if-missing`"
                .into(),
        )
    })
}

/// The URL of a lab's API port.
fn lab_url(endpoint: &str) -> Option<String> {
    let file = crate::lab::directory_of(endpoint)?.join("api-port.url");
    parse_server(std::fs::read_to_string(file).ok()?.trim()).ok()
}

fn accepts(url: &str) -> bool {
    let addresses = url.trim_start_matches("https://").trim_end_matches('/').to_socket_addrs();
    addresses.is_ok_and(|mut all| all.any(|address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_server_is_a_member_that_is_up() {
        let (up, down) = (TcpListener::bind("127.0.0.1:0").unwrap(), trellis_test_support::ports::reserve().unwrap());
        let endpoints = [down, up.local_addr().unwrap()].map(|address| format!("https://{address}"));
        assert_eq!(server(&endpoints).unwrap(), endpoints[1]);
        assert_eq!(server(&endpoints[..1]).unwrap(), endpoints[0]);
    }

    #[test]
    fn the_server_of_a_lab_is_its_api_port() {
        let lab = tempfile::tempdir().unwrap();
        let endpoints = [format!("unix://{}/nodes/n1/run/api.sock", lab.path().display())];
        assert!(server(&endpoints).unwrap_err().to_string().contains("--server"));
        std::fs::write(lab.path().join("api-port.url"), "https://127.0.0.1:40000\n").unwrap();
        assert_eq!(server(&endpoints).unwrap(), "https://127.0.0.1:40000");
    }
}
