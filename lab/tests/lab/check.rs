//! `--check`, which starts nothing.

use std::process::Command;

#[test]
fn topologies_and_scenarios_are_checked_without_a_lab() {
    let folder = tempfile::tempdir().unwrap();
    let check = |command: &str, text: &str| {
        let file = folder.path().join("file.toml");
        std::fs::write(&file, text).unwrap();
        let mut lab = Command::new(env!("CARGO_BIN_EXE_trellis-lab"));
        lab.env("TRELLIS_LAB_DIR", folder.path().join("labs")).env("TRELLIS_LAB_OFFLINE", "1");
        let output = lab.args(command.split(' ')).arg(file).output().unwrap();
        (output.status.success(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let kill = |node: &str| format!("[[fault]]\nkind = 'kill'\nnode = '{node}'\nat = '1s'\nduration = '1s'\n");
    std::fs::write(folder.path().join("broken.yaml"), "a: [").unwrap();
    for (command, text, is_valid, words) in [
        ("up --check -f", "control_planes = 1\nworkers = 1", true, "n1, n2\n"),
        ("up --check -f", "memory = 2", true, "the minimum of 128 MiB"),
        ("up --check -f", "wrokers = 1", false, "wrokers"),
        ("up --check -f", "", false, "empty"),
        ("chaos run --check", &kill("n5"), true, "5 nodes"),
        ("chaos run --check", &format!("manifests = ['broken.yaml']\n{}", kill("n5")), false, "broken.yaml"),
        ("chaos run --check --fresh --workers 1", &kill("n5"), false, "n5"),
    ] {
        let (succeeded, output) = check(command, text);
        assert!(succeeded == is_valid && output.contains(words), "{command} of {text:?}: {output}");
    }
    assert!(!folder.path().join("labs").exists());
}
