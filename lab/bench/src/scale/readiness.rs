//! Follows all Nodes of either system, to tell which of them stopped being Ready.

use std::{collections::HashSet, sync::Arc, time::Duration};

use serde_json::Value;

use super::fleet::Fleet;
use crate::{api::rest::client::Client, cluster::api::condition};

const RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) async fn follow(client: Client, fleet: Arc<Fleet>) {
    let (mut was_ready, mut revision) = (HashSet::new(), String::new());
    loop {
        let path = format!("/api/v1/nodes?watch=1&resourceVersion={revision}");
        let on_line = |line: &[u8]| {
            let event: Value = serde_json::from_slice(line).unwrap_or_default();
            let (node, metadata) = (&event["object"], &event["object"]["metadata"]);
            // An error has none, so the next watch starts with the current Nodes.
            metadata["resourceVersion"].as_str().unwrap_or_default().clone_into(&mut revision);
            let Some(name) = metadata["name"].as_str() else { return };
            let is_ready = condition(node, "Ready") == Some("True");
            if is_ready {
                was_ready.insert(name.to_owned());
            } else if was_ready.contains(name) {
                fleet.note_not_ready(name);
            }
            if metadata["labels"]["simulated"].is_string() {
                fleet.note_usable(name, is_ready && node["spec"]["taints"][0].is_null());
            }
        };
        drop(client.watch(&path, on_line).await);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
