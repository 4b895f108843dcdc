#![allow(clippy::unwrap_used)]

use base64::Engine;
use clap::Parser;

use super::*;
use crate::cli::{Cli, Verb};

fn parse<'a>(words: impl Iterator<Item = &'a str>) -> Cli {
    Cli::try_parse_from(crate::switches::plain(&crate::cli::command(), words.map(Into::into).collect())).unwrap()
}

fn generated(args: &Args, session: &Session) -> Result<manifest::Manifest, CliError> {
    let (kind, object) = args.generator.as_ref().unwrap().object(builtin::all())?;
    Ok(args.options.manifest(session, kind, object))
}

/// There is no context: whoever asks a server fails.
fn line(typed: &str) -> Cli {
    let config = ["trellis", "--config", "/nonexistent/config.json", "create", "configmap", "a"];
    Cli::try_parse_from(config.into_iter().chain(typed.split_whitespace())).unwrap()
}

#[tokio::test]
async fn a_client_dry_run_asks_no_server() {
    line("--dry-run=client -o yaml").run().await.unwrap();
    line("--dry-run=server -o yaml").run().await.unwrap_err();
    line("").run().await.unwrap_err();
}

fn made(what: &str) -> Value {
    let words = ["trellis", "--config", "/nonexistent/config.json", "create"].into_iter().chain(what.split(' '));
    let Cli { global, verb: Verb::Create(args) } = parse(words) else { panic!("{what}") };
    generated(&args, &Session::open(&global)).unwrap().object
}

fn refused(what: &str) -> String {
    let words = ["trellis", "--config", "/nonexistent/config.json", "create"].into_iter().chain(what.split(' '));
    let Cli { global, verb: Verb::Create(args) } = parse(words) else { panic!("{what}") };
    let Err(error) = generated(&args, &Session::open(&global)) else { panic!("{what}") };
    error.to_string()
}

#[test]
fn a_deployment_has_a_container_for_each_image() {
    let web = made("deployment web --image=docker.io/my_org/my_web:1.2 --replicas=3 --port=80 -- run --fast");
    let container = json!({"name": "my-web", "image": "docker.io/my_org/my_web:1.2",
        "command": ["run", "--fast"], "ports": [{"containerPort": 80}]});
    let labels = json!({"app": "web"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let want = json!({"replicas": 3, "selector": {"matchLabels": labels}, "template": template});
    assert_eq!(web["spec"], want);
    let two = made("deploy web --image=a@sha256:0 --image=localhost:5000/b");
    let containers = json!([{"name": "a", "image": "a@sha256:0"}, {"name": "b", "image": "localhost:5000/b"}]);
    assert_eq!(two["spec"]["template"]["spec"]["containers"], containers);
}

#[test]
fn a_folder_stands_for_its_files() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::create_dir(folder.path().join("sub")).unwrap();
    std::fs::write(folder.path().join("a.toml"), "x").unwrap();
    let path = folder.path().display();
    assert_eq!(made(&format!("configmap a --from-file={path}"))["data"], json!({"a.toml": "x"}));
    assert_eq!(made(&format!("configmap a --from-file=b={path}/a.toml"))["data"], json!({"b": "x"}));
}

#[test]
fn a_secret_opens_a_registry() {
    let text = |secret: &Value, key: &str| {
        let encoded = secret["data"][key].as_str().unwrap();
        String::from_utf8(base64::engine::general_purpose::STANDARD.decode(encoded).unwrap()).unwrap()
    };
    let given = made("secret docker-registry r --docker-server=r.example --docker-username=me --docker-password=pw");
    assert_eq!(given["type"], "kubernetes.io/dockerconfigjson");
    let config: Value = serde_json::from_str(&text(&given, ".dockerconfigjson")).unwrap();
    let auth = json!({"username": "me", "password": "pw", "auth": "bWU6cHc="});
    assert_eq!(config, json!({"auths": {"r.example": auth}}));

    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("config.json");
    std::fs::write(&file, config.to_string()).unwrap();
    let file = file.display();
    let taken = made(&format!("secret docker-registry r --from-file={file}"));
    assert_eq!(serde_json::from_str::<Value>(&text(&taken, ".dockerconfigjson")).unwrap(), config);
    std::fs::write(folder.path().join("config.json"), format!("\u{feff}{config}\r\n")).unwrap();
    let marked = made(&format!("secret docker-registry r --from-file={file}"));
    assert_eq!(text(&marked, ".dockerconfigjson"), format!("{config}\n"));
    std::fs::write(folder.path().join("config.json"), "{").unwrap();
    assert!(refused(&format!("secret docker-registry r --from-file={file}")).contains("invalid JSON"));
    assert!(refused(&format!("secret tls t --cert={file} --key=/nonexistent/key")).contains("/nonexistent/key"));
    assert_eq!(made("secret generic g --type=a/b --from-literal=k=v")["type"], "a/b");

    // As docker leaves it where a helper keeps the passwords.
    std::fs::write(folder.path().join("config.json"), r#"{"auths":{"r.example":{}},"credsStore":"x"}"#).unwrap();
    let why = refused(&format!("secret docker-registry r --from-file={file}"));
    assert!(why.contains("no registry credentials"), "{why}");
}

#[test]
fn what_does_not_fit_a_secret_is_refused() {
    for (what, why) in [
        ("secret tls", "exactly one NAME"),
        ("secret ssh a", "generic, docker-registry or tls"),
        ("secret tls a", "--cert=FILE"),
        ("secret docker-registry a", "--docker-username"),
        ("secret tls a --from-literal=k=v", "are for a generic Secret"),
        ("secret tls a --cert=a --key=b --from-file=c", "a tls Secret needs"),
        ("secret generic a --docker-username=a --docker-password=b", "is for a docker-registry Secret"),
    ] {
        let said = refused(what);
        assert!(said.contains(why), "{what}: {said}");
    }
}

#[test]
fn what_is_only_printed_has_the_namespace_that_was_asked_for() {
    for (typed, want) in [
        ("--dry-run=client", Value::Null),
        ("--dry-run=client -n b", json!("b")),
        ("--dry-run=server", json!("default")),
        ("", json!("default")),
    ] {
        let Cli { global, verb: Verb::Create(args) } = line(typed) else { panic!("{typed}") };
        let made = generated(&args, &Session::open(&global)).unwrap();
        assert_eq!(made.object["metadata"]["namespace"], want, "{typed}");
    }
}

#[test]
fn the_type_may_have_any_of_its_names_and_follow_its_flags() {
    for typed in
        ["--from-literal k=v -n b ConfigMap a", "cm a --from-literal=k=v", "-o yaml configmaps --from-literal=k=v a"]
    {
        assert_eq!(made(typed)["data"], json!({"k": "v"}), "{typed}");
    }
    assert_eq!(made("sa robot")["kind"], "ServiceAccount");
    assert_eq!(made("secret --from-literal=k=v generic --type=a/b s")["metadata"]["name"], "s");
}

#[test]
fn an_env_file_gives_one_key_for_each_line() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let typed = format!("configmap a --from-env-file={}", file.path().display());
    std::fs::write(file.path(), "\u{feff}# comment\r\n A=b=c\r\n\r\nB='d'\n").unwrap();
    assert_eq!(made(&typed)["data"], json!({"A": "b=c", "B": "'d'"}));
    std::fs::write(file.path(), "A=b\nexport B=c\n").unwrap();
    assert!(refused(&typed).ends_with("line 2: expected KEY=VALUE"));
    for text in ["# comment\rA=b\r", "A=b\rB=c", "A=b\n# comment\rB=c\n"] {
        std::fs::write(file.path(), text).unwrap();
        assert!(refused(&typed).contains("bare carriage return"), "{text:?}");
    }
}

#[test]
fn services_match_kubectls() {
    let port = json!({"name": "80-http", "nodePort": 30080, "port": 80, "protocol": "TCP", "targetPort": "http"});
    let want = json!({"type": "NodePort", "selector": {"app": "n"}, "ports": [port]});
    assert_eq!(made("service nodeport n --tcp=80:http --node-port=30080")["spec"], want);
    let want = json!({"type": "ExternalName", "selector": {"app": "n"}, "externalName": "a.b"});
    assert_eq!(made("svc externalname n --external-name=a.b")["spec"], want);
    assert_eq!(made("service clusterip n --clusterip=None")["spec"]["clusterIP"], "None");
    assert_eq!(made("service loadbalancer n --tcp=80,81:8081")["spec"]["ports"][1]["targetPort"], 8081);
    for (typed, why) in [
        ("service clusterip n", "at least one --tcp"),
        ("service clusterip n --tcp=http", "1 to 65535"),
        ("service clusterip n --tcp=80 --node-port=30080", "--node-port is only for"),
        ("service externalname n", "--external-name"),
    ] {
        assert!(refused(typed).contains(why), "{typed}");
    }
}

#[test]
fn a_role_has_a_rule_for_each_group_and_a_binding_its_subjects() {
    let role = made("role r --verb=get,list --resource=po,deploy/scale,pods/log,widgets.example.com");
    let rule = |group, resources| json!({"apiGroups": [group], "resources": resources, "verbs": ["get", "list"]});
    let rules = [
        rule("", json!(["pods", "pods/log"])),
        rule("apps", json!(["deployments/scale"])),
        rule("example.com", json!(["widgets"])),
    ];
    assert_eq!(role["rules"], json!(rules));
    assert!(refused("role r --verb=get --resource=pdos").contains("pdos"));
    for (flags, group, resources, verbs) in [
        ("--verb=get,get --resource=deploy.app,deployments", "apps", "deployments", "get"),
        ("--verb=get,* --resource=pods,*", "", "*", "*"),
        ("--verb=create --resource=tokenreviews", "authentication.k8s.io", "tokenreviews", "create"),
        ("--verb=get --resource=pods.metrics.k8s.io", "metrics.k8s.io", "pods", "get"),
        ("--verb=impersonate --resource=users", "", "users", "impersonate"),
    ] {
        let rule = json!({"apiGroups": [group], "resources": [resources], "verbs": [verbs]});
        assert_eq!(made(&format!("role r {flags}"))["rules"], json!([rule]), "{flags}");
    }
    assert!(refused("role r --verb=bind --resource=pods").contains("does not apply"));
    let binding = made("rolebinding b --role=r --user=jane --serviceaccount=ci:bot");
    assert_eq!((&binding["roleRef"]["kind"], &binding["subjects"][0]["name"]), (&json!("Role"), &json!("jane")));
    assert_eq!(binding["subjects"][1], json!({"kind": "ServiceAccount", "name": "bot", "namespace": "ci"}));
    assert!(refused("rolebinding b --role=r --serviceaccount=bot").contains("NAMESPACE:NAME"));
}

#[test]
fn an_ingress_groups_its_rules_by_host_and_its_hosts_by_secret() {
    let rules = "--rule=a.test/=web:80,tls=cert --rule=a.test/api*=api:http,tls=other --rule=b.test/*=web:80,tls=cert";
    let ingress = made(&format!("ingress shop --class=traefik --annotation=a=b=c {rules} --rule=/x=web:80"));
    let path = |path: &str, kind: &str, name: &str, port: Value| json!({"path": path, "pathType": kind, "backend": {"service": {"name": name, "port": port}}});
    let web = |at: &str, kind: &str| path(at, kind, "web", json!({"number": 80}));
    let expected = json!({"ingressClassName": "traefik",
        "tls": [{"secretName": "cert", "hosts": ["a.test", "b.test"]}],
        "rules": [
            {"host": "a.test", "http": {"paths": [web("/", "Exact"), path("/api", "Prefix", "api", json!({"name": "http"}))]}},
            {"host": "b.test", "http": {"paths": [web("/", "Prefix")]}},
            {"http": {"paths": [web("/x", "Exact")]}}]});
    assert_eq!((&ingress["spec"], &ingress["metadata"]["annotations"]), (&expected, &json!({"a": "b=c"})));
    for rule in ["a.test=web:80", "a.test/=web", "a.test/=web:80,ssl", "a.test/"] {
        assert!(refused(&format!("ingress shop --rule={rule}")).contains("expected HOST/PATH"), "{rule}");
    }
}
