//! An administrator's certificate, renewed in its context for the same key, beside a command that is run anyway:
//! nothing else is there to do it, and once it has ended nobody is let in to ask.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{ClusterContext, Connection, ContextError, Contexts};
use crate::{identity::Identity, patience::stretched, pki, renewal, tls::Credentials};

/// Between two tries: who cannot sign is not asked with each command.
const TRY_EVERY: Duration = Duration::from_secs(3_600);
/// The command waits no longer for it.
const LIMIT: Duration = Duration::from_secs(1);
/// So long before the end a person must know.
const WARN_BEFORE: Duration = Duration::from_secs(7 * 86_400);

/// A context whose certificate should be renewed now.
#[derive(Clone, Debug)]
pub struct Expiring {
    path: PathBuf,
    name: String,
    context: ClusterContext,
    identity: Identity,
    ends: SystemTime,
}

impl Expiring {
    /// Is this context's certificate an administrator's with less than a third of its life left, and was nothing
    /// tried within the hour? Daemons see to theirs.
    #[must_use]
    pub fn find(contexts: &Contexts, path: &Path, name: &str, now: SystemTime) -> Option<Self> {
        let context = contexts.contexts.get(name)?;
        let (_, ends) = pki::validity(&context.certificate).ok()?;
        let due = pki::renew_at(&context.certificate).ok()?;
        if now < due || ends <= now || was_tried(contexts, name, now) {
            return None;
        }
        let der = CertificateDer::from_pem_slice(context.certificate.as_bytes()).ok()?;
        let identity = Identity::from_der(&der).ok().filter(|i| matches!(i, Identity::Admin(_)))?;
        Some(Self { path: path.to_owned(), name: name.to_owned(), context: context.clone(), identity, ends })
    }

    /// Renews it, within a second or not at all. Answers what a person should know, if anything.
    pub async fn renew(self, connection: &Connection) -> Option<String> {
        let why = match tokio::time::timeout(stretched(LIMIT), self.attempt(connection)).await {
            Ok(Ok(())) => return None,
            Ok(Err(why)) => why,
            Err(_) => "no answer in time".to_owned(),
        };
        tracing::debug!(context = self.name, why, "the certificate was not renewed");
        self.warning(&why, SystemTime::now())
    }

    async fn attempt(&self, connection: &Connection) -> Result<(), String> {
        if !is_ours(&self.path) {
            return Err(format!("{} belongs to another user", self.path.display()));
        }
        let name = self.name.clone();
        let first = self.change(move |all| {
            let now = SystemTime::now();
            let first = !was_tried(all, &name, now);
            all.renewals_tried.insert(name, seconds(now));
            first
        });
        if !first.await? {
            // Another command is at it.
            return Ok(());
        }
        let csr = pki::request_with(&self.identity, &self.context.key).map_err(|e| e.to_string())?;
        let signed = renewal::ask(connection, csr).await?;
        self.check(&signed, SystemTime::now())?;
        let (name, old) = (self.name.clone(), self.context.certificate.clone());
        self.change(move |all| {
            all.renewals_tried.remove(&name);
            // Somebody may have put another one there meanwhile.
            if let Some(context) = all.contexts.get_mut(&name).filter(|c| c.certificate == old) {
                context.certificate = signed;
            }
        })
        .await
    }

    /// Neither nonsense nor what a member signed whose clock is ahead must replace what still works.
    fn check(&self, signed: &str, now: SystemTime) -> Result<(), String> {
        Credentials::from_pem(&self.context.ca, signed, &self.context.key).map_err(|e| e.to_string())?;
        let (from, _) = pki::validity(signed).map_err(|e| e.to_string())?;
        if now < from {
            return Err(renewal::NOT_VALID_YET.to_owned());
        }
        Ok(())
    }

    /// Changes the file on a thread of its own: another program may hold it.
    async fn change<T: Send + 'static>(
        &self,
        how: impl FnOnce(&mut Contexts) -> T + Send + 'static,
    ) -> Result<T, String> {
        let path = self.path.clone();
        let changing = move || Contexts::change(&path, |all| Ok::<T, ContextError>(how(all)));
        let changed = tokio::task::spawn_blocking(changing).await.map_err(|e| e.to_string())?;
        changed.map_err(|e| e.to_string())
    }

    fn warning(&self, why: &str, now: SystemTime) -> Option<String> {
        let left = self.ends.duration_since(now).unwrap_or_default();
        (left < WARN_BEFORE).then(|| {
            format!(
                "the certificate of context {:?} expires in {} hours and could not be renewed: {why}. After it \
                 expires, create a new one with `sudo trellis cluster context` on a control-plane member",
                self.name,
                left.as_secs() / 3_600
            )
        })
    }
}

/// Under sudo, say, the file would become root's by being written, and its owner's no more.
pub(super) fn is_ours(path: &Path) -> bool {
    cfg_select! {
        unix => fs::metadata(path).is_ok_and(|file| crate::file::owner(&file) == rustix::process::geteuid().as_raw()),
        windows => path.exists(),
    }
}

fn seconds(at: SystemTime) -> u64 {
    at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Within the hour before `now`; or after, by a clock that was ahead a little.
fn was_tried(contexts: &Contexts, name: &str, now: SystemTime) -> bool {
    let tried = contexts.renewals_tried.get(name);
    tried.is_some_and(|tried| tried.abs_diff(seconds(now)) < TRY_EVERY.as_secs())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use crate::pki::CertificateAuthority;

    const DAY: Duration = Duration::from_secs(86_400);

    fn contexts(identity: &Identity, left: Duration) -> Contexts {
        let ca = CertificateAuthority::create("c").unwrap();
        let made = ca.issue_for(identity, left).unwrap();
        let context = ClusterContext {
            endpoints: vec!["unix:///nowhere/api.sock".to_owned()],
            ca: ca.certificate_pem().to_owned(),
            certificate: made.pem,
            key: made.key_pem.to_string(),
            namespace: "default".to_owned(),
        };
        let mut all = Contexts::default();
        all.contexts.insert("c".to_owned(), context);
        all
    }

    #[test]
    fn an_administrators_is_due_in_its_last_third_and_tried_once_an_hour() {
        let mut all = contexts(&Identity::admin(), 30 * DAY);
        let now = SystemTime::now();
        let find = |all: &Contexts, now| Expiring::find(all, Path::new("x"), "c", now);
        assert!(find(&all, now + 19 * DAY).is_none(), "not due yet");
        assert!(find(&all, now + 31 * DAY).is_none(), "too late to ask");
        let due = now + 21 * DAY;
        let found = find(&all, due).unwrap();
        assert_eq!(found.warning("no", due), None);
        let warning = found.warning("no", now + 29 * DAY).unwrap();
        assert!(warning.contains("cluster context") && warning.contains("could not be renewed: no."), "{warning}");
        all.renewals_tried.insert("c".to_owned(), seconds(due));
        assert!(find(&all, due + TRY_EVERY / 2).is_none());
        assert!(find(&all, due + TRY_EVERY).is_some());
        assert!(find(&all, due - DAY / 2).is_some(), "the clock was ahead then");
        let daemons = contexts(&Identity::Agent("n1".into()), 30 * DAY);
        assert!(find(&daemons, due).is_none());
    }

    #[test]
    fn what_is_not_valid_yet_does_not_replace_what_works() {
        let all = contexts(&Identity::admin(), 30 * DAY);
        let now = SystemTime::now();
        let found = Expiring::find(&all, Path::new("x"), "c", now + 21 * DAY).unwrap();
        let signed = &all.contexts["c"].certificate;
        assert_eq!(found.check(signed, now), Ok(()));
        assert!(found.check(signed, now - DAY).unwrap_err().contains("not valid yet"), "a member's clock is ahead");
        assert!(found.check("nonsense", now).is_err());
    }

    #[tokio::test]
    async fn who_cannot_be_asked_leaves_the_context_as_it_is_but_for_the_try() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.json");
        let all = contexts(&Identity::admin(), 3 * DAY);
        all.store(&path).unwrap();
        let connection = all.contexts["c"].connect("c").unwrap();
        let found = Expiring::find(&all, &path, "c", SystemTime::now() + 5 * DAY / 2).unwrap();
        assert!(found.clone().renew(&connection).await.unwrap().contains("could not be renewed"));
        let after = Contexts::load(&path).unwrap();
        assert_eq!(after.contexts, all.contexts);
        assert_eq!(found.renew(&connection).await, None, "it was tried a moment ago");
    }
}
