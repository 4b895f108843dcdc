//! The first leader's initial write.

use bytes::Bytes;
use trellis_model::AnyObject;
use trellis_model::k8s_openapi::api::core::v1::Namespace;
use trellis_proto::node_config::NodeConfig;
use trellis_proto::pki;
use trellis_store::{Command, Op, OpError, Outcome, SysWhen, When};

use crate::clock::now_millis;
use crate::cluster_config::{Bootstrap, ClusterConfig, MemberRecord, VERSION, to_json};
use crate::error::ApiError;
use crate::names;
use crate::ops::Ops;

/// Namespaces of every cluster.
const NAMESPACES: [&str; 2] = ["default", "kube-system"];

/// Writes the cluster's facts and default objects, unless it was done before. Answers whether
/// this call did it.
///
/// # Errors
/// [`ApiError::Internal`] for a broken bootstrap file, and those of proposing.
pub async fn seed(ops: &Ops, bootstrap: &Bootstrap, node: &NodeConfig) -> Result<bool, ApiError> {
    if ops.store().sys_get(names::CLUSTER_CONFIG).is_some() {
        return Ok(false);
    }
    let commands = seed_ops(ops, bootstrap, node)?;
    let command = Command::new(now_millis(), commands);
    match ops.backend().propose(command).await? {
        Outcome::Done { .. } => Ok(true),
        Outcome::Failed { why: OpError::AlreadyExists, .. } => Ok(false),
        other => Err(ApiError::Internal(format!("seeding the cluster: {other:?}"))),
    }
}

fn seed_ops(ops: &Ops, from: &Bootstrap, node: &NodeConfig) -> Result<Vec<Op>, ApiError> {
    let config = ClusterConfig {
        version: VERSION,
        cluster_name: from.cluster_name.clone(),
        pod_cidrs: vec![from.pod_cidr.clone()],
        node_prefix: from.node_prefix,
        service_cidr: from.service_cidr.clone(),
        certificate_lifetime_seconds: from.certificate_lifetime_seconds,
    };
    let sealed =
        pki::from_base64(&from.ca_key_sealed).map_err(|e| ApiError::Internal(format!("bootstrap.json: {e}")))?;
    let put = |key: String, value: Bytes| Op::SysPut { key, when: SysWhen::Absent, value };
    let mut all = vec![put(names::CLUSTER_CONFIG.into(), to_json(&config)?), put(names::CA_KEY.into(), sealed.into())];
    for member in &node.members {
        let record = MemberRecord {
            id: member.id,
            api_address: member.api_address.clone(),
            peer_address: member.peer_address.clone(),
            used: true,
        };
        all.push(put(names::member(&member.name), to_json(&record)?));
    }
    let next = node.members.iter().map(|m| m.id).max().unwrap_or(0) + 1;
    all.push(put(names::NEXT_MEMBER_ID.into(), next.to_string().into()));
    all.push(put(names::registration(&node.node_name), Bytes::from_static(b"{}")));
    all.extend(crate::settings::update([(trellis_model::settings::ALLOW_UNSAFE_SYSCTLS.name, Some("false"))])?);
    if let Some(ranges) = from.ipv6 {
        all.push(crate::dual_stack::enable(ranges));
    }
    for name in NAMESPACES {
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(name.to_owned());
        let object = AnyObject::from(namespace);
        let prepared = ops.admission().prepare_create(object, crate::clock::now())?;
        all.push(Op::Put { key: prepared.key, when: When::Absent, object: prepared.stored });
    }
    Ok(all)
}
