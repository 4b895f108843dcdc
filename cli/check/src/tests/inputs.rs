//! Files, folders and kustomizations: what is not read is listed, and never passes.

use trellis_cli_core::manifest::program::RunError;

use super::*;

/// A kustomize that prints this text, or fails with this message. There is no helm.
struct Kustomize<'a>(Result<&'a str, &'a str>);

impl Tools for Kustomize<'_> {
    fn kustomize(&mut self, _: &Path) -> Result<String, BuildError> {
        self.0.map(str::to_owned).map_err(|message| BuildError::Run("kustomize", RunError::Failed(message.to_owned())))
    }

    fn helm(&mut self, _: &[OsString]) -> Result<String, BuildError> {
        Err(BuildError::NoHelm)
    }

    fn unpack(&mut self, _: &Path) -> Result<String, BuildError> {
        Err(BuildError::NoHelm)
    }
}

fn skipped<'a>(report: &'a Report, root: &Path) -> Vec<(&'a str, Reason)> {
    let prefix = format!("{}/", root.display());
    report.skipped.iter().map(|one| (one.origin.strip_prefix(&prefix).unwrap(), one.reason)).collect()
}

#[test]
fn a_file_that_is_no_plain_manifest_is_skipped() {
    let image = |name: &str| deployment("", "").replace("image: web", name);
    for (name, content, reason) in [
        ("a.yaml", object("v1", "Secret", "data: {a: 'ENC[x]'}, sops: {version: '3'}"), Reason::Encrypted),
        ("a.yaml", "$ANSIBLE_VAULT;1.1;AES256\n3132".to_owned(), Reason::Encrypted),
        ("a.yaml.age", "x".to_owned(), Reason::Encrypted),
        ("a.yaml", "{{- if .Values.on }}\napiVersion: v1\nkind: Pod\n{{- end }}".to_owned(), Reason::Templated),
        ("a.yaml", image("image: '{{ .Values.image }}'"), Reason::Templated),
        ("a.yaml", image("image: 'web:${TAG}'"), Reason::Templated),
        ("a.yaml", deployment("", "args: ['{{ .Values.flag }}']"), Reason::Templated),
        ("a.yaml.j2", deployment("", ""), Reason::Templated),
        ("Chart.yaml", "{apiVersion: v2, name: web}".to_owned(), Reason::Chart),
        ("web-1.0.0.tgz", String::new(), Reason::Chart),
        ("a.yaml", "releases: [{chart: ./web}]".to_owned(), Reason::Chart),
        ("fleet.yaml", "helm: {}".to_owned(), Reason::Chart),
        ("a.yaml", "replicas: 2".to_owned(), Reason::NotKubernetes),
        ("a.yaml", "- hosts: [all".to_owned(), Reason::NotKubernetes),
        ("a.yaml", "# nothing".to_owned(), Reason::NotKubernetes),
        ("a.yaml", object("k3d.io/v1alpha5", "Simple", ""), Reason::NotKubernetes),
        ("README.md", deployment("", ""), Reason::OtherFile),
    ] {
        let root = folder(&[(name, &content)]);
        let report = checked_folder(root.path());
        assert_eq!((skipped(&report, root.path()), report.verdict()), (vec![(name, reason)], None), "{content}");
    }
}

#[test]
fn a_mistake_that_hides_objects_is_an_error() {
    let pod = "apiVersion: v1\nkind: Pod\nmetadata: {name: a}\n";
    for (name, content, message) in [
        ("a.yaml", format!("{pod}{pod}"), "`---` missing"),
        ("a.yaml", format!("[{}]", deployment("", "")), "an array of objects"),
        ("a.yaml", format!("{pod}spec: {{args: [\"echo ${{HOME}}\"]}}\n  x: ["), "line"),
        ("kustomization.yaml", "resources: [a.yaml".to_owned(), "line"),
        ("Kustomization", "resources: [a.yaml".to_owned(), "line"),
    ] {
        let report = checked_folder(folder(&[(name, &content)]).path());
        assert!(matches!(&report.errors[..], [error] if error.message.contains(message)), "{content}: {report:?}");
    }
}

#[test]
fn a_compose_file_is_an_error_unless_manifests_lie_beside_it() {
    let compose = ("compose.yaml", "services: {web: {image: 'web:${TAG}'}}");
    let report = checked_folder(folder(&[compose]).path());
    assert!(matches!(&report.errors[..], [error] if error.message.contains("kompose")), "{report:?}");

    let root = folder(&[compose, ("web.yaml", &deployment("", ""))]);
    let report = checked_folder(root.path());
    assert_eq!(skipped(&report, root.path()), [("compose.yaml", Reason::NotKubernetes)]);
    assert_eq!(report.verdict(), Some(Verdict::Unchanged));
    assert!(report.text(true).contains("Docker Compose file"), "{report:?}");
}

#[test]
fn scripts_are_no_templates_and_a_broken_manifest_is_an_error() {
    let script = deployment("", "args: ['echo ${HOME} {{.Name}}']");
    assert_eq!(checked(&[&script]).verdict(), Some(Verdict::Unchanged));
    let report = checked(&[&deployment("", ""), "apiVersion: v1\nkind: [Pod\nscript: echo ${HOME}"]);
    assert_eq!((report.objects.len(), report.errors.len(), report.verdict()), (1, 1, Some(Verdict::CannotRun)));

    let root = folder(&[]);
    std::fs::write(root.path().join("binary.yaml"), b"a: \xff").unwrap();
    std::fs::write(root.path().join("secret.yaml"), b"\0GITCRYPT\0\xff").unwrap();
    std::os::unix::fs::symlink(".", root.path().join("loop")).unwrap();
    let report = checked_folder(root.path());
    assert_eq!(skipped(&report, root.path()), [("loop", Reason::Special), ("secret.yaml", Reason::Encrypted)]);
    assert!(report.errors[0].message.contains("invalid UTF-8"), "{report:?}");
    assert!(Inputs::read(&sources(&root.path().join("absent"))).is_err());
}

#[test]
fn a_list_from_a_cluster_reports_each_workload_once() {
    let owned = |name: &str, owner: &str| {
        let owners = format!("[{{apiVersion: apps/v1, kind: Deployment, name: {owner}, uid: u, controller: true}}]");
        let metadata =
            format!("{{name: {name}, namespace: default, uid: p, resourceVersion: '7', ownerReferences: {owners}}}");
        format!("{{apiVersion: v1, kind: Pod, metadata: {metadata}, spec: {{containers: [{{name: c, image: web}}]}}}}")
    };
    let items = [deployment("", ""), owned("child", "a"), owned("orphan", "b"), object("v1", "Node", "")];
    let report = checked(&[&format!("{{apiVersion: v1, kind: List, items: [{}]}}", items.join(", "))]);
    let names: Vec<&str> = report.objects.iter().map(|object| object.name.as_str()).collect();
    assert_eq!((names, report.skipped.len(), report.has_gaps()), (vec!["a", "orphan"], 2, false));
    assert_eq!(report.verdict(), Some(Verdict::Unchanged), "{report:?}");
}

#[test]
fn only_outermost_kustomizations_are_built_and_only_from_local_files() {
    let web = deployment("", "");
    let root = folder(&[
        ("base/kustomization.yaml", "{namespace: shop, resources: [web.yaml]}"),
        ("base/web.yaml", &web),
        ("cycle/kustomization.yaml", "resources: [.]"),
        ("prod/kustomization.yaml", "{resources: [../base], patches: [{path: patch.yaml}]}"),
        ("prod/patch.yaml", &object("apps/v1", "Deployment", "spec: {replicas: 2}")),
        (
            "remote/kustomization.yaml",
            "{resources: ['https://example.org/a.yaml', claim.yaml], secretGenerator: [{envs: [absent.env]}]}",
        ),
        ("remote/claim.yaml", &claim("")),
    ]);
    let mut tools = FakeTools::printing(&web);
    let report = checked_with(root.path(), &mut tools);
    let [prod, remote] = &tools.runs[..] else { panic!("{:?}", tools.runs) };
    assert!(prod.contains("patch.yaml") && remote.contains("claim.yaml"), "{prod} {remote}");
    assert!(!remote.contains("https") && !remote.contains("absent.env"), "{remote}");
    let gaps = ["remote/kustomization.yaml", "cycle/kustomization.yaml"].map(|name| (name, Reason::Kustomization));
    assert_eq!(skipped(&report, root.path()), gaps);
    assert_eq!(
        report.skipped[0].detail,
        "built without https://example.org/a.yaml (remote; -k DIR downloads it), absent.env (not found)"
    );
    assert_eq!((report.objects.len(), report.verdict()), (2, Some(Verdict::Unchanged)));

    let report = checked_folder(root.path());
    for unpatched in ["prod/patch.yaml", "base/web.yaml"] {
        assert!(skipped(&report, root.path()).contains(&(unpatched, Reason::Patch)), "{report:?}");
    }
    assert!(report.text(true).contains("Deployment shop/a has patches that were not applied"), "{report:?}");
    assert_eq!((report.objects.len(), report.errors.len(), report.verdict()), (1, 1, Some(Verdict::CannotRun)));
}

#[test]
fn what_a_gitops_tool_patches_or_takes_from_elsewhere_does_not_pass() {
    let flux = |spec: &str| object("kustomize.toolkit.fluxcd.io/v1", "Kustomization", &format!("spec: {{{spec}}}"));
    let argo = |source: &str| object("argoproj.io/v1alpha1", "Application", &format!("spec: {{source: {{{source}}}}}"));
    let socket = "patches: [{patch: '[{op: add, value: {hostPath: {path: /run/docker.sock}}}]'}]";
    for (applier, passed, not_checked, verdict) in [
        (flux("path: ./web"), 1, 0, Verdict::NeedsStep),
        (flux("path: ./web, namePrefix: b"), 0, 2, Verdict::NeedsStep),
        (argo("path: web, kustomize: {nameSuffix: b}"), 0, 2, Verdict::NeedsStep),
        (argo("path: web, plugin: {}"), 0, 2, Verdict::NeedsStep),
        (flux("path: ./absent"), 1, 1, Verdict::NeedsStep),
        (flux("path: ./web, patches: [{target: {kind: Service}}]"), 1, 1, Verdict::NeedsStep),
        (flux("path: ./web, components: [../extra]"), 0, 2, Verdict::NeedsStep),
        (flux(&format!("path: ./web, {socket}")), 0, 2, Verdict::CannotRun),
        (argo(&format!("path: web, kustomize: {{{socket}}}")), 0, 2, Verdict::CannotRun),
        (argo("path: web, repoURL: 'https://example.org/me/home'"), 1, 0, Verdict::NeedsStep),
        (argo("path: web, repoURL: 'https://example.org/other'"), 1, 1, Verdict::NeedsStep),
    ] {
        let config = (".git/config", "\turl = git@example.org:me/home.git");
        let root = folder(&[config, ("cluster/a.yaml", &applier), ("web/a.yaml", &deployment("", ""))]);
        let report = checked_folder(root.path());
        let found = (report.summary.workloads.unchanged, report.summary.not_checked, report.verdict());
        assert_eq!(found, (passed, not_checked, Some(verdict)), "{applier}");
    }
}

#[test]
fn the_limits_hold_for_all_files_together() {
    let aliases = format!("{{a: &a {}, b: [{}]}}", "x".repeat(100_000), "*a,".repeat(800));
    let report = checked_folder(folder(&[("1.yaml", &aliases), ("2.yaml", &aliases), ("3.yaml", &aliases)]).path());
    let [error] = &report.errors[..] else { panic!("{report:?}") };
    assert!(error.origin.ends_with("2.yaml") && error.message.contains("128 MiB in total"), "{error:?}");
    assert!(checked(&[&"{},".repeat(3_500_000)]).errors[0].message.contains("1024 MiB of memory"));
}

#[test]
fn an_object_that_the_store_refuses_for_its_size_cannot_run() {
    let args = format!("args: [&a {}, {}]", "x".repeat(10_000), "*a,".repeat(160));
    for manifest in [deployment("", &args), object("x.example/v1", "X", &args)] {
        assert_eq!(first_rules(&checked(&[&manifest])), "invalid");
    }
}

fn flux_applying(spec: &str) -> String {
    object("kustomize.toolkit.fluxcd.io/v1", "Kustomization", &format!("spec: {{{spec}}}"))
}

#[test]
fn a_base_that_a_gitops_tool_applies_is_also_built_alone() {
    for (path, builds) in [("prod", 1), ("apps/base", 2), ("apps", 2)] {
        let root = folder(&[
            ("a.yaml", &flux_applying(&format!("path: {path}"))),
            ("apps/base/kustomization.yaml", "resources: []"),
            ("prod/kustomization.yaml", "resources: [../apps/base]"),
        ]);
        let report = checked_with(root.path(), &mut FakeTools::printing(&deployment("", "")));
        assert_eq!(report.summary.workloads.unchanged, builds, "{path}");
    }
}

#[test]
fn an_object_is_checked_in_the_namespace_that_it_is_applied_to() {
    let flux = |namespace: &str| flux_applying(&format!("path: web, targetNamespace: {namespace}"));
    let argo = "spec: {source: {path: web}, destination: {namespace: shop}}";
    for (applier, namespace) in [
        (flux("shop"), Some("shop")),
        (object("argoproj.io/v1alpha1", "Application", argo), Some("shop")),
        (format!("{}\n---\n{}", flux("shop"), flux("blog")), None),
    ] {
        let report = checked_folder(folder(&[("a.yaml", &applier), ("web/a.yaml", &deployment("", ""))]).path());
        let found = report.objects.iter().find(|one| one.workload).map(|one| one.namespace.as_str());
        assert_eq!((found, report.has_gaps()), (namespace, namespace.is_none()), "{applier}");
    }
}

#[test]
fn a_kustomization_that_cannot_be_applied_does_not_pass() {
    let web = deployment("", "");
    for (second, builds, verdict) in [
        ("../absent", true, Verdict::CannotRun),
        ("web.yaml", false, Verdict::CannotRun),
        ("https://example.invalid/a.yaml", false, Verdict::CannotRun),
        ("git@example.invalid:a/b", true, Verdict::Unchanged),
    ] {
        let root = folder(&[("kustomization.yaml", &format!("resources: [web.yaml, '{second}']")), ("web.yaml", &web)]);
        let mut kustomize = Kustomize(if builds { Ok(web.as_str()) } else { Err("duplicate id") });
        let inputs = Inputs::read_with(&sources(root.path()), &mut kustomize).unwrap();
        assert_eq!(check(inputs, &new_cluster(), &[], "default").verdict(), Some(verdict), "{second}");
    }
}

#[test]
fn a_base_that_was_left_out_is_named_once_for_all_its_overlays() {
    let overlay = "{resources: ['https://example.invalid/a.yaml'], patches: [{patch: x}]}";
    let root = folder(&[("a/kustomization.yaml", overlay), ("b/kustomization.yaml", overlay)]);
    for (failure, is_quoted) in [("no matches for Id ConfigMap", false), ("malformed YAML", true)] {
        let stdin = Some(Input { origin: "first".to_owned(), text: deployment("", "") });
        let inputs =
            Inputs::read_with(&Sources { stdin, ..sources(root.path()) }, &mut Kustomize(Err(failure))).unwrap();
        let report = check(inputs, &new_cluster(), &[], "default");
        let text = report.text(false);
        assert!(text.contains("a/kustomization.yaml and 1 more: ") && text.contains("(first)"), "{text}");
        assert_eq!((text.matches("example.invalid").count(), text.contains(failure)), (1, is_quoted), "{text}");
        assert_eq!(report.text(true).matches("example.invalid").count(), 2);
    }
}
