//! The Locator service, with which a member learns who is at an address. The Raft thread serves it, so it must not use
//! the store.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use tonic::{Request, Response, Status};
pub use trellis_management::locator::locate;
use trellis_proto::peer::locator_server::Locator;
use trellis_proto::peer::{LocateReply, LocateRequest};
use trellis_proto::server::peer;
use trellis_proto::tls::Credentials;
use trellis_store::raft::{Consensus, Member};

/// More than a cluster has members.
const MAX_ANNOUNCEMENTS: usize = 16;

/// The service; cheap to clone.
#[derive(Debug, Clone)]
pub struct LocatorService {
    own: Member,
    consensus: Consensus,
    credentials: Arc<Credentials>,
    /// The peer addresses that callers claim to have, by their names.
    announced: Arc<Mutex<BTreeMap<String, String>>>,
}

impl LocatorService {
    /// `own` has this member's real addresses.
    pub fn new(own: Member, consensus: Consensus, credentials: Arc<Credentials>) -> Self {
        consensus.set_own_addresses(own.clone());
        Self { own, consensus, credentials, announced: Arc::default() }
    }

    /// This member.
    pub fn own(&self) -> &Member {
        &self.own
    }

    /// The new addresses that were announced since the last call. They are not verified yet.
    pub fn take_announced(&self) -> Vec<String> {
        let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *announced).into_values().collect()
    }
}

#[trellis_grpc_service::implement]
impl Locator for LocatorService {
    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateReply>, Status> {
        let caller = peer(&request).and_then(|peer| peer.identity.as_ref()).map_or("", |identity| identity.name());
        let claimed = &request.get_ref().peer_address;
        let members: Vec<Member> = self.consensus.members().into_iter().map(|status| status.member).collect();
        let is_known = members.iter().any(|member| member.name == caller && member.peer_address == *claimed);
        if !is_known && claimed.parse::<SocketAddr>().is_ok() {
            let mut announced = self.announced.lock().unwrap_or_else(PoisonError::into_inner);
            if announced.len() < MAX_ANNOUNCEMENTS {
                announced.insert(caller.to_owned(), claimed.clone());
            }
        }
        let Member { id, name, api_address, peer_address } = self.own.clone();
        let others = members.into_iter().filter(|member| member.id != id);
        Ok(Response::new(LocateReply {
            id,
            name,
            api_address,
            peer_address,
            other_peer_addresses: others.map(|member| member.peer_address).collect(),
            certificate: self.credentials.certificate_der().into(),
        }))
    }
}
