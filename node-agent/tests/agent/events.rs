//! The Event recorder, without the rest of the agent.
use crate::common::control_plane::FakeControlPlane;
use k8s_openapi::api::core::v1::Pod;
use serde_json::json;
use std::time::{Duration, Instant};
use trellis_client::node::Recorder;
use trellis_model::note::Note;
use trellis_proto::{
    client::Connection,
    identity::Identity,
    pki::CertificateAuthority,
    tls::{ClientTls, Credentials},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_events_is_stored_once_and_in_order_before_the_backlog_ends() {
    trellis_proto::tls::install_crypto();
    let (dir, ca) = (tempfile::tempdir().unwrap(), CertificateAuthority::create("test").unwrap());
    let [member, agent] = [Identity::Member("m1".into()), Identity::Agent("n1".into())].map(|identity| {
        let issued = ca.issue(&identity).unwrap();
        Credentials::from_pem(ca.certificate_pem(), &issued.pem, &issued.key_pem).unwrap()
    });
    let socket = dir.path().join("api.sock");
    let api = FakeControlPlane::start(&socket, &member).await;
    let conn = Connection::new(vec![format!("unix://{}", socket.display())], ClientTls::to_member(&agent).unwrap());
    let recorder = Recorder::start(conn, "n1".into());

    let names: Vec<String> = (0..30).map(|number| format!("p{number}")).collect();
    for name in &names {
        let pod = json!({"metadata": {"name": name, "namespace": "default", "uid": name}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        for reason in ["Pulled", "Created", "Pulled", "Started"] {
            recorder.note(&pod, Note { warning: false, reason, message: String::new(), container: None });
        }
    }
    let deadline = Instant::now() + Duration::from_secs(30);
    while recorder.has_backlog() {
        assert!(Instant::now() < deadline, "the Events were not written");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    for name in &names {
        assert_eq!(api.reasons(name), ["Pulled", "Created", "Started"], "{name}");
    }
}
