//! What a client in a Pod needs: its volume, the CA certificate, the Service, and the server's names.

use serde_json::json;
use trellis_proto::pki;

use super::*;
use crate::bed::pod;

#[tokio::test(flavor = "multi_thread")]
async fn pods_get_a_token_unless_they_decline() {
    let (_bed, admin) = start().await;
    let pods = format!("{CORE}/pods");
    let created = admin.post(&pods, &pod("plain")).await.expect(201);
    let mount = &created["spec"]["containers"][0]["volumeMounts"][0];
    assert_eq!(mount["mountPath"], "/var/run/secrets/kubernetes.io/serviceaccount");
    assert_eq!(mount["name"], created["spec"]["volumes"][0]["name"]);
    assert_eq!(created["spec"]["serviceAccountName"], "default");
    let replaced = admin.put(&format!("{pods}/plain"), &pod("plain")).await.expect(200);
    assert_eq!(replaced["spec"], created["spec"], "the original manifest still applies");
    let copy = admin.post(&pods, &object("v1", "Pod", "copy", json!({"spec": created["spec"]}))).await.expect(201);
    assert_eq!(copy["spec"], created["spec"]);

    let declining = object("v1", "ServiceAccount", "declining", json!({"automountServiceAccountToken": false}));
    admin.post(&format!("{CORE}/serviceaccounts"), &declining).await.expect(201);
    let try_pod = async |account: &str, automount: Option<bool>| {
        let mut pod = pod("p");
        (pod["spec"]["serviceAccountName"], pod["spec"]["automountServiceAccountToken"]) =
            (account.into(), automount.into());
        let reply = admin.post(&format!("{pods}?dryRun=All"), &pod).await;
        (reply.expect(201)["spec"]["volumes"].is_array(), format!("{:?}", reply.headers.get("warning")))
    };
    assert!(!try_pod("default", Some(false)).await.0);
    assert!(!try_pod("declining", None).await.0);
    assert_eq!(try_pod("declining", Some(true)).await, (true, "None".into()));

    admin.post("/api/v1/nodes", &object("v1", "Node", "old", json!({}))).await.expect(201);
    let info = json!({"kubeletVersion": "0.1.0", "architecture": "", "bootID": "", "containerRuntimeVersion": "",
        "kernelVersion": "", "kubeProxyVersion": "", "machineID": "", "operatingSystem": "", "osImage": "", "systemUUID": ""});
    admin.patch("/api/v1/nodes/old/status", MERGE, &json!({"status": {"nodeInfo": info}})).await.expect(200);
    assert!(try_pod("default", None).await.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ca_the_service_and_the_server_names_are_kept() {
    let (bed, admin) = start().await;
    admin.post("/api/v1/namespaces", &object("v1", "Namespace", "new", json!({}))).await.expect(201);
    let (ca, service) = ("/api/v1/namespaces/new/configmaps/kube-root-ca.crt", format!("{CORE}/services/kubernetes"));
    let are_there = || async {
        admin.get(ca).await.json()["data"] == json!({"ca.crt": bed.ca.certificate_pem()})
            && admin.get(&service).await.json()["spec"]["clusterIP"] == "10.96.0.1"
    };
    eventually("they are created", are_there).await;
    admin.delete(ca).await.expect(200);
    admin.delete(&service).await.expect(200);
    eventually("they are recreated", are_there).await;
    admin.patch(ca, MERGE, &json!({"data": {"ca.crt": "other"}})).await.expect(200);
    eventually("the certificate is restored", are_there).await;

    // The member started with a certificate as release 0.1 issued it.
    let wanted = [
        "control-plane.trellis",
        "kubernetes.default.svc",
        "kubernetes.default.svc.cluster.local",
        "10.96.0.1",
        "localhost",
    ];
    eventually("the certificate has the Service's names", || async {
        let names =
            pki::server_names(&std::fs::read_to_string(bed.dir.path().join("etc/pki/member.crt")).unwrap()).unwrap();
        wanted.iter().all(|name| names.iter().any(|own| own == name))
    })
    .await;
}
