//! Tells the control plane which addresses this node holds. The election does not depend on it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::sync::watch;
use trellis_proto::api::ReportHolderRequest;
use trellis_proto::api::virtual_ips_client::VirtualIpsClient;
use trellis_proto::client::Connection;
use trellis_proto::patience::stretched;

use super::Candidacies;

const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Also limits the writes of two holders that cannot hear each other.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Reports whenever a Service's status disagrees with the speaker.
#[derive(Debug)]
pub(crate) struct Reporter {
    pub(super) candidacies: watch::Receiver<Candidacies>,
    pub(super) held: watch::Receiver<BTreeSet<Ipv4Addr>>,
    pub(super) restarting: watch::Receiver<bool>,
}

impl Reporter {
    /// Runs until netd stops.
    pub async fn run(mut self, connection: Connection, node: String) {
        // After a restart, the speaker resumes its addresses a moment after it learns of them.
        drop(self.candidacies.wait_for(|candidacies| !candidacies.0.is_empty()).await);
        drop(tokio::time::timeout(stretched(RETRY_DELAY), self.held.wait_for(|held| !held.is_empty())).await);
        loop {
            let reports = self.outstanding(&node);
            for report in &reports {
                let send =
                    |channel| async { VirtualIpsClient::new(channel).report_holder(report.clone()).await.map(drop) };
                if let Err(status) = connection.call_within(stretched(CALL_TIMEOUT), send).await {
                    tracing::debug!(error = %status.message(), "cannot report a virtual IP");
                }
                // The remaining reports may be outdated.
                if self.held.has_changed().unwrap_or(true) {
                    break;
                }
            }
            tokio::select! {
                Ok(()) = self.held.changed() => {}
                Ok(()) = self.candidacies.changed(), if reports.is_empty() => {}
                () = tokio::time::sleep(RETRY_DELAY), if !reports.is_empty() => {}
                else => return,
            }
        }
    }

    fn outstanding(&mut self, node: &str) -> Vec<ReportHolderRequest> {
        let all_held = self.held.borrow_and_update().clone();
        // The speaker releases everything as it ends, but the next netd continues with those addresses.
        if *self.restarting.borrow() {
            return Vec::new();
        }
        let mut reports = Vec::new();
        for (address, candidacy) in &self.candidacies.borrow_and_update().0 {
            let held = all_held.contains(address);
            let outdated = candidacy.services.iter().filter(|(_, is_recorded)| **is_recorded != held);
            for (namespace, service) in outdated.filter_map(|(key, _)| key.split_once('/')) {
                let (node, namespace, service) = (node.into(), namespace.into(), service.into());
                reports.push(ReportHolderRequest { node, namespace, service, address: address.to_string(), held });
            }
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use super::super::candidacy::Candidacy;
    use super::super::election::Priority;
    use super::*;

    #[test]
    fn a_release_is_reported_unless_netd_is_restarting() {
        let services = [("default/web".to_owned(), true)].into();
        let recorded_as_holder = Candidacy { services, interface: None, priority: Priority::Ready };
        let candidacies = watch::Sender::new(Candidacies([(Ipv4Addr::new(10, 0, 0, 9), recorded_as_holder)].into()));
        let held = watch::Sender::default();
        let restarting = watch::Sender::new(false);
        let mut reporter = Reporter {
            candidacies: candidacies.subscribe(),
            held: held.subscribe(),
            restarting: restarting.subscribe(),
        };

        let reports = reporter.outstanding("n1");
        assert!(matches!(&reports[..], [report] if !report.held), "{reports:?}");
        restarting.send_replace(true);
        assert_eq!(reporter.outstanding("n1"), []);
    }
}
