//! Runs the cases of `table.toml`, each in a Namespace of its own. That file describes their format.

use std::sync::Mutex;
use std::time::Duration;
use std::{fs, thread};

use serde::Deserialize;
use trellis_lab_core::base::wait;
use trellis_lab_core::cluster::workload::image::{Entry, Kind};
use trellis_proto::patience::stretched;

use crate::cluster::{Cluster, LIMIT};
use crate::harness::{Outcome, Scenario};
use crate::images::{self, Builder};
use crate::scenarios::ecosystem::{TRAEFIK, install_traefik};

pub const SCENARIOS: &[Scenario] = &[Scenario::new("why_explains_the_table_of_mistakes", run).long()];

/// Relative to the package. It is read at run time, so that editing a case needs no build.
const TABLE: &str = "tests/e2e/scenarios/why/table.toml";
const MIN_MISTAKES: usize = 60;
const CASES_AT_ONCE: usize = 8;
/// Each attempt starts the CLI, which competes with the cluster for the processors.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const CURL: &str = "/usr/bin/curl";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    template: String,
    defaults: toml::Table,
    case: Vec<toml::Table>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Case {
    name: String,
    image: String,
    container: String,
    sidecars: String,
    pod: String,
    deployment: String,
    service: String,
    objects: String,
    check: String,
    why: String,
    /// Absent for a healthy example.
    expect: Option<Expected>,
    #[serde(default)]
    recreate: Vec<String>,
    #[serde(default)]
    run_fix: bool,
    needs_exec: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Expected {
    reason: String,
    code: Option<String>,
    cause: String,
    fix: String,
}

#[derive(Deserialize)]
struct Report {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    reason: String,
    code: Option<String>,
    cause: String,
    details: Vec<String>,
    fix: String,
}

#[derive(Deserialize)]
struct Survey {
    problems: Vec<serde::de::IgnoredAny>,
}

#[derive(Clone, Copy)]
enum Version {
    Wrong,
    Right,
}

impl Expected {
    fn is_met_by(&self, finding: &Finding) -> bool {
        let names_cause = finding.details.iter().chain([&finding.cause]).any(|line| line.contains(&self.cause));
        let has_code = self.code.is_none() || self.code == finding.code;
        self.reason == finding.reason && has_code && names_cause && finding.fix.contains(&self.fix)
    }
}

struct Trial<'a> {
    cluster: &'a Cluster,
    template: &'a str,
    case: &'a Case,
    namespace: String,
}

impl Trial<'_> {
    fn trellis(&self, words: &str) -> Result<String, String> {
        let mut args: Vec<&str> = words.split_whitespace().collect();
        if args[0] != "-n" {
            args.splice(..0, ["-n", &self.namespace]);
        }
        let ran = self.cluster.trellis(&args);
        if ran.code == 0 { Ok(ran.stdout) } else { Err(format!("trellis {words}: {}{}", ran.stdout, ran.stderr)) }
    }

    fn manifest(&self, version: Version) -> String {
        let case = self.case;
        let mut text = self.template.to_owned();
        for (placeholder, value) in [
            ("%image%", &case.image),
            ("%container%", &case.container),
            ("%sidecars%", &case.sidecars),
            ("%pod%", &case.pod),
            ("%deployment%", &case.deployment),
            ("%service%", &case.service),
            ("%objects%", &case.objects),
            ("%namespace%", &self.namespace),
        ] {
            text = text.replace(placeholder, value);
        }
        while let Some((before, rest)) = text.split_once("<<") {
            let (choice, after) = rest.split_once(">>").unwrap();
            let (wrong, right) = choice.split_once('|').unwrap();
            text = [before, if matches!(version, Version::Wrong) { wrong } else { right }, after].concat();
        }
        text
    }

    /// Returns the manifest's file.
    fn apply(&self, version: Version) -> Result<String, String> {
        let file = self.cluster.folder().join(format!("{}.yaml", self.namespace)).display().to_string();
        fs::write(&file, self.manifest(version)).unwrap();
        self.trellis(&format!("apply -f {file}")).map(|_| file)
    }

    fn works(&self) -> Result<(), String> {
        self.trellis("rollout status deployment/app --timeout=3s")?;
        self.trellis(&self.case.check).map(drop)
    }

    /// The first finding, if it is the expected one.
    fn diagnose(&self, expected: &Expected) -> Result<Finding, String> {
        let output = self.trellis(&format!("why {} -o json", self.case.why))?;
        let report: Report = serde_json::from_str(&output).unwrap();
        report.findings.into_iter().next().filter(|finding| expected.is_met_by(finding)).ok_or(output)
    }

    /// A user who may read logs, but not exec, learns nothing about the container's files.
    fn check_hidden_from_viewer(&self, words: &str) -> Result<(), String> {
        let user = &self.namespace;
        let config = self.cluster.folder().join(format!("{user}.json")).display().to_string();
        self.trellis(&format!("auth create-user {user} --context-out {config}"))?;
        self.trellis(&format!("create rolebinding viewer --clusterrole=view --user={user}"))?;
        let output = eventually("the viewer's report", || {
            let output = self.trellis(&format!("why {} --config {config}", self.case.why))?;
            if output.contains("you may not exec") { Ok(output) } else { Err(output) }
        })?;
        if output.contains(words) { Err(format!("a viewer sees {words:?}: {output}")) } else { Ok(()) }
    }

    fn fix(&self, finding: &Finding) -> Result<(), String> {
        for object in &self.case.recreate {
            self.trellis(&format!("delete {object}"))?;
        }
        self.apply(Version::Right)?;
        if self.case.run_fix {
            for command in finding.fix.split('`').filter_map(|quoted| quoted.strip_prefix("trellis ")) {
                self.trellis(command)?;
            }
            // The old Pod's crashes would still be reported.
            self.trellis("rollout restart deployment/app")?;
        }
        Ok(())
    }

    fn check(&self) -> Result<(), String> {
        if let Some(expected) = &self.case.expect {
            let finding = eventually(&format!("{expected:?}"), || self.diagnose(expected))?;
            eprintln!("{}\n  Cause: {}\n  Fix:   {}", self.case.name, finding.cause, finding.fix);
            eventually("the mistake's symptom", || self.works().err().ok_or_else(|| "it works".to_owned()))?;
            if let Some(words) = &self.case.needs_exec {
                self.check_hidden_from_viewer(words)?;
            }
            self.fix(&finding)?;
        }
        eventually("a working application without findings", || {
            self.works()?;
            let output = self.trellis("why -o json")?;
            let survey: Survey = serde_json::from_str(&output).unwrap();
            if survey.problems.is_empty() { Ok(()) } else { Err(output) }
        })
    }

    fn run(&self) -> Result<(), String> {
        let file = self.apply(Version::Wrong)?;
        let result = self.check();
        result.and(self.trellis(&format!("delete -f {file} --wait=false --ignore-not-found")).map(drop))
    }
}

fn eventually<T>(what: &str, attempt: impl Fn() -> Result<T, String>) -> Result<T, String> {
    let paced = || attempt().inspect_err(|_| thread::sleep(RETRY_PAUSE));
    wait::until(what, stretched(LIMIT).clamp(2 * LIMIT, 4 * LIMIT), paced).map_err(|error| error.to_string())
}

/// A web server on port 8080 that is started by `/app/server`.
fn shop(tag: &str, server: &[u8], mode: u32) -> Builder {
    Builder::new(&format!("localhost/shop:{tag}"))
        .entry(Entry { path: "app/server".into(), mode, owner: 0, kind: Kind::File(server.to_vec()) })
        .file("/www/index.html", "open\n")
        .file("/etc/shop/defaults.conf", "currency=EUR\n")
        .entry(Entry::folder("var/cache/shop", 0))
        .command("/app/server")
}

fn import_images(cluster: &Cluster) {
    let server = "#!/bin/sh\nexec httpd -f -p \"${LISTEN:-8080}\" -h /www \"$@\"\n";
    let api = r#"#!/bin/sh
cd /var/run/secrets/kubernetes.io/serviceaccount || exit
exec curl -fsS -o /dev/null --cacert ca.crt -H "Authorization: Bearer $(cat token)" "https://kubernetes.default.svc$1"
"#;
    let dynamic = fs::read(CURL).unwrap();
    // Itanium, for which no emulator can be installed.
    let mut foreign = dynamic.clone();
    foreign[18] = 50;
    let all = [
        shop("1", server.as_bytes(), 0o755),
        shop("latest", server.as_bytes(), 0o755),
        shop("api", server.as_bytes(), 0o755).program(CURL).entry(Entry::text("bin/api", 0o755, api)),
        shop("mode-644", server.as_bytes(), 0o644),
        shop("crlf", server.replace('\n', "\r\n").as_bytes(), 0o755),
        shop("dynamic", &dynamic, 0o755),
        shop("foreign", &foreign, 0o755),
    ];
    images::import(cluster, &all);
}

fn run(cluster: &mut Cluster) -> Outcome {
    if let Some(why) = images::missing(&[CURL]) {
        return Outcome::Skipped(why);
    }
    let Table { template, defaults, case } = toml::from_str(&fs::read_to_string(TABLE).unwrap()).unwrap();
    let with_defaults = |own: toml::Table| defaults.clone().into_iter().chain(own).collect::<toml::Table>();
    let mut cases: Vec<Case> = case.into_iter().map(|own| with_defaults(own).try_into().unwrap()).collect();
    assert!(cases.iter().filter(|case| case.expect.is_some()).count() >= MIN_MISTAKES);
    if let Ok(names) = std::env::var("TRELLIS_WHY_CASES") {
        cases.retain(|case| names.split(',').any(|name| name == case.name));
        assert!(!cases.is_empty(), "TRELLIS_WHY_CASES names no case");
    }
    let cluster = &*cluster;
    cluster.wait_all_nodes_ready();
    let traefik = match install_traefik(cluster) {
        Ok(file) => file,
        Err(why) => return Outcome::Skipped(why),
    };
    cluster.apply("traefik.yaml", TRAEFIK);
    cluster.trellis(&["-n", "edge", "expose", "pod", "traefik", "--port=8000"]).ok();
    import_images(cluster);

    let (queue, failed) = (Mutex::new(cases.iter()), Mutex::new(Vec::new()));
    let next = || queue.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..CASES_AT_ONCE {
            scope.spawn(|| {
                while let Some(case) = next() {
                    let trial = Trial { cluster, template: &template, case, namespace: format!("why-{}", case.name) };
                    if let Err(error) = trial.run() {
                        eprintln!("{} FAILED: {error}", case.name);
                        failed.lock().unwrap().push(case.name.as_str());
                    }
                }
            });
        }
    });
    cluster
        .trellis(&[
            "delete",
            "--ignore-not-found",
            "-f",
            cluster.folder().join("traefik.yaml").to_str().unwrap(),
            "--wait=false",
        ])
        .ok();
    fs::remove_file(traefik).unwrap();
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "{} of {} cases failed: {}", failed.len(), cases.len(), failed.join(","));
    Outcome::Passed
}
