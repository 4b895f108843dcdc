//! The flags that every command parses.

use std::path::PathBuf;

/// Options of every verb.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct Global {
    /// Context to use [default: the current one]
    #[arg(long, global = true, env = "TRELLIS_CONTEXT", value_name = "NAME")]
    pub context: Option<String>,
    /// Configuration file with the contexts [default: $TRELLIS_CONFIG or ~/.config/trellis/config.json]
    #[arg(long, global = true, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Namespace to use [default: the context's]
    #[arg(short, long, global = true, value_name = "NAME")]
    pub namespace: Option<String>,
}

/// Where the units look for their configuration.
pub const CONFIG_DIR: &str = "/etc/trellis";

/// The node configuration of commands that have no `--config-dir`.
#[must_use]
pub fn config_dir() -> PathBuf {
    std::env::var_os("TRELLIS_CONFIG_DIR").map_or_else(|| CONFIG_DIR.into(), PathBuf::from)
}
