//! `--values`, and what a chaos test deploys.

use super::*;

const CHART: (&str, &str) = ("web/Chart.yaml", "{apiVersion: v2, name: web, version: 1.2.0}");

fn deployed(sources: &Sources<'_>, tools: &mut FakeTools) -> Result<Vec<String>, String> {
    let inputs = Inputs::read_with(sources, tools).map_err(|error| error.to_string())?;
    let deployable = inputs.into_deployable(&sources.paths).map_err(|error| error.to_string())?;
    Ok(deployable.objects.iter().map(|object| object["data"]["from"].as_str().unwrap().to_owned()).collect())
}

fn config(from: &str) -> String {
    object("v1", "ConfigMap", &format!("data: {{from: {from}}}"))
}

#[test]
fn a_chart_gets_the_values_in_order_and_only_its_installation_is_deployed() {
    let root = folder(&[CHART, ("db-1.0.0.tgz", ""), ("1.yaml", "a: 1"), ("2.yaml", "a: 2"), ("3.yaml", "[a]")]);
    let values = ["1.yaml", "2.yaml", "3.yaml"].map(|name| root.path().join(name));
    let hook = |when: &str| {
        let metadata = format!("{{name: {when}, annotations: {{helm.sh/hook: {when}}}}}");
        format!("---\n{{apiVersion: v1, kind: ConfigMap, metadata: {metadata}, data: {{from: {when}}}}}\n")
    };
    for chart in ["web", "db-1.0.0.tgz"] {
        let mut tools = FakeTools::printing(&(hook("pre-install") + &hook("pre-delete")));
        let given = Sources { values: &values[..2], ..sources(&root.path().join(chart)) };
        assert_eq!(deployed(&given, &mut tools).unwrap(), ["pre-install"]);
        assert!(matches!(&tools.runs[..], [run] if run.contains(r#"{"a":1} --values {"a":2}"#)), "{:?}", tools.runs);
    }
    let error = |path: &str, values| {
        deployed(&Sources { values, ..sources(&root.path().join(path)) }, &mut FakeTools::default()).unwrap_err()
    };
    assert!(error("web", &values).contains("3.yaml: a values file must have one mapping"));
    assert!(error("1.yaml", &values[..1]).contains("--values has no effect"));
}

#[test]
fn an_input_that_was_read_in_part_is_not_deployed() {
    for (file, error) in [
        (CHART, "helm is not on PATH"),
        (("kustomization.yaml", "resources: [a.yaml]"), "neither kustomize nor kubectl"),
        (("b.yaml", "apiVersion: v1\nkind: Pod\n{{ if .a }}\nb: c"), "it is a template"),
        (("b.yaml", "apiVersion: ["), "b.yaml: "),
        (("sub/b.yaml", &config("b")), "ConfigMap a differs between"),
    ] {
        let root = folder(&[("a.yaml", &config("a")), file]);
        let found = deployed(&sources(root.path()), &mut FakeTools::default()).unwrap_err();
        assert!(found.contains(error), "{found}");
    }
}

#[test]
fn a_named_file_overrides_an_earlier_one() {
    let root = folder(&[("base/a.yaml", &config("a")), ("base/notes.j2", ""), ("b.yaml", &config("b"))]);
    let paths = vec![root.path().join("base"), root.path().join("b.yaml")];
    assert_eq!(deployed(&Sources { paths, ..Sources::default() }, &mut FakeTools::default()).unwrap(), ["b"]);
}
