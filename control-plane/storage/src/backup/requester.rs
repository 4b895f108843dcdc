//! Shows each volume of a backup to admission and the audit log.

use trellis_apiserver::audit::{self, Attributes, Auditor, Entry, Outcome};
use trellis_apiserver::auth::{Caller, access_to};
use trellis_apiserver::ops::{ApiError, Target};
use trellis_model::Resource;

use crate::volumes::{CONTENT, VolumeError, VolumeOps};

const URI: &str = "/trellis.api.v1.Backups/Create";

/// In whose name a backup reads volumes.
pub struct Requester {
    caller: Caller,
    log: Option<Log>,
}

enum Log {
    Request(Entry),
    Internal(Auditor),
}

impl Requester {
    /// The client of the request that this task is serving.
    pub fn client(caller: Caller) -> Self {
        Self { caller, log: audit::current().map(Log::Request) }
    }

    pub(super) fn internal(component: &'static str, auditor: Option<Auditor>) -> Self {
        Self { caller: Caller::System(component), log: auditor.map(Log::Internal) }
    }

    /// Logs the verdict as an event about the volume, so that the audit rules for exports select it.
    pub(super) async fn admit(&self, volumes: &VolumeOps, name: &str) -> Result<(), VolumeError> {
        let entry = self.log.as_ref().map(|log| match log {
            Log::Request(parent) => parent.child(),
            Log::Internal(auditor) => {
                auditor.begin_internal(&self.caller, Attributes { uri: URI.to_owned(), ..Attributes::default() })
            }
        });
        let admission = async {
            let target = Target::new(Resource::PersistentVolume, "", name);
            audit::start_with(&access_to("get", &target, CONTENT), Some(target.kind.version()));
            volumes.admit_backup(&self.caller, name).await
        };
        let verdict = audit::scope(entry.clone(), admission).await;
        if let Some(entry) = entry {
            entry.complete(outcome(&verdict));
        }
        verdict
    }
}

fn outcome(verdict: &Result<(), VolumeError>) -> Outcome {
    match verdict {
        Ok(()) => Outcome { code: 200, ..Outcome::default() },
        Err(VolumeError::Api(ApiError::Denied(denial))) => {
            Outcome { code: denial.code, reason: denial.reason.clone(), message: denial.message.clone() }
        }
        Err(error) => Outcome { code: 500, reason: "InternalError".to_owned(), message: error.to_string() },
    }
}
