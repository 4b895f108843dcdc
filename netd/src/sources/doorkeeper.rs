//! Who may follow the membership where the socket's mode cannot say it: the agent, which is root, and
//! the control plane, whoever that is on this machine. Its user is known by what only it can read, the
//! member's key, and may be made known at any time: `init` and `join` give the files away while netd
//! runs. So each comer is looked at when it comes.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tokio::net::UnixStream;

/// See the module.
#[derive(Debug)]
pub struct Doorkeeper {
    member_key: PathBuf,
    /// Whom the log has named already.
    refused: Option<u32>,
}

impl Doorkeeper {
    /// For the machine whose configuration this is.
    pub fn new(config_dir: &Path) -> Self {
        Self { member_key: config_dir.join("pki/member.key"), refused: None }
    }

    /// Is it one of them? Whoever is refused finds the connection closed.
    pub(crate) fn admits(&mut self, comer: &UnixStream) -> bool {
        // It is gone already.
        let Ok(who) = comer.peer_cred() else { return false };
        let admitted = self.is_one_of_us(who.uid(), who.gid());
        if !admitted && self.refused.replace(who.uid()) != Some(who.uid()) {
            tracing::warn!(
                uid = who.uid(),
                "refused a membership request: only root and the control plane's user, who can read {}, are allowed",
                self.member_key.display()
            );
        }
        admitted
    }

    fn is_one_of_us(&self, uid: u32, gid: u32) -> bool {
        if uid == 0 || uid == rustix::process::geteuid().as_raw() {
            return true;
        }
        // Without a key there is no control plane on this machine.
        std::fs::metadata(&self.member_key).is_ok_and(|key| {
            let bits = match (key.uid() == uid, key.gid() == gid) {
                (true, _) => 0o400,
                (_, true) => 0o040,
                _ => 0o004,
            };
            key.mode() & bits != 0
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn root_and_whoever_can_read_the_members_key_are_admitted() {
        let config = tempfile::tempdir().unwrap();
        let doorkeeper = Doorkeeper::new(config.path());
        let (stranger, strangers) = (54_321, 54_321);
        assert!(doorkeeper.is_one_of_us(0, 0));
        assert!(!doorkeeper.is_one_of_us(stranger, strangers), "no control plane is here");
        let key = config.path().join("pki/member.key");
        fs::create_dir(config.path().join("pki")).unwrap();
        fs::write(&key, "").unwrap();
        let (owner, group) = (fs::metadata(&key).unwrap().uid(), fs::metadata(&key).unwrap().gid());
        for (mode, of_owner, of_group, of_all) in [(0o600, true, false, false), (0o640, true, true, false)] {
            fs::set_permissions(&key, Permissions::from_mode(mode)).unwrap();
            assert_eq!(doorkeeper.is_one_of_us(owner, strangers), of_owner, "{mode:o}");
            assert_eq!(doorkeeper.is_one_of_us(stranger, group), of_group, "{mode:o}");
            assert_eq!(doorkeeper.is_one_of_us(stranger, strangers), of_all, "{mode:o}");
        }
        // Given to the control plane while netd runs, as `init` and `join` do.
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&key, Some(stranger), Some(strangers)).unwrap();
            assert!(doorkeeper.is_one_of_us(stranger, strangers) && !doorkeeper.is_one_of_us(stranger + 1, 1));
        }
    }
}
