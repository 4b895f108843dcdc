//! Who the members are and how they stand. Only the leader hears of each of them, so any other
//! member asks it; and since a leader that is cut off does not notice it for a while, the leader
//! first has a majority confirm that it still is one.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;
use trellis_proto::patience::stretched;
use trellis_proto::peer::MembersRequest;
use trellis_proto::peer::leader_client::LeaderClient;

use super::consensus::Inner;
use super::leader::UNCONFIRMED;
use super::progress::Cause;
use super::reads::leader_channel;
use super::types::{Leadership, Member, MemberStatus, Overview};
use super::{membership, wire};

/// A person waits for it: an election is over by then, or no quorum is there.
const ASK_WITHIN: Duration = Duration::from_millis(1_500);
/// Between two looks for a leader.
const PAUSE: Duration = Duration::from_millis(50);

impl Inner {
    /// The members as this one knows them.
    pub(super) fn members(&self) -> Vec<MemberStatus> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let voters: Vec<u64> = metrics.membership_config.voter_ids().collect();
        let status = |(id, member): (&u64, &Member)| {
            let own = *id == self.id;
            let matched = metrics.replication.as_ref().and_then(|r| r.get(id).copied()).flatten();
            let silence = self.peers.contact.silence(&metrics, *id);
            MemberStatus {
                member: self.peers.addresses.corrected(member),
                voter: voters.contains(id),
                leader: metrics.current_leader == Some(*id),
                matched_index: if own { metrics.last_log_index } else { matched.map(|m| m.index) },
                silent_millis: silence.map(|silence| silence.as_millis() as u64),
            }
        };
        metrics.membership_config.nodes().map(status).collect()
    }

    /// To each member that answers, this one included.
    pub(super) fn member_round_trips(&self) -> BTreeMap<u64, Duration> {
        let mut round_trips = self.round_trips.all();
        round_trips.retain(|id, _| membership::answers(self, *id));
        round_trips.insert(self.id, Duration::ZERO);
        round_trips
    }
}

/// Asks the leader; tells this member's own view, without a leader in it, when none answers.
pub(super) async fn overview(inner: &Inner) -> Overview {
    let mut why = "no leader is known".to_owned();
    let limit = stretched(ASK_WITHIN) + inner.round_trips.per_request();
    let asked = tokio::time::timeout(limit, ask(inner, &mut why)).await;
    let note = match asked {
        Ok(Ok(mut overview)) => {
            overview.members.sort_by_key(|m| m.member.id);
            return overview;
        }
        Ok(Err(silent)) => inner.cut_off_text(silent),
        Err(_) => {
            format!("no leader answered member {} within {} ms: {why}", inner.id, limit.as_millis())
        }
    };
    let mut members = inner.members();
    members.sort_by_key(|m| m.member.id);
    for member in &mut members {
        let own = member.member.id == inner.id;
        member.leader = false;
        member.matched_index = member.matched_index.filter(|_| own);
        member.silent_millis = member.silent_millis.filter(|_| own);
    }
    Overview { members, leader_id: None, note: Some(note), round_trips: BTreeMap::new() }
}

/// Tries until a leader answers, or this member turns out to be cut off.
async fn ask(inner: &Inner, why: &mut String) -> Result<Overview, Duration> {
    loop {
        if let Some(silent) = inner.cut_off() {
            return Err(silent);
        }
        let now = inner.leadership.borrow().clone();
        if now.leader_id == Some(inner.id) {
            // The caller may give up before this attempt does.
            UNCONFIRMED.clone_into(why);
        }
        if now.leader_id.is_some() {
            match ask_once(inner, &now).await {
                Ok(overview) => return Ok(overview),
                Err(status) => status.message().clone_into(why),
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn ask_once(inner: &Inner, leadership: &Leadership) -> Result<Overview, Status> {
    let leader_id = leadership.leader_id;
    if leader_id == Some(inner.id) {
        inner.read_index_as_leader().await?;
        return Ok(Overview {
            members: inner.members(),
            leader_id,
            note: None,
            round_trips: inner.member_round_trips(),
        });
    }
    let reply = LeaderClient::new(leader_channel(inner, leadership)?).members(MembersRequest {}).await?;
    let (members, rest) = wire::decode_front(&reply.get_ref().payload)?;
    // Older releases end the reply earlier.
    let (_, round_trips): (Vec<Cause>, _) = postcard::from_bytes(rest).unwrap_or_default();
    Ok(Overview { members, leader_id, note: None, round_trips })
}
