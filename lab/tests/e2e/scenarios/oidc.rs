//! Login with OpenID Connect against Vault's provider, with `trellis` and kubectl.

use std::collections::BTreeMap;

use trellis_lab::backend::Backend as _;

use crate::clients;
use crate::cluster::Cluster;
use crate::harness::{Outcome, Scenario};
use crate::own_lab::OwnLab;

pub const SCENARIOS: &[Scenario] = &[Scenario::new("oidc_login_through_vault", login).long()];

fn login(_: &mut Cluster) -> Outcome {
    let mut env = BTreeMap::new();
    for client in ["vault", "kubectl", "curl"] {
        match clients::find(client) {
            Ok(path) => env.insert(client.to_owned(), path.canonicalize().unwrap().display().to_string()),
            Err(why) => return Outcome::Skipped(why),
        };
    }
    let lab = OwnLab::up("oidc", "control_planes = 1\nworkers = 0");
    env.insert("contexts".to_owned(), lab.trellis(&["config", "view", "--raw", "-o", "json"]).ok());
    let output = lab.lab.run("n1", &["timeout", "300", "sh", "-c", include_str!("oidc.sh")], &env).unwrap();
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    Outcome::Passed
}
