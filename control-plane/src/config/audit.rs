//! The flags of the audit log, which have kube-apiserver's names.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use trellis_apiserver::audit::{LogOptions, Policy};

use super::ConfigError;

const DEFAULT_MAX_MEGABYTES: u32 = 50;
const DEFAULT_MAX_BACKUPS: u16 = 3;

/// The audit log is on if there is a policy file.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct AuditArgs {
    /// The audit policy [default: audit-policy.yaml in the configuration directory, if it exists]
    #[arg(long, env = "TRELLIS_AUDIT_POLICY_FILE", value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// The audit log, or - for standard output [default: audit/audit.log in the data directory]
    #[arg(long, env = "TRELLIS_AUDIT_LOG_PATH", value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// The size at which the audit log is rotated [default: 50]
    #[arg(long, env = "TRELLIS_AUDIT_LOG_MAXSIZE", value_name = "MEGABYTES")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    audit_log_maxsize: Option<u32>,
    /// How many rotated audit logs are kept [default: 3]
    #[arg(long, env = "TRELLIS_AUDIT_LOG_MAXBACKUP", value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    audit_log_maxbackup: Option<u16>,
}

impl AuditArgs {
    pub(super) fn load(&self, config_dir: &Path, data_dir: &Path) -> Result<Option<(Policy, LogOptions)>, ConfigError> {
        let path = self.audit_policy_file.clone().unwrap_or_else(|| config_dir.join("audit-policy.yaml"));
        let is_expected = self.audit_policy_file.is_some() || self.audit_log_path.is_some();
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound && !is_expected => return Ok(None),
            Err(source) => return Err(ConfigError::Io { path, source }),
        };
        let policy = Policy::parse(&text).map_err(|source| ConfigError::AuditPolicy { path, source })?;
        let log = LogOptions {
            path: self.audit_log_path.clone().unwrap_or_else(|| data_dir.join("audit/audit.log")),
            max_bytes: u64::from(self.audit_log_maxsize.unwrap_or(DEFAULT_MAX_MEGABYTES)) << 20,
            max_backups: self.audit_log_maxbackup.unwrap_or(DEFAULT_MAX_BACKUPS),
        };
        Ok(Some((policy, log)))
    }
}
