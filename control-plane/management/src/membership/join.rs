//! Join: one token is redeemed for the certificates of all daemons of a machine.

use std::net::SocketAddr;
use std::time::Duration;

use trellis_apiserver::cluster_config::{ClusterConfig, MemberRecord, Registration, to_json};
use trellis_apiserver::keys::{self, KeyState};
use trellis_apiserver::names;
use trellis_apiserver::ops::encode::key_of;
use trellis_apiserver::ops::{ApiError, now_millis};
use trellis_model::{Resource, names as rules};
use trellis_proto::api;
use trellis_proto::identity::Identity;
use trellis_proto::pki::{self, CertificateAuthority};
use trellis_store::raft::MAX_VOTERS;
use trellis_store::{Command, Op, OpError, Outcome, SysValue, SysWhen, When};

use crate::token::{Presented, TokenError, TokenRecord, Use};
use crate::{ClusterOps, token};

/// Tries when another join was faster with the next member id.
const ATTEMPTS: usize = 8;

/// What is signed for a machine.
struct Certificates {
    agent: String,
    netd: String,
    member: String,
}

impl ClusterOps {
    /// Checks the token, signs, and records the use, in this order: a request that cannot be
    /// signed does not cost the token.
    pub async fn redeem(
        &self,
        r: api::JoinRequest,
        address: &str,
        subnet: Option<&str>,
    ) -> Result<api::JoinReply, ApiError> {
        let node = &r.node_name;
        // The log names it before the token is known to be good.
        if node.len() > rules::SUBDOMAIN_MAX_BYTES {
            let (bytes, limit) = (node.len(), rules::SUBDOMAIN_MAX_BYTES);
            let why = format!("the node name has {bytes} bytes, the limit is {limit}: join under a shorter one");
            tracing::warn!(address, why, "refused a join request");
            return Err(ApiError::BadRequest(why));
        }
        let refused = |why: TokenError| {
            tracing::warn!(address, node, %why, cause = ?why, "refused a join request");
            ApiError::Unauthenticated(why.to_string())
        };
        let presented = Presented::parse(&r.token).ok_or_else(|| refused(TokenError::Unknown))?;
        self.ops.backend().read_barrier().await?;
        let pin = pki::fingerprint(&self.ca_bundle()?).map_err(|e| ApiError::Internal(e.to_string()))?;
        let purpose = purpose_of(&r);
        let member = !r.member_csr.is_empty();
        for _ in 0..ATTEMPTS {
            let found = self.token_record(presented.id);
            let record = found.as_ref().map(|(record, _)| record);
            token::check(record, &presented, &pin, &purpose, member, now_millis()).map_err(refused)?;
            // The check refuses when there is none.
            let Some((record, at)) = found else { return Err(refused(TokenError::Unknown)) };
            check_request(&r)?;
            if let Some((subnet, config)) = subnet.zip(ClusterConfig::read(self.ops.store())) {
                config.check_node_subnet(subnet)?;
            }
            let ca = self.authority()?;
            let signed = sign(&ca, ClusterConfig::certificate_lifetime(self.ops.store()), &r)?;
            let known = record.used.is_some();
            let id = match self.admit(&r, presented.id, record, &at, &purpose, known).await {
                Ok(Some(id)) => id,
                Ok(None) => continue,
                Err(error) => {
                    tracing::warn!(address, node, %error, "refused a join request");
                    return Err(error);
                }
            };
            tracing::info!(address, node, member, "joined");
            return self.bundle(&r, signed, id);
        }
        Err(ApiError::Unavailable { why: "many machines are joining at once; try again".into(), leader: None })
    }

    /// Refuses a machine that was removed, or whose name another one has joined with since: its certificate ends, and
    /// it gets no other one. A Node that is there stands for its machine: an agent that runs on after its Node was
    /// deleted registers it again.
    pub(crate) async fn still_joined(&self, identity: &Identity, csr: &str) -> Result<(), ApiError> {
        self.ops.backend().read_barrier().await?;
        let store = self.ops.store();
        let (name, joined) = match identity {
            Identity::Admin(_) => return Ok(()),
            Identity::Member(name) => (name, store.sys_get(&names::member(name)).is_some()),
            Identity::Agent(name) | Identity::Netd(name) => match self.registration(name) {
                Some(registration) => (name, registration.is_of(csr)),
                None => (name, store.get(&key_of(Resource::Node, "", name)).is_some()),
            },
        };
        if joined {
            return Ok(());
        }
        Err(ApiError::Forbidden {
            what: "renewing a certificate".into(),
            why: format!(
                "machine {name:?} was removed from the cluster, or replaced: join it again with `trellis cluster join` \
                 and a new token"
            ),
        })
    }

    /// The trusted CAs in the replica, which this member's files follow a moment later.
    pub(crate) fn ca_bundle(&self) -> Result<String, ApiError> {
        Ok(KeyState::read(self.ops.store())?.ca_bundle(self.credentials.ca_pem()))
    }

    fn registration(&self, node: &str) -> Option<Registration> {
        Registration::read(self.ops.store(), node)
    }

    fn token_record(&self, id: &str) -> Option<(TokenRecord, SysValue)> {
        let found = self.ops.store().sys_get(&names::token(id))?;
        let record = serde_json::from_slice(&found.value).ok()?;
        Some((record, found))
    }

    /// Records the use of the token, the name, and the member. `None`: somebody was faster.
    async fn admit(
        &self,
        r: &api::JoinRequest,
        token_id: &str,
        record: TokenRecord,
        at: &SysValue,
        purpose: &str,
        known: bool,
    ) -> Result<Option<u64>, ApiError> {
        let store = self.ops.store();
        let member = !r.member_csr.is_empty();
        let csrs = [&r.agent_csr, &r.netd_csr].into_iter().filter(|csr| !csr.is_empty());
        if known {
            let registration = self.registration(&r.node_name);
            let here = registration.is_some_and(|joined| csrs.into_iter().all(|csr| joined.is_of(csr)));
            let id = if member { self.member_record(&r.node_name).map(|(m, _)| m.id) } else { Some(0) };
            return id.filter(|_| here).map(Some).ok_or_else(|| {
                ApiError::Unauthenticated(format!(
                    "the join token was already used, and {:?}, which joined with it, was removed since: make a new \
                     one with `trellis cluster token create`",
                    r.node_name
                ))
            });
        }
        // The agent of that name may label its Node as a member's.
        if !member && self.member_record(&r.node_name).is_some() {
            let node = &r.node_name;
            let why = format!(
                "a machine has joined as {node:?} already, as a control-plane member: join under another name, or \
                 remove it first (`trellis cluster remove {node}` and `trellis delete node {node}`)"
            );
            return Err(ApiError::Conflict { plural: "nodes".into(), name: node.clone(), why });
        }
        let keys = csrs.map(|csr| pki::request_key(csr)).collect::<Result<_, _>>();
        let keys = keys.map_err(|e| ApiError::BadRequest(e.to_string()))?;
        let used = Use { purpose: purpose.to_owned(), at_millis: now_millis() };
        let used = TokenRecord { used: Some(used), ..record };
        let replaceable = names::replaceable(&r.node_name);
        let (when, name_is_free) = match store.sys_get(&replaceable) {
            Some(_) => (SysWhen::Always, Op::SysDelete { key: replaceable, when: SysWhen::Exists }),
            None => (SysWhen::Absent, Op::Check { key: key_of(Resource::Node, "", &r.node_name), when: When::Absent }),
        };
        let mut all = vec![
            Op::SysPut { key: names::registration(&r.node_name), when, value: to_json(&Registration { keys })? },
            name_is_free,
            Op::SysPut { key: names::token(token_id), when: SysWhen::Revision(at.revision), value: to_json(&used)? },
        ];
        let mut id = 0;
        if member {
            let members = store.sys_list(&names::member("")).len();
            if members >= MAX_VOTERS {
                return Err(ApiError::Precondition(format!(
                    "{:?} cannot join the control plane: {members} machines have, and {MAX_VOTERS} may; remove one \
                     first (`trellis cluster remove`), or join it as a worker",
                    r.node_name
                )));
            }
            let (next, op) = next_member_id(store)?;
            id = next;
            all.push(op);
            let record = MemberRecord {
                id,
                api_address: r.api_address.clone(),
                peer_address: r.peer_address.clone(),
                used: false,
            };
            let key = names::member(&r.node_name);
            all.push(Op::SysPut { key, when: SysWhen::Absent, value: to_json(&record)? });
            let key = names::locked_out(&r.node_name);
            all.extend(store.sys_get(&key).map(|_| Op::SysDelete { key, when: SysWhen::Always }));
        }
        all.extend(names::forget_key_reports(store, &r.node_name));
        match self.ops.backend().propose(Command::new(now_millis(), all)).await? {
            Outcome::Done { .. } => Ok(Some(id)),
            Outcome::Failed { op: 0 | 1 | 4, why: OpError::AlreadyExists, .. } => {
                let node = &r.node_name;
                Err(ApiError::Conflict {
                    plural: "nodes".into(),
                    name: node.clone(),
                    why: format!(
                        "a machine has joined as {node:?} already: join under another name, or \
                         remove it first (`trellis delete node {node}`, and `trellis cluster \
                         remove {node}` if it is a member or never became a Node). To keep its Node and Pods, run \
                         `trellis cluster replace {node}` instead"
                    ),
                })
            }
            Outcome::Failed { .. } => Ok(None),
            other => Err(ApiError::Internal(format!("joining: {other:?}"))),
        }
    }

    fn bundle(&self, r: &api::JoinRequest, signed: Certificates, member_id: u64) -> Result<api::JoinReply, ApiError> {
        let config = ClusterConfig::read(self.ops.store())
            .ok_or_else(|| ApiError::Precondition("the cluster is not initialized yet".into()))?;
        let member = !r.member_csr.is_empty();
        let mut members = self.members();
        if member && members.iter().all(|m| m.id != member_id) {
            members.push(api::Member {
                id: member_id,
                name: r.node_name.clone(),
                api_address: r.api_address.clone(),
                peer_address: r.peer_address.clone(),
                role: "joining".into(),
                reachable: None,
                matched_log_index: None,
                feature_level: None,
                disk_full: false,
            });
        }
        let kek = self.ops.admission().sealer().key();
        let (gossip_key, _) = keys::gossip_keys(&self.ops, &self.gossip_key)?;
        Ok(api::JoinReply {
            ca_certificate: self.ca_bundle()?,
            agent_certificate: signed.agent,
            netd_certificate: signed.netd,
            member_certificate: signed.member,
            cluster_name: config.cluster_name,
            members,
            gossip_key: bytes::Bytes::copy_from_slice(gossip_key.as_bytes()),
            key_encryption_key: if member {
                bytes::Bytes::copy_from_slice(kek.as_bytes())
            } else {
                bytes::Bytes::new()
            },
            member_id,
        })
    }
}

/// The next member id, and the op that takes it.
pub(crate) fn next_member_id(store: &trellis_store::Store) -> Result<(u64, Op), ApiError> {
    let found = store.sys_get(names::NEXT_MEMBER_ID);
    let broken = || ApiError::Internal("the member ID counter is corrupt".into());
    let (next, when) = match &found {
        None => (1, SysWhen::Absent),
        Some(found) => {
            let text = std::str::from_utf8(&found.value).map_err(|_| broken())?;
            (text.parse().map_err(|_| broken())?, SysWhen::Revision(found.revision))
        }
    };
    let value = (next + 1).to_string().into();
    Ok((next, Op::SysPut { key: names::NEXT_MEMBER_ID.into(), when, value }))
}

fn check_request(r: &api::JoinRequest) -> Result<(), ApiError> {
    let bad = |why: String| Err(ApiError::BadRequest(why));
    if let Some(why) = rules::check_dns1123_subdomain(&r.node_name).into_iter().next() {
        return bad(format!("node name {:?}: {why}", r.node_name));
    }
    if r.agent_csr.is_empty() && r.netd_csr.is_empty() && r.member_csr.is_empty() {
        return bad("the join request has no certificate request".into());
    }
    if !r.member_csr.is_empty() {
        for (what, text) in [("API", &r.api_address), ("peer", &r.peer_address)] {
            if text.parse::<SocketAddr>().is_err() {
                return bad(format!("the {what} address {text:?} is not IP:PORT"));
            }
        }
    }
    Ok(())
}

fn sign(ca: &CertificateAuthority, lifetime: Duration, r: &api::JoinRequest) -> Result<Certificates, ApiError> {
    let sign = |csr: &str, identity: Identity| match csr {
        "" => Ok(String::new()),
        csr => ca.sign(csr, &identity, lifetime).map_err(|e| ApiError::BadRequest(e.to_string())),
    };
    Ok(Certificates {
        agent: sign(&r.agent_csr, Identity::Agent(r.node_name.clone()))?,
        netd: sign(&r.netd_csr, Identity::Netd(r.node_name.clone()))?,
        member: sign(&r.member_csr, Identity::Member(r.node_name.clone()))?,
    })
}

/// What a token is used for: the name and the keys.
fn purpose_of(r: &api::JoinRequest) -> String {
    token::hash(&[&*r.node_name, &r.agent_csr, &r.netd_csr, &r.member_csr].join("\n"))
}
