//! The ports, hosts, paths and users in a log, checked against the Pod and its Services.

use trellis_proto::evidence::{FileKind, Files, ImageFacts, PathFacts};

use super::*;

fn service(name: &str, address: &str, port: u16, target: u16) -> AnyObject {
    let ports = json!([{"port": port, "targetPort": target}]);
    object(Resource::Service, name, json!({"spec": {"clusterIP": address, "selector": {"app": name}, "ports": ports}}))
}

fn running(name: &str, container: Value) -> Value {
    let mut pod = pod(container, json!({"running": {"startedAt": TIME}}));
    pod["metadata"]["labels"] = json!({"app": name});
    pod["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
    pod["status"]["containerStatuses"][0]["ready"] = true.into();
    pod
}

type Variables<'a> = &'a [(&'a str, &'a str)];

fn env(variables: Variables<'_>) -> Value {
    let list: Vec<Value> = variables.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    json!({"env": list})
}

/// An empty `words` expects no advice.
#[track_caller]
fn assert_advice(finding: &Finding, words: &str) {
    assert_eq!(finding.fix.is_empty(), words.is_empty(), "{finding}");
    assert_says(finding, words);
}

#[test]
fn an_address_in_the_log_is_checked_against_the_services() {
    let server = env(&[("POSTGRES_USER", "shop"), ("POSTGRES_PASSWORD", "s3cret"), ("POSTGRES_DB", "orders")]);
    let others = [service("db", "10.96.1.2", 5432, 5432), object(Resource::Pod, "db-0", running("db", server))];
    let trace = format!("Connection to localhost:5432 refused.\n{}", "\tat org.Main.run(Main.java:7)\n".repeat(50));
    let refused = |what: &str| format!("connection to server at \"db\" (10.96.1.2), port 5432 failed: FATAL:  {what}");
    let [password, user] =
        ["shop", "bob"].map(|user| refused(&format!("password authentication failed for user \"{user}\"")));
    let database = refused("database \"shop\" does not exist");
    let cases: &[(Variables<'_>, &str, &str)] = &[
        (&[], "dial tcp 10.96.1.2:5433: i/o timeout", "connects to port 5433 of Service db"),
        (&[], "Error 111 connecting to db:6379. Connection refused.", "use the Service's port 5432"),
        (&[], "dial tcp 10.96.1.2:5432: i/o timeout", ""),
        (&[], "dial tcp 192.0.2.1:5433: i/o timeout", ""),
        (&[], "dial tcp 10.96.7.7:5432: i/o timeout", "10.96.7.7, which no Pod or Service has"),
        (&[], "ERROR [db:57] connection refused", ""),
        (&[], &trace, "connect to the Service instead: db:5432"),
        (&[], "connection to server on socket \"/run/.s.PGSQL.5432\" failed: No such file", "instead: db:5432"),
        (&[], "Can't connect to local MySQL server through socket '/run/mysqld.sock' (2)", ""),
        (&[("DB_HOST", "localhost"), ("DB_PORT", "5432")], "[Errno 111] Connection refused", "DB_HOST of container"),
        (&[("DB_HOST", "localhost")], "[Errno 111] Connection refused", "instead: db:5432"),
        (&[("REDIS_HOST", "localhost")], "[Errno 111] Connection refused", ""),
        (&[("DB_HOST", "db:5432")], "socket.gaierror: [Errno -2] Name or service not known", "DB_HOST to db alone"),
        (&[], "wget: bad address 'postgres:5432'", "use the name db, the only Service with port 5432"),
        (&[("SERVER_HOST", "localhost"), ("SERVER_PORT", "5432")], "[Errno 111] Connection refused", ""),
        (&[("DB_HOST", "http://db")], "could not translate host name \"http://db\" to address", "DB_HOST to db alone"),
        (&[("DB_HOST", "db:5432")], "Error: getaddrinfo ENOTFOUND db:5432", "has a port besides"),
        (&[("DB_HOST", "db\n")], "could not translate host name \"db\n\" to address", "a space or newline"),
        (&[("DB_HOST", "db:5432")], "wget: bad address 'db:5432'", ""),
        (&[], "[error] 7#7: *1 db could not be resolved (3: Host not found)", "db.shop.svc.cluster.local"),
        (&[("URL", "https://db:5432")], "SSL routines::wrong version number", "use http://db:5432"),
        (&[("DB_PASSWORD", "other")], &password, "DB_PASSWORD differs from the POSTGRES_PASSWORD"),
        (&[("DB_PASSWORD", "s3cret")], &password, ""),
        (&[], &user, "log in as the user that POSTGRES_USER names"),
        (&[], &database, "not the POSTGRES_DB"),
        (&[], "KeyError: 'DB_SERVICE_HOST'", "set DB_SERVICE_HOST to db"),
        (&[], "You need to specify one of the following:\n    - MYSQL_ROOT_PASSWORD", "set MYSQL_ROOT_PASSWORD"),
        (&[("JAVA_OPTS", "-Xmx8m")], "java.lang.OutOfMemoryError: Java heap space", "raise -Xmx"),
        (&[], "could not resize shared memory segment \"/PostgreSQL.1\": No space left on device", "at /dev/shm"),
        (&[], "write /data/a: no space left on device", ""),
    ];
    for (variables, log, words) in cases {
        let mut client = crashed(env(variables));
        client["status"]["podIP"] = "10.244.1.9".into();
        let finding = Case::of_pod(client, &others).with_log(log).first();
        assert_advice(&finding, words);
        assert!(!finding.to_string().contains("s3cret"), "{finding}");
    }
}

/// A crash in a container whose node reports these files.
fn with_files(pod: Value, log: &str, image_user: &str, files: Files) -> Finding {
    let mut case = Case::of_pod(pod, &[]).with_log(log);
    let paths: Vec<String> = files.paths.iter().map(|file| file.path.clone()).collect();
    let image = Some(ImageFacts { user: image_user.into(), ..ImageFacts::default() });
    let containers = vec![ContainerFacts { name: "c".into(), image, files: Some(files), ..ContainerFacts::default() }];
    let facts = PodFacts { uid: "app".into(), containers, ..PodFacts::default() };
    case.facts.insert(Inspect::new(case.pod()).with_paths("c", paths.into_iter()), Ok(facts.clone()));
    case.facts.insert(Inspect::new(case.pod()), Ok(facts));
    case.first()
}

#[test]
fn a_user_in_the_log_is_checked_against_the_containers() {
    for (uid, image_user, log, words) in [
        (1234, "999", "initdb: could not look up effective user ID 1234: user does not exist", "own user, 999"),
        (1234, "", "KeyError: 'getpwuid(): uid not found: 1234'", "create user 1234 in the image"),
        (0, "", "\"root\" execution of the PostgreSQL server is not permitted.", "which its program refuses"),
        (0, "", "WARNING: this should not be run as root", ""),
        (1234, "", "initdb: error: cannot be run as root", ""),
        (1234, "", "This script must be run as root", "runAsUser: 0"),
        (0, "", "nginx: [emerg] getpwnam(\"www\") failed in /etc/nginx/nginx.conf:1", "does not find the user \"www\""),
        (0, "", "nginx: [emerg] getpwnam(\"other\") failed", ""),
    ] {
        let pod = crashed(json!({"securityContext": {"runAsUser": uid}, "args": ["user www;"]}));
        assert_advice(&with_files(pod, log, image_user, Files { uid, ..Files::default() }), words);
    }
}

#[test]
fn a_rejected_path_is_checked_against_its_owner_mode_and_volume() {
    let (directory, file) = (FileKind::Directory, FileKind::File);
    for (uid, path, kind, mode, log, words) in [
        (999, "/data", directory, 0o777, "FATAL:  data directory \"/data\" has wrong ownership", "chown -R 999 /data"),
        (999, "/data", directory, 0o777, "chmod: /data: Operation not permitted", "chown -R 999 /data"),
        (0, "/data", directory, 0o777, "FATAL:  data directory \"/data\" has wrong ownership", ""),
        (0, "/data", directory, 0o770, "FATAL:  data directory \"/data\" has invalid permissions", "chmod 700 /data"),
        (0, "/data", directory, 0o700, "initdb: error: directory \"/data\" exists but is not empty", "subPath"),
        (0, "/data", directory, 0o755, "*1 directory index of \"/data\" is forbidden", "has no index file"),
        (0, "/conf/key", file, 0o644, "Permissions 0644 for '/conf/key' are too open.", "defaultMode: 0400"),
        (0, "/conf/key", file, 0o400, "Permissions 0644 for '/conf/key' are too open.", ""),
        (0, "/conf/a.conf", file, 0o644, "nginx: [emerg] unknown directive \"x\" in /conf/a.conf:3", "ConfigMap site"),
        (0, "/conf/a.conf", file, 0o644, "[emerg] 1#1: unexpected \"}\" in /conf/a.conf:1", "ConfigMap site"),
        (0, "/conf/a.conf", file, 0o644, "nginx: [warn] the \"user\" directive is ignored in /conf/a.conf:3", ""),
        (
            0,
            "/data",
            directory,
            0o755,
            "ModuleNotFoundError: No module named 'shop'",
            "hides the image's /data/shop.py",
        ),
        (0, "/data", directory, 0o755, "ModuleNotFoundError: No module named 'flask'", ""),
    ] {
        let mut pod = crashed(json!({}));
        pod["spec"]["volumes"] =
            json!([{"name": "data", "emptyDir": {}}, {"name": "conf", "configMap": {"name": "site"}}]);
        let facts = PathFacts {
            path: path.into(),
            resolved: path.into(),
            kind: kind.into(),
            mode,
            may_read: true,
            volume: path[1..5].into(),
            mount_path: path[..5].into(),
            entries: vec!["old".into()],
            covered_entries: vec!["shop.py".into()],
            ..PathFacts::default()
        };
        let files = Files { uid, mounts: vec![facts.clone()], paths: vec![facts], ..Files::default() };
        assert_advice(&with_files(pod, log, "", files), words);
    }
}

#[test]
fn pythons_search_for_a_temporary_directory_is_about_tmp() {
    let log = "FileNotFoundError: [Errno 2] No usable temporary directory found in ['/tmp', '/usr/tmp', '/']";
    let (path, kind) = ("/tmp".to_owned(), FileKind::Directory.into());
    let paths = vec![PathFacts {
        resolved: path.clone(),
        path,
        kind,
        may_write: true,
        read_only: true,
        ..PathFacts::default()
    }];
    let finding = with_files(crashed(json!({})), log, "", Files { paths, ..Files::default() });
    assert_says(&finding, "writes to /tmp, but readOnlyRootFilesystem is set");
}

#[test]
fn a_lock_is_blamed_on_a_pod_with_the_same_claim() {
    let with_claim = |mut pod: Value, claim: &str| {
        pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]);
        pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/var/lib/mysql"}]);
        pod["metadata"]["ownerReferences"] = owner("ReplicaSet", "db");
        pod
    };
    for (claim, log, words) in [
        ("data", "[ERROR] InnoDB: Unable to lock ./ibdata1 error: 11", "run one replica"),
        ("data", "error: database is locked", "run one replica"),
        ("data", "IO error: While lock file: db/LOCK: Resource temporarily unavailable", "run one replica"),
        ("data", "failed to read block 7", ""),
        ("other", "error: database is locked", ""),
    ] {
        let other = object(Resource::Pod, "first", with_claim(running("db", json!({})), claim));
        let case = Case::of_pod(with_claim(crashed(json!({})), "data"), &[other]);
        assert_advice(&case.with_log(log).first(), words);
    }
}

#[test]
fn warnings_follow_the_present_state_of_dns_and_multus() {
    let warnings = |subject: AnyObject| {
        let case = Case::new(&[subject]);
        judge(&case.facts, &case.subject).0.unwrap().warnings.concat()
    };
    let dns = json!({"metadata": {"namespace": "kube-system"}, "spec": {"selector": {"k8s-app": "kube-dns"}}});
    assert!(warnings(object(Resource::Service, "kube-dns", dns)).contains("netd answers"));

    let mut pod = running("app", json!({}));
    pod["metadata"]["annotations"] = json!({"k8s.v1.cni.cncf.io/networks": "lan"});
    assert!(warnings(object(Resource::Pod, "app", pod.clone())).contains("multus"));
    pod["metadata"]["annotations"]["k8s.v1.cni.cncf.io/network-status"] = "[]".into();
    assert_eq!(warnings(object(Resource::Pod, "app", pod)), "");
}

#[test]
fn a_service_link_may_be_rejected_on_the_next_line() {
    let case = Case::of_pod(crashed(json!({})), &[service("redis", "10.96.1.2", 6379, 6379)]);
    let log = ">>> 'port \"tcp://10.96.1.2:6379\"'\nargument couldn't be parsed into an integer";
    assert_says(&case.with_log(log).first(), "REDIS_PORT");
}

#[test]
fn a_start_error_that_may_quote_a_secret_is_left_out() {
    for (program, words) in [("app $(key)", "the whole command line"), ("$(key)", "may quote a Secret")] {
        let container = json!({"command": [program], "envFrom": [{"secretRef": {"name": "s", "optional": true}}]});
        let state = json!({"waiting": {"reason": "RunContainerError", "message": "exec: hunter2: not found"}});
        let account = object(Resource::ServiceAccount, "default", json!({}));
        let finding = Case::of_pod(pod(container, state), &[account]).first();
        assert_says(&finding, words);
        assert!(!finding.to_string().contains("hunter2"), "{finding}");
    }
}
