//! The README, the tutorial and the examples, run as written, with images pulled through the relay.

use std::{fs, path::Path};

use crate::{
    clients,
    cluster::{Cluster, Ran},
    harness::Outcome,
    images,
    internet::{Internet, repository},
};

const DASHBOARD: &str = "trellis-lab dashboard";
const CHAOS: &str = "trellis-lab chaos ";
const REDIS_IMAGE: &str = "redis:7.0";
const ETCD_IMAGE: &str = "quay.io/coreos/etcd:v3.5.21";
const PYTHON_IMAGE: &str = "python:3.11-slim";

/// The `$ ` lines of a page's `console` blocks, each with the output shown below it.
fn commands(page: &str) -> Vec<(&str, Vec<&str>)> {
    let mut found: Vec<(&str, Vec<&str>)> = Vec::new();
    for block in page.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => found.push((command, Vec::new())),
                None => found.last_mut().unwrap().1.push(line),
            }
        }
    }
    found
}

/// Words with a digit are generated names, addresses and ages, which differ between runs.
fn matches(shown: &str, actual: &str) -> bool {
    let (shown, actual): (Vec<&str>, Vec<&str>) =
        (shown.split_whitespace().collect(), actual.split_whitespace().collect());
    let varies = |word: &str| word.contains(|c: char| c.is_ascii_digit());
    shown.len() == actual.len() && shown.iter().zip(&actual).all(|(shown, actual)| shown == actual || varies(shown))
}

/// kubectl does not name the revision that it rolls back to, nor before 1.34 the Namespace that it deletes from.
fn without_details(line: &str) -> &str {
    [" to revision ", " from default namespace"].iter().find_map(|tail| line.split_once(tail)).map_or(line, |cut| cut.0)
}

pub fn readme(_: &mut Cluster) -> Outcome {
    match serve_counter_images() {
        Ok(internet) => run_page(&internet, "README.md"),
        Err(why) => return Outcome::Skipped(why),
    }
    Outcome::Passed
}

pub fn counter_example(_: &mut Cluster) -> Outcome {
    let internet = match serve_counter_images() {
        Ok(internet) => internet,
        Err(why) => return Outcome::Skipped(why),
    };
    internet.sh("trellis-lab up").ok();
    run_page(&internet, "examples/counter/README.md");
    Outcome::Passed
}

/// `Err` is the reason to skip a scenario.
fn serve_counter_images() -> Result<Internet, String> {
    if let Some(why) = images::missing(&images::ETCD) {
        return Err(why);
    }
    let internet = Internet::start()?;
    internet.push(PYTHON_IMAGE, &images::python(PYTHON_IMAGE)?);
    internet.push(ETCD_IMAGE, &images::etcd(ETCD_IMAGE));
    Ok(internet)
}

/// Runs every command of a page's code blocks, and checks its exit code and the verdict that is shown below it.
/// A verdict that stands before all commands is that of the first test that passes.
fn run_page(internet: &Internet, path: &str) {
    let page = fs::read_to_string(repository().join(path)).unwrap();
    assert!(page.contains("```text\n"), "{path} shows no verdict");
    let mut output = String::new();
    let mut blocks = page.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap()).peekable();
    let opening = blocks.next_if(|(language, _)| *language == "text");
    let mut first_pass = None;
    for (language, text) in blocks {
        if language == "text" {
            eprint!("{output}");
            assert_verdict(text, &output);
            continue;
        }
        // `make test-vm-chaos` runs this block.
        if text.starts_with("make vagrant ") {
            continue;
        }
        // `make test` would run the test suite inside one of its own tests.
        for line in text.lines().filter(|line| !line.starts_with("make test ")) {
            output = run_checked(internet, line);
            if first_pass.is_none() && output.lines().any(|printed| printed.starts_with("PASSED: ")) {
                first_pass = Some(output.clone());
            }
        }
    }
    if let Some((_, verdict)) = opening {
        assert_verdict(verdict, &first_pass.expect("no test has passed"));
    }
}

fn run_checked(internet: &Internet, line: &str) -> String {
    let ran = run_line(internet, line);
    let expected_code = i32::from(line.contains("# exits with 1"));
    assert!(ran.code == expected_code && !ran.stderr.contains("Warning"), "$ {line}\n{ran:?}");
    if line.starts_with("make lab ") {
        let status = internet.sh("trellis-lab status -o json").ok();
        assert_eq!(status.matches("\"off\"").count(), 1, "the README says that one node stays off: {status}");
    }
    if ran.stdout.starts_with("http://127.0.0.1:") {
        internet.eventually(&format!("curl -sS --max-time 15 {}", ran.stdout.trim()), "Visit number ");
    }
    ran.stdout
}

/// Compares the headline and the outage. The other lines depend on where the Pods run, and on the order of the kills.
fn assert_verdict(shown: &str, output: &str) {
    let is_headline = |line: &str| line.starts_with("FAILED: ") || line.starts_with("PASSED: ");
    let is_stable = |line: &&str| is_headline(line) || line.contains("down until the node returned");
    let stable: Vec<&str> = shown.lines().filter(is_stable).collect();
    assert!(!stable.is_empty(), "no verdict in {shown}");
    for line in stable {
        assert!(output.lines().any(|actual| starts_alike(line, actual)), "no {line:?} in {output}");
    }
}

/// Compares the first sentence, of which a page may show only the start.
fn starts_alike(shown: &str, actual: &str) -> bool {
    let shown = shown.split_inclusive(". ").next().unwrap_or_default();
    let start: Vec<&str> = actual.split_whitespace().take(shown.split_whitespace().count()).collect();
    matches(shown, &start.join(" "))
}

/// On the lab that the README leaves, which has network disks.
pub fn tutorial(_: &mut Cluster) -> Outcome {
    let mut internet = match Internet::start() {
        Ok(internet) => internet,
        Err(why) => return Outcome::Skipped(why),
    };
    let mut unsupported = images::missing(&images::REDIS);
    if unsupported.is_none() {
        internet.push(REDIS_IMAGE, &images::redis(REDIS_IMAGE));
    }
    if run_line(&internet, "make lab").ok().contains("unsynced writes survive") {
        unsupported = Some("the nodes have no disks of their own".to_owned());
    } else {
        internet.sh("trellis-lab storage network").ok();
    }
    run_tutorial(&mut internet, None, |command| unsupported.is_none() || !command.starts_with(CHAOS));
    unsupported.map_or(Outcome::Passed, |why| Outcome::Skipped(format!("the chaos tests did not run: {why}")))
}

pub fn tutorial_with_kubectl(_: &mut Cluster) -> Outcome {
    let (kubectl, mut internet) = match clients::find("kubectl").and_then(|kubectl| Ok((kubectl, Internet::start()?))) {
        Ok(found) => found,
        Err(why) => return Outcome::Skipped(why),
    };
    internet.sh("trellis-lab up && mkdir $HOME/.kube && trellis config kubeconfig >$HOME/.kube/config").ok();
    run_tutorial(&mut internet, Some(&kubectl), |command| command != DASHBOARD && !command.starts_with(CHAOS));
    Outcome::Passed
}

/// Runs a line as it is, with two exceptions, because the programs under test are built already and on the `PATH`:
/// `export PATH=` does nothing, and `make TARGET` runs only the `trellis-lab` commands of the target's recipe.
fn run_line(internet: &Internet, line: &str) -> Ran {
    if line == "export PATH=$PWD/target/debug:$PATH" {
        return internet.sh("true");
    }
    let Some(target) = line.strip_prefix("make ").and_then(|rest| rest.split_whitespace().next()) else {
        return internet.sh(line);
    };
    let makefile = fs::read_to_string(repository().join("Makefile")).unwrap();
    let from_target = makefile.lines().skip_while(|line| !line.starts_with(&format!("{target}: ##")));
    let recipe = from_target.skip(1).take_while(|line| line.starts_with('\t'));
    let arguments = recipe.filter_map(|line| line.strip_prefix("\t@$(BIN)/trellis-lab -n $(NAME) "));
    let commands: Vec<String> = arguments.map(|arguments| format!("trellis-lab {arguments}")).collect();
    assert!(!commands.is_empty(), "`make {target}` does not run trellis-lab");
    internet.sh(&commands.join(" && "))
}

/// With `kubectl`, that program takes the place of `trellis`.
fn run_tutorial(internet: &mut Internet, kubectl: Option<&Path>, is_included: impl Fn(&str) -> bool) {
    let page = fs::read_to_string(repository().join("docs/start/tutorial.md")).unwrap();
    let commands = commands(&page);
    assert!(commands.len() > 20, "{commands:?}");
    let lab_name = internet.sh("printf %s $TRELLIS_LAB").ok();
    let compared = if kubectl.is_some() { without_details } else { str::trim };
    for (command, shown) in commands.into_iter().filter(|(command, _)| is_included(command)) {
        if command == DASHBOARD {
            check_dashboard(internet);
            continue;
        }
        let ran = match kubectl.zip(command.strip_prefix("trellis ")) {
            Some((kubectl, arguments)) => internet.sh(&format!("'{}' {arguments}", kubectl.display())),
            None => run_line(internet, command),
        };
        assert!(ran.code == 0 && !ran.stderr.contains("Warning"), "$ {command}\n{ran:?}");
        let stdout = ran.stdout.replace(&lab_name, "lab");
        // Progress lines depend on timing.
        for line in shown.iter().filter(|line| !line.starts_with("Waiting for ")) {
            let found = stdout.lines().any(|actual| matches(compared(line), compared(actual)));
            assert!(found, "$ {command}\nno {line:?} in {ran:?}");
        }
        if stdout.starts_with("http://127.0.0.1:") {
            internet.eventually(&format!("curl -sS --max-time 15 {}", stdout.trim()), "from hello-");
        }
    }
}

/// It keeps running, as in a second terminal. The dashboard's own scenarios click its buttons.
fn check_dashboard(internet: &mut Internet) {
    internet.spawn(&format!("{DASHBOARD} >$DIR/dashboard-url"));
    internet.eventually("cat $DIR/dashboard-url", "http://127.0.0.1:");
    internet.eventually("curl -fsS --max-time 15 $(cat $DIR/dashboard-url)", "<title>Trellis</title>");
    let state = "curl -fsSN --max-time 1 $(cat $DIR/dashboard-url)api/state";
    internet.eventually(state, "Pod/default/hello-");
}

/// What the examples' comments promise: a command and a part of its output.
const PROMISES: &[(&str, &str)] = &[
    ("trellis exec adapter -c exporter -- wget -qO- http://127.0.0.1:9113/metrics", "nginx_http_requests_total"),
    ("trellis logs ambassador -c app", "the backend answered"),
    ("trellis logs configuration", "hello from configuration\ncolor=green\npassword\n"),
    ("trellis logs init -c render", "rendered before nginx started"),
    ("trellis exec sidecar -c refresh -- wget -qO- http://127.0.0.1", "UTC"),
    ("trellis exec policy-allowed -- timeout 5 wget -qO- http://policy-server", "Welcome to nginx!"),
    ("trellis exec policy-denied -- sh -c 'timeout 2 wget -qO- http://policy-server || echo denied'", "denied"),
    ("trellis exec probes -- rm -f /www/ready; trellis get pod probes", "0/1"),
    ("trellis exec probes -- rm -f /www/healthy; trellis get pod probes -o json", "\"restartCount\": 1"),
];

fn assert_no_cause(internet: &Internet) {
    // A wrongly blamed exit would become a past one while this waits.
    let blame = "grep -B2 -A8 -E 'Cause|[(]past[)]' $DIR/why";
    internet.eventually(&format!("(trellis why && trellis why -A) >$DIR/why && ! {blame} && echo HEALTHY"), "HEALTHY");
}

pub fn examples(_: &mut Cluster) -> Outcome {
    let internet = match Internet::start() {
        Ok(internet) => internet,
        Err(why) => return Outcome::Skipped(why),
    };
    internet.sh("trellis-lab up --control-planes 1 --workers 1").ok();
    let applied = internet.sh("for file in examples/*.yaml; do trellis apply -f $file || exit; done");
    assert!(applied.code == 0 && applied.stderr.is_empty(), "{applied:?}");
    internet.sh("trellis wait --for=condition=Ready pod --all --timeout=110s").ok();
    assert_no_cause(&internet);
    for (command, expected) in PROMISES {
        internet.eventually(command, expected);
    }
    internet.sh("trellis-lab stop --grace-period 2 && trellis-lab start --all").ok();
    internet.eventually("trellis exec sidecar -c refresh -- echo running", "running");
    internet.sh("trellis wait --for=condition=Ready pod --all --timeout=110s").ok();
    assert_no_cause(&internet);
    Outcome::Passed
}

/// Also checks that the lab's guide quotes the example as it is.
pub fn pytest_example(_: &mut Cluster) -> Outcome {
    let guide = fs::read_to_string(repository().join("docs/lab/lab.md")).unwrap();
    let (quoted, _) = guide.split_once("```python\n").unwrap().1.split_once("```").unwrap();
    let example = fs::read_to_string(repository().join("examples/pytest/test_failover.py")).unwrap();
    assert!(example.contains(quoted), "the guide's test differs from the example:\n{quoted}");

    let internet = match Internet::start() {
        Ok(internet) => internet,
        Err(why) => return Outcome::Skipped(why),
    };
    if internet.sh("/usr/bin/python3 -c 'import pytest'").code != 0 {
        return Outcome::Skipped("python3-pytest is not installed".to_owned());
    }
    let ran = internet.sh("/usr/bin/python3 -B -m pytest -p no:cacheprovider examples/pytest");
    assert!(ran.code == 0 && ran.stdout.contains("1 passed"), "{ran:?}");
    Outcome::Passed
}
