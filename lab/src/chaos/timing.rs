//! How quickly the cluster reacts to a lost node during a test.

use serde::{Deserialize, Serialize};

use crate::{Error, Result, backend::ChaosBackend};

/// The value of `--timing`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Timing {
    /// Trellis' own failure detection, which takes about two seconds
    #[default]
    Trellis,
    /// As slow as the defaults of Kubernetes
    Kubernetes,
}

impl Timing {
    /// Configures the lab, before the application is deployed.
    pub(crate) fn apply(self, _lab: &dyn ChaosBackend) -> Result<()> {
        match self {
            Self::Trellis => Ok(()),
            Self::Kubernetes => {
                Err(Error::Format { what: "--timing kubernetes".to_owned(), why: "not supported yet".to_owned() })
            }
        }
    }

    /// Gives the lab its own timing back, also after a failed [`Timing::apply`].
    pub(crate) fn restore(self, _lab: &dyn ChaosBackend) -> Result<()> {
        Ok(())
    }
}
