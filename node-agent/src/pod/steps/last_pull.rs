//! The outcome of a Pod's last pull with the policy `Always`, which decides whether it may restart without its registry.
use sha2::{Digest, Sha256};
use std::{
    fs,
    path::{Path, PathBuf},
};
use trellis_proto::pki::hex;

const REFUSED: &str = "refused";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The ID of the image that the Pod got.
    Image(String),
    /// The registry refused the Pod's credentials.
    Refused,
}

pub(super) struct LastPull {
    /// On disk.
    outcome: PathBuf,
    /// In memory, so that a reboot removes it.
    confirmation: PathBuf,
}

impl LastPull {
    pub fn new(pod_dir: &Path, memory_dir: &Path, image_name: &str) -> Self {
        // No volume has a dot in its name.
        let file = format!("{}.pull", hex(&Sha256::digest(image_name)));
        Self { outcome: pod_dir.join(&file), confirmation: memory_dir.join(file) }
    }

    pub(crate) fn outcome(&self) -> Option<Outcome> {
        let text = fs::read_to_string(&self.outcome).ok()?;
        Some(if text == REFUSED { Outcome::Refused } else { Outcome::Image(text) })
    }

    /// Returns once the outcome would survive a power cut.
    pub(crate) async fn record(self, outcome: Outcome) {
        if self.outcome().as_ref() == Some(&outcome) {
            return;
        }
        let text = match outcome {
            Outcome::Image(id) => id,
            Outcome::Refused => REFUSED.to_owned(),
        };
        let write = move || trellis_atomic_file::write(&self.outcome, text.as_bytes(), 0o600);
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!(%error, "cannot record the outcome of an image pull");
        }
    }

    /// Whether the registry has served the image to this Pod since the node booted.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmation.exists()
    }

    pub(crate) fn confirm(&self) {
        let created = fs::create_dir_all(trellis_atomic_file::directory_of(&self.confirmation));
        if let Err(error) = created.and_then(|()| fs::write(&self.confirmation, "")) {
            tracing::warn!(%error, "cannot record that the registry served an image");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// See `tests/fixtures/README.md`.
    #[test]
    fn a_released_outcome_opens() {
        let pod = trellis_test_support::files::fixture("level-7/pod-records");
        let outcome = LastPull::new(&pod, &pod, "10.96.210.199:5000/private:1").outcome();
        assert!(matches!(&outcome, Some(Outcome::Image(id)) if id.starts_with("sha256:")), "{outcome:?}");
    }
}
