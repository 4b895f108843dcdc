//! `set resources`.

use serde_json::{Value, json};
use trellis_model::Quantity;

use super::{Common, containers};
use crate::error::CliError;
use crate::session::Session;

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE NAME… or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    /// Containers to change; * is a wildcard
    #[arg(short, long, default_value = "*")]
    containers: String,
    /// Limits, such as cpu=200m,memory=512Mi; 0 removes one
    #[arg(long, value_name = "NAME=QUANTITY", value_delimiter = ',', value_parser = amount, required_unless_present = "requests")]
    limits: Vec<Amount>,
    /// Requests, such as cpu=100m,memory=256Mi; 0 removes one
    #[arg(long, value_name = "NAME=QUANTITY", value_delimiter = ',', value_parser = amount)]
    requests: Vec<Amount>,
    #[command(flatten)]
    common: Common,
}

/// A resource name and its quantity; `None` removes it.
type Amount = (String, Option<String>);

fn amount(text: &str) -> Result<Amount, String> {
    let (name, quantity) = text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=QUANTITY")?;
    let parsed = Quantity::parse(quantity).map_err(|e| e.to_string())?;
    Ok((name.to_owned(), (parsed.nano() != 0).then(|| quantity.to_owned())))
}

pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let change = |spec: &mut Value| {
        for container in containers(spec, &args.containers)? {
            set(container, "limits", &args.limits);
            set(container, "requests", &args.requests);
        }
        Ok(())
    };
    args.common.update(session, &args.resources, "resource requirements updated", change).await
}

fn set(container: &mut Value, field: &str, amounts: &[Amount]) {
    for (name, quantity) in amounts {
        if let Some(quantity) = quantity {
            container["resources"][field][name] = json!(quantity);
        } else if let Some(Value::Object(map)) = container.pointer_mut(&format!("/resources/{field}")) {
            map.shift_remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    #[test]
    fn other_amounts_stay_and_zero_removes() {
        let mut container = json!({"resources": {"limits": {"cpu": "1", "memory": "1Gi"}}});
        set(&mut container, "limits", &[amount("cpu=0").unwrap()]);
        set(&mut container, "requests", &[amount("cpu=100m").unwrap()]);
        assert_eq!(container["resources"], json!({"limits": {"memory": "1Gi"}, "requests": {"cpu": "100m"}}));
        assert!(amount("cpu").is_err() && amount("cpu=lots").is_err());
    }
}
