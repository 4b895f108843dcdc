//! IPv6 from `cluster init` and from the setting, through the real controllers, a recovery and a restore.

use serde_json::{Value, json};
use tonic::{Code, Status};
use trellis_proto::api::{self, cluster_settings_client::ClusterSettingsClient};
use trellis_proto::client::Connection;

use crate::bed::*;
use crate::recovery::{backup, rebuild};

const RANGES: &str = "fd42::/96,fd43::/112";
const NETWORKING: &str = "networking.k8s.io";

/// Returns the value that is stored.
async fn set_ipv6(client: &Connection, value: &str) -> Result<String, Status> {
    let changes = vec![api::SettingChange { name: "ipv6".into(), value: Some(value.into()) }];
    let reply = ClusterSettingsClient::new(client.chan()).update(api::UpdateSettingsRequest { changes }).await?;
    Ok(reply.into_inner().settings.into_iter().find(|setting| setting.name == "ipv6").unwrap().value)
}

async fn add_node(client: &Connection) {
    let status = json!({"declaredFeatures": ["IPv6"]});
    let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "w1"}, "status": status});
    create(client, "Node", &node).await.unwrap();
}

async fn pod_cidrs(client: &Connection) -> Value {
    get(client, "", "Node", "", "w1").await.unwrap()["spec"]["podCIDRs"].take()
}

fn service() -> Value {
    let spec = json!({"ipFamilyPolicy": "RequireDualStack", "selector": {"app": "web"}, "ports": [{"port": 80}]});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": spec})
}

async fn apply_service(client: &Connection) -> Result<Value, Status> {
    let json = service().to_string().into();
    let request = api::ApplyRequest { key: key("", "Service", "default", "web"), json, ..Default::default() };
    client.resources().apply(request).await?;
    Ok(get(client, "", "Service", "default", "web").await?["spec"]["clusterIPs"].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_created_with_ipv6_keeps_it_through_a_recovery_and_a_restore() {
    let mut bed = Bed::with_ipv6(Some(RANGES)).await;
    let admin = bed.admin();
    add_node(&admin).await;
    eventually("the Node has CIDRs", || async { pod_cidrs(&admin).await.is_array() }).await;
    let cidrs = json!(["10.244.0.0/24", "fd42::af4:0/120"]);
    assert_eq!(pod_cidrs(&admin).await, cidrs);
    let addresses = apply_service(&admin).await.unwrap();
    let ipv6 = addresses[1].as_str().unwrap();
    assert!(ipv6.starts_with("fd43::"), "{addresses}");
    eventually("the IPAddress exists", || async { get(&admin, NETWORKING, "IPAddress", "", ipv6).await.is_ok() }).await;

    let (_, snapshot) = backup(&admin).await.unwrap();
    for source in [None, Some(&snapshot[..])] {
        rebuild(&mut bed, source).await.unwrap();
        let admin = bed.admin();
        assert_eq!(set_ipv6(&admin, "auto").await.unwrap(), RANGES);
        assert_eq!(pod_cidrs(&admin).await, cidrs);
        assert_eq!(apply_service(&admin).await.unwrap(), addresses);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_setting_adds_ipv6_to_a_running_cluster_for_good() {
    let bed = Bed::start().await;
    let admin = bed.admin();
    add_node(&admin).await;
    eventually("the Node has a CIDR", || async { pod_cidrs(&admin).await == json!(["10.244.0.0/24"]) }).await;
    assert_eq!(code(apply_service(&admin).await), Code::InvalidArgument);

    eventually("the feature level allows IPv6", || async { set_ipv6(&admin, RANGES).await.is_ok() }).await;
    eventually("the Node has both CIDRs", || async { pod_cidrs(&admin).await[1] == "fd42::af4:0/120" }).await;
    eventually("the ServiceCIDR has both ranges", || async {
        let found = get(&admin, NETWORKING, "ServiceCIDR", "", "kubernetes").await;
        found.is_ok_and(|object| object["spec"]["cidrs"] == json!(["10.96.0.0/16", "fd43::/112"]))
    })
    .await;
    assert_eq!(apply_service(&admin).await.unwrap().as_array().unwrap().len(), 2);
    assert_eq!(code(set_ipv6(&admin, "off").await), Code::FailedPrecondition);
}
