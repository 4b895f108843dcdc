//! Which chart is rendered with which values. An end-to-end scenario runs the real helm.

use super::*;

const CHART: (&str, &str) = ("charts/web/Chart.yaml", "{apiVersion: v2, name: web, version: 1.2.0}");
const TEMPLATE: (&str, &str) = ("charts/web/templates/a.yaml", "{{ .Values.a }}");
const IN_GIT: &str = "chart: {spec: {chart: ./charts/web, sourceRef: {kind: GitRepository, name: a}}}";

fn flux(spec: &str) -> String {
    object("helm.toolkit.fluxcd.io/v2", "HelmRelease", &format!("spec: {{targetNamespace: shop, {spec}}}"))
}

fn published(name: &str, version: &str) -> String {
    flux(&format!(
        "chart: {{spec: {{chart: {name}, version: {version}, sourceRef: {{kind: HelmRepository, name: a}}}}}}"
    ))
}

fn argo(source: &str) -> String {
    let spec = format!("spec: {{destination: {{namespace: shop}}, sources: [{{{source}}}, {{ref: git}}]}}");
    object("argoproj.io/v1alpha1", "Application", &spec)
}

#[test]
fn a_chart_in_the_input_is_rendered_with_its_releases_values() {
    let secret = object("v1", "Secret", "data: {values.yaml: YTogMQ==}, stringData: {list: 'x,y'}");
    let from = "valuesFrom: [{kind: Secret, name: a}, {kind: Secret, name: a, valuesKey: list, targetPath: b}]";
    let files = "valueFiles: [$git/prod.yaml, ../../prod.yaml], parameters: [{name: b, value: '2', forceString: true}]";
    for (release, arguments) in [
        (flux(&format!("{IN_GIT}, {from}, values: {{a: 2}}")), r#"{"a":1} --values {"a":2} --set=b=x\,y -- shop-a "#),
        (published("web", "1.x"), "--namespace=shop "),
        (argo(&format!("path: charts/web, helm: {{{files}}}")), r#"{"a":3} --values {"a":3} --set-string=b=2 -- a "#),
        (argo("chart: web, targetRevision: 1.2.0, helm: {releaseName: --debug}"), " -- --debug "),
    ] {
        let root =
            folder(&[CHART, TEMPLATE, ("apps/a.yaml", &release), ("secret.yaml", &secret), ("prod.yaml", "a: 3")]);
        let mut tools = FakeTools::printing(&format!("{}\n---\n{release}", deployment("", "")));
        let report = checked_with(root.path(), &mut tools);
        assert!(matches!(&tools.runs[..], [run] if run.contains(arguments)), "{release}: {:?}", tools.runs);
        assert!(report.text(true).contains("Runs unchanged\n  Deployment shop/a ("), "{report:?}");
    }
}

#[test]
fn a_chart_without_all_of_its_values_can_fail_but_not_pass() {
    for release in [
        flux(&format!("{IN_GIT}, valuesFrom: [{{kind: Secret, name: absent}}]")),
        flux(&format!("{IN_GIT}, postRenderers: [{{kustomize: {{}}}}]")),
        argo("path: charts/web, helm: {valueFiles: [absent.yaml]}"),
        argo("path: charts/web, helm: {values: '[a'}"),
    ] {
        let root = folder(&[CHART, ("a.yaml", &release)]);
        for (spec, verdict) in [("", None), ("os: {name: windows}", Some(Verdict::CannotRun))] {
            let report = checked_with(root.path(), &mut FakeTools::printing(&deployment(spec, "")));
            assert_eq!((report.verdict(), report.skipped[0].reason), (verdict, Reason::Chart), "{release}");
        }
    }
}

#[test]
fn a_chart_is_downloaded_once_and_only_on_request() {
    let repository = object("source.toolkit.fluxcd.io/v1", "HelmRepository", "spec: {url: 'https://example.org/'}");
    let release = published("web", "2.0.0");
    let root = folder(&[("a.yaml", &release), ("b.yaml", &release), ("c.yaml", &repository), ("web-2.0.1.tgz", "")]);
    let mut tools = FakeTools::printing(&deployment("", ""));
    let text = checked_with(root.path(), &mut tools).text(false);
    assert!(tools.runs.is_empty() && text.contains("--fetch-charts") && text.contains(" 3 charts, 0 other"), "{text}");

    let inputs = Inputs::read_with(&Sources { fetch_charts: true, ..sources(root.path()) }, &mut tools).unwrap();
    assert_eq!(check(inputs, &new_cluster(), &[], "default").summary.not_checked, 1, "only the unused archive");
    assert!(tools.runs[0].ends_with("--version=2.0.0 --repo=https://example.org -- web"), "{:?}", tools.runs);
    assert!(tools.runs.len() == 3 && tools.runs[2].ends_with(" fetched"), "{:?}", tools.runs);
}

#[test]
fn a_cycle_of_dependencies_ends() {
    let root = folder(&[("Chart.yaml", "{name: a, dependencies: [{name: a, repository: 'file://.'}]}")]);
    assert_eq!(checked_folder(root.path()).skipped[0].cause.as_deref(), Some("it has more than 100 dependencies"));
}

#[test]
fn what_a_chart_of_the_input_provides_needs_no_step() {
    for (user, chart) in [
        (object("acme.cert-manager.io/v1", "Order", ""), "cert-manager"),
        (claim("storageClassName: longhorn"), "longhorn"),
        (object("networking.k8s.io/v1", "Ingress", "spec: {rules: [{host: a.example}]}"), "traefik"),
    ] {
        assert_eq!(first_rules(&checked(&[&user, &published(chart, "1.0.0")])), "unverified");
        assert_eq!(checked(&[&user, &published("web", "1.0.0")]).verdict(), Some(Verdict::NeedsStep));
    }
}

#[test]
fn a_chart_that_depends_on_more_than_was_read_does_not_pass() {
    let lookup = r#"{{ if (lookup "v1" "Secret" "a" "a") }}"#;
    for (release, file, passes) in [
        (flux(IN_GIT), (TEMPLATE.0, "lookup {{ .Values.lookup }} {{- /* no lookup here */}}"), true),
        (flux(IN_GIT), (TEMPLATE.0, lookup), false),
        (String::new(), (TEMPLATE.0, lookup), false),
        (flux(IN_GIT), ("charts/web/charts/db-1.0.0.tgz", lookup), false),
        (flux(&format!("{IN_GIT}, values: {{a: '${{ON}}'}}")), TEMPLATE, false),
        (flux(&format!("{IN_GIT}, values: {{a: '$${{ON}}'}}")), TEMPLATE, true),
        (argo("path: charts/web"), ("charts/web/.argocd-source.yaml", "helm: {}"), false),
        (argo("path: charts/web"), ("charts/web/.argocd-source-a.yaml", "helm: {}"), false),
    ] {
        let root = folder(&[CHART, file, ("a.yaml", &release)]);
        let report = checked_with(root.path(), &mut FakeTools::printing(&deployment("", "")));
        assert_eq!((report.summary.workloads.unchanged == 1, report.has_gaps()), (passes, !passes), "{report:?}");
    }
}

#[test]
fn a_release_sees_built_in_kinds_has_its_tests_and_needs_its_definition() {
    for has_tests in [false, true] {
        let release = flux(&format!("{IN_GIT}, test: {{enable: {has_tests}}}"));
        let root = folder(&[CHART, ("charts/web/values.yaml", "a: 1"), ("a.yaml", &release)]);
        let mut tools = FakeTools::printing(&deployment("", ""));
        let report = checked_with(root.path(), &mut tools);
        assert!(tools.runs[0].contains("--api-versions=apps/v1/Deployment "));
        assert_eq!(tools.runs[0].contains("--skip-tests"), !has_tests);
        assert_eq!(first_rules(&report), "custom-resource");
        assert_eq!((report.summary.other_objects.needs_step, report.skipped.len()), (1, 0));
    }
}
