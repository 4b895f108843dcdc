//! Runs `grpc_clients.py`: the manual's error table, deadlines, keep-alives and watches, with grpcurl and grpcio.

use std::{env, process::Command};

use crate::{
    clients,
    cluster::{Cluster, LIMIT, run},
    harness::{Outcome, Scenario},
    internet::repository,
    own_lab::OwnLab,
};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("grpcurl_and_grpcio_see_the_documented_errors", test).long()];

const PYTHON: &str = "/usr/bin/python3";

fn test(_: &mut Cluster) -> Outcome {
    // `make test-long` installs it next to the clients.
    let path = env::var_os("TRELLIS_CLIENTS_PATH").unwrap_or_default();
    let mut cached = env::split_paths(&path).map(|bin| bin.join("../../grpcurl-1.9/bin/grpcurl"));
    let grpcurl = match cached.find(|program| program.is_file()).map_or_else(|| clients::find("grpcurl"), Ok) {
        Ok(program) => program,
        Err(why) => return Outcome::Skipped(why),
    };
    if !Command::new(PYTHON).args(["-c", "import grpc, google.protobuf"]).status().is_ok_and(|exit| exit.success()) {
        return Outcome::Skipped("python3-grpcio or python3-protobuf is not installed".to_owned());
    }
    let lab = OwnLab::up_with("grpc", &["--control-planes", "3", "--workers", "0"]);
    let scratch = tempfile::tempdir().unwrap();
    let mut script = Command::new(PYTHON);
    script.arg(repository().join("lab/tests/e2e/scenarios/grpc_clients.py"));
    script.arg(grpcurl).arg(lab.command("").get_program()).arg(repository().join("docs/reference/api.md"));
    script.env("TRELLIS_LAB", &lab.name).env("TRELLIS_CONFIG", lab.folder().join("contexts.json"));
    eprint!("{}", run(script.current_dir(&scratch), LIMIT * 5).ok());
    Outcome::Passed
}
