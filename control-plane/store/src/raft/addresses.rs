//! Where the members are, which after an address change is not where the membership says.
//!
//! Changing the membership needs a quorum, and a quorum needs members that reach each other. So an address at which a
//! member was found is used at once, and the leader records it later. A wrong address cannot make one member vote for
//! another, because the [dialer](super::Dialer::only_member) verifies the member's name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::consensus::{Consensus, Inner};
use super::membership;
use super::types::{Member, MemberError};

#[derive(Debug, Clone, Default)]
pub(super) struct AddressBook(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    /// The membership, by ID. openraft keeps a link's first address for as long as it leads.
    recorded: BTreeMap<u64, Member>,
    /// Members that answered at another address. Each holds until the membership says something new about it.
    found: BTreeMap<u64, Member>,
    own: Option<Member>,
}

impl AddressBook {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set_membership(&self, members: BTreeMap<u64, Member>) {
        let Entries { recorded, found, .. } = &mut *self.lock();
        found.retain(|id, _| recorded.get(id) == members.get(id));
        *recorded = members;
    }

    /// Returns whether this is news.
    fn set_found(&self, member: Member) -> bool {
        let Entries { recorded, found, .. } = &mut *self.lock();
        match recorded.get(&member.id) {
            Some(known) if *known == member => found.remove(&member.id).is_some(),
            Some(known) if known.name == member.name => found.insert(member.id, member.clone()) != Some(member),
            _ => false,
        }
    }

    /// Where to dial a member of the membership.
    pub(super) fn get(&self, id: u64) -> Option<Member> {
        let entries = self.lock();
        entries.found.get(&id).or(entries.recorded.get(&id)).cloned()
    }

    /// An entry of the membership, with the addresses that the member really has.
    pub(super) fn corrected(&self, recorded: &Member) -> Member {
        let entries = self.lock();
        let own = entries.own.as_ref().filter(|own| own.id == recorded.id && own.name == recorded.name);
        own.or(entries.found.get(&recorded.id)).unwrap_or(recorded).clone()
    }
}

pub(super) async fn follow_membership(inner: Arc<Inner>) {
    let mut changes = inner.membership.clone();
    loop {
        let membership = changes.borrow_and_update().clone();
        inner.peers.addresses.set_membership(membership.nodes().map(|(id, member)| (*id, member.clone())).collect());
        if changes.changed().await.is_err() {
            return;
        }
    }
}

impl Consensus {
    /// Sets the addresses that this member really has.
    pub fn set_own_addresses(&self, own: Member) {
        self.inner.peers.addresses.lock().own = Some(own);
    }

    /// Dials a member at the address at which it has just answered. Ignores one that is not in the membership.
    pub fn found_member(&self, member: &Member) {
        if member.id != self.inner.id && self.inner.peers.addresses.set_found(member.clone()) {
            tracing::info!(%member, "found a member at a new address");
        }
    }

    /// The members, including this one, whose addresses differ from those in the membership.
    pub fn moved_members(&self) -> Vec<Member> {
        let Entries { recorded, found, own } = &*self.inner.peers.addresses.lock();
        let has_moved = |own: &&Member| recorded.get(&own.id).is_some_and(|was| was.name == own.name && was != *own);
        found.values().chain(own.iter().filter(has_moved)).cloned().collect()
    }

    /// Writes new addresses into the membership. Only the leader can.
    pub async fn record_addresses(&self, members: &[Member]) -> Result<(), MemberError> {
        membership::set_addresses(&self.inner, members).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_found_address_holds_until_the_membership_says_something_new_about_that_member() {
        let member = |id, name: &str, at: &str| Member {
            id,
            name: name.into(),
            api_address: String::new(),
            peer_address: at.into(),
        };
        let book = AddressBook::default();
        let record = |a: &str, b: &str| book.set_membership([(1, member(1, "a", a)), (2, member(2, "b", b))].into());
        let dialed = || book.get(1).unwrap().peer_address;
        record("x", "p");
        assert!(!book.set_found(member(7, "a", "y")), "a former member of that name");
        assert!(!book.set_found(member(1, "b", "y")));
        assert_eq!(dialed(), "x");
        assert!(book.set_found(member(1, "a", "y")) && !book.set_found(member(1, "a", "y")));
        record("x", "q");
        assert_eq!(dialed(), "y");
        record("z", "q");
        assert_eq!(dialed(), "z");
        assert!(book.set_found(member(1, "a", "y")) && book.set_found(member(1, "a", "z")));
        assert_eq!(dialed(), "z");
    }
}
