//! All members have the same state. After healing, every kind is listed from each member's own replica.

use std::{collections::BTreeMap, time::Instant};

use sha2::{Digest, Sha256};
use tonic::Status;
use trellis_proto::api::{Consistency, DiscoverRequest, ObjectKey};

use super::{Outcome, Violation};
use crate::environment::members::{self, Member, RETRY_DELAY};

pub(crate) const NAME: &str = "Members' state equal";

/// One member's objects of one kind.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    member: String,
    revision: u64,
    /// Digests by `namespace/name`, so that no Secret is kept.
    objects: BTreeMap<String, [u8; 32]>,
}

/// Lists each kind until the members agree, or until `deadline`: a member may lag behind a concurrent write.
pub(crate) async fn collect(members: &[Member], deadline: Instant) -> Result<BTreeMap<String, Vec<Replica>>, Status> {
    let first = &members.first().ok_or_else(|| Status::not_found("the lab has no members"))?.connection;
    let served = first.call(|_| async { first.discovery().discover(DiscoverRequest {}).await }).await?.into_inner();
    let mut kinds = BTreeMap::new();
    for resource in served.resources.into_iter().filter(|resource| resource.served) {
        let name = format!("{}.{}", resource.kind, resource.group).trim_end_matches('.').to_owned();
        let key = ObjectKey { group: resource.group, kind: resource.kind, ..ObjectKey::default() };
        let replicas = loop {
            let replicas = futures::future::try_join_all(members.iter().map(|member| list(member, &key))).await?;
            let same_revision = replicas.iter().all(|replica| replica.revision == replicas[0].revision);
            if same_revision || Instant::now() > deadline || replicas.iter().all(|r| r.objects == replicas[0].objects) {
                break replicas;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        kinds.insert(name, replicas);
    }
    Ok(kinds)
}

async fn list(member: &Member, key: &ObjectKey) -> Result<Replica, Status> {
    let list = members::list(&member.connection, key.clone(), Consistency::Stale).await?;
    let objects = list.items.into_iter().map(|object| {
        let key = object.key.unwrap_or_default();
        let name = format!("{}/{}", key.namespace, key.name).trim_start_matches('/').to_owned();
        (name, Sha256::digest(&object.json).into())
    });
    Ok(Replica { member: member.name.clone(), revision: list.revision, objects: objects.collect() })
}

pub(crate) fn check(kinds: &BTreeMap<String, Vec<Replica>>) -> Outcome {
    let (mut violations, mut objects) = (Vec::new(), 0);
    for (kind, replicas) in kinds {
        let Some((a, others)) = replicas.split_first() else { continue };
        objects += a.objects.len();
        for b in others {
            let names = a.objects.keys().chain(b.objects.keys().filter(|name| !a.objects.contains_key(*name)));
            violations.extend(names.filter(|name| a.objects.get(*name) != b.objects.get(*name)).map(|name| {
                Violation::new(format!(
                    "{kind} {name} differs between {} (revision {}) and {} (revision {}).",
                    a.member, a.revision, b.member, b.revision
                ))
            }));
        }
    }
    if objects == 0 && violations.is_empty() {
        return Outcome::not_run(NAME, "the members listed no object");
    }
    let is_alone = kinds.values().all(|replicas| replicas.len() == 1);
    let done = if is_alone { "listed from the only member" } else { "compared" };
    Outcome::new(NAME, format!("{objects} objects of {} kinds {done}", kinds.len()), violations)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compare(a: &[(&str, u8)], b: &[(&str, u8)]) -> Outcome {
        let replica = |member: &str, objects: &[(&str, u8)]| Replica {
            member: member.to_owned(),
            revision: 9,
            objects: objects.iter().map(|(name, content)| ((*name).to_owned(), [*content; 32])).collect(),
        };
        check(&BTreeMap::from([("Pod".to_owned(), vec![replica("n1", a), replica("n2", b)])]))
    }

    #[test]
    fn a_different_missing_or_extra_object_fails() {
        compare(&[("a", 1)], &[("a", 1)]).assert_passes();
        compare(&[("a", 1)], &[("a", 2)]).assert_fails("Pod a differs between n1 (revision 9) and n2");
        compare(&[("a", 1)], &[]).assert_fails("Pod a differs");
        compare(&[], &[("b", 1)]).assert_fails("Pod b differs");
        assert_eq!(compare(&[], &[]).status, crate::checks::Status::NotRun);
    }
}
