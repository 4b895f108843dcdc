//! `describe pvc`: its volume, and the Pods that use it.

use serde_json::Value;

use super::Description;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::columns::NONE;
use crate::session::{Query, Session, identity};

pub async fn describe(session: &Session, claim: &Value, out: &mut Description<'_>) -> Result<(), CliError> {
    let (namespace, name) = identity(claim);
    let (pods, _) =
        session.list(Kind::POD, &Query { namespace: Some(namespace.to_owned()), ..Default::default() }).await?;
    let uses = |pod: &&Value| {
        pod["spec"]["volumes"].as_array().into_iter().flatten().any(|volume| {
            let ephemeral = || format!("{}-{}", identity(pod).1, volume["name"].as_str().unwrap_or_default()) == name;
            volume["persistentVolumeClaim"]["claimName"] == name || (volume["ephemeral"].is_object() && ephemeral())
        })
    };
    let users: Vec<&str> = pods.iter().filter(uses).map(|pod| identity(pod).1).collect();
    out.columns(&["Status", "StorageClass", "Volume", "Capacity"]);
    out.field("Used By", if users.is_empty() { NONE.to_owned() } else { users.join("\n") });
    Ok(())
}
