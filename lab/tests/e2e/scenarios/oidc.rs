//! Login with OpenID Connect against Vault's provider, with `trellis` and kubectl.

use std::collections::BTreeMap;

use trellis_lab_core::backend::Backend as _;

use crate::clients;
use crate::cluster::Cluster;
use crate::harness::{Outcome, Scenario};
use crate::own_lab::OwnLab;

pub const SCENARIOS: &[Scenario] = &[Scenario::new("oidc_login_through_vault", login).long()];

fn login(_: &mut Cluster) -> Outcome {
    let programs = match ["vault", "kubectl", "curl"].map(clients::find).into_iter().collect::<Result<Vec<_>, _>>() {
        Ok(programs) => programs,
        Err(why) => return Outcome::Skipped(why),
    };
    let lab = OwnLab::up("oidc", "control_planes = 1\nworkers = 0");
    let mut env = BTreeMap::new();
    for program in programs {
        let on_node = lab.lab.add_program(&program).unwrap();
        env.insert(program.file_name().unwrap().display().to_string(), on_node.display().to_string());
    }
    env.insert("contexts".to_owned(), lab.trellis(&["config", "view", "--raw", "-o", "json"]).ok());
    let output = lab.lab.run("n1", &["timeout", "300", "sh", "-c", include_str!("oidc.sh")], &env).unwrap();
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    Outcome::Passed
}
