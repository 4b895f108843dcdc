//! Why a node has stopped or rejected a whole Pod.

use trellis_model::Quantity;
use trellis_model::k8s_openapi::api::core::v1::Pod;

use crate::object::{Parts, text};
use crate::report::{Finding, Reason};
use crate::text::quoted;

pub(super) fn examine(pod: &Pod) -> Finding {
    let (reason, message) = (text(&pod.status().reason), text(&pod.status().message));
    let cause = format!("the Pod was stopped ({reason}): {message}");
    let fix = match reason {
        "Evicted" => &eviction_fix(message, text(&pod.spec().node_name)),
        "DeadlineExceeded" => "raise or remove the Pod's activeDeadlineSeconds",
        "OutOfcpu" | "OutOfmemory" => "lower the Pod's requests, or remove spec.nodeName and let the scheduler choose",
        "NodePorts" => "use another hostPort, or remove spec.nodeName and let the scheduler choose",
        "SysctlForbidden" => "remove the sysctl, or allow it in the node's configuration",
        "PodOSNotSupported" => "set spec.os.name to linux, with a Linux image",
        _ => return Finding::unknown(Reason::Evicted, cause),
    };
    Finding::new(Reason::Evicted, cause, fix)
}

/// The API has no field for the resource that ran short. It is named in the message, in the kubelet's fixed words.
fn eviction_fix(message: &str, node: &str) -> String {
    let was_low_on = |resource| message.starts_with(&format!("The node was low on resource: {resource}."));
    let advice = if message.starts_with("Pod was rejected: The node had condition") {
        "wait until the node's pressure ends, or use another node"
    } else if was_low_on("memory") && was_within_request(message) {
        "the Pod stayed within its request, so a higher one would not help. Programs outside the cluster, the daemons \
         or critical Pods took the node's memory: stop them, add memory, or reserve their share with the agent's \
         --system-reserved"
    } else if was_low_on("memory") {
        "set resources.requests.memory to what the Pod needs: Pods above their request are evicted first"
    } else if was_low_on("pids") {
        "find out why the Pod starts so many processes or threads"
    } else if message.contains(" Its claim ") {
        "the claim's data is intact and still takes the space: enlarge the disk, or move the claim with \
         `trellis volume move`. A StorageClass with enforceSize keeps a volume within its claim"
    } else if was_low_on("inodes") {
        "make the Pod create fewer files, or give the node's file system more inodes"
    } else if was_low_on("ephemeral-storage") && was_within_request(message) {
        "the Pod stayed within its request, so a higher one would not help. Something else has filled the node's disk: \
         free space there, or enlarge it"
    } else if was_low_on("ephemeral-storage") {
        "make the Pod write less, or set resources.requests.ephemeral-storage to what it needs"
    } else {
        return "raise the limit or the request that the message names, then recreate the Pod".to_owned();
    };
    format!("{advice}. Then recreate the Pod; `trellis why node/{}` shows whether the pressure lasts", quoted(node))
}

fn was_within_request(message: &str) -> bool {
    let amount = |label: &str| {
        let (_, rest) = message.split_once(label)?;
        let word = rest.split(' ').next()?;
        Quantity::parse(word.trim_end_matches([',', '.'])).ok()
    };
    match (amount("The Pod was using "), amount(", request is ")) {
        (Some(used), Some(requested)) => !requested.is_zero() && used <= requested,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::eviction_fix;

    #[test]
    fn the_advice_for_an_evicted_pod_follows_the_shortage() {
        for (message, advice) in [
            ("The node was low on resource: memory. Threshold", "resources.requests.memory"),
            ("The node was low on resource: pids. Threshold", "processes or threads"),
            ("The node was low on resource: inodes. Threshold", "fewer files"),
            ("The node was low on resource: ephemeral-storage. Threshold", "requests.ephemeral-storage"),
            ("The node was low on resource: ephemeral-storage. Its claim \"d\" was using", "data is intact"),
            ("Pod was rejected: The node had condition: [DiskPressure].", "trellis why node/n1"),
            ("Usage of EmptyDir volume \"v\" exceeds the limit \"9Mi\".", "raise the limit"),
        ] {
            let fix = eviction_fix(message, "n1");
            assert!(fix.contains(advice), "{message}: {fix}");
        }
    }

    #[test]
    fn a_higher_request_is_advised_only_to_a_pod_that_exceeded_its_own() {
        for resource in ["memory", "ephemeral-storage"] {
            for (used, requested, has_exceeded) in [
                ("164516Ki", "200Mi", false),
                ("200Mi", "200Mi", false),
                ("900Mi", "1Gi", false),
                ("204801Ki", "200Mi", true),
                ("4Ki", "0", true),
                ("0", "0", true),
                ("much", "1Gi", true),
            ] {
                let message = format!(
                    "The node was low on resource: {resource}. Threshold quantity: 100Mi, available: 9Mi. \
                     The Pod was using {used}, request is {requested}."
                );
                let fix = eviction_fix(&message, "n1");
                assert_eq!(fix.contains("set resources.requests"), has_exceeded, "{message}: {fix}");
                assert_eq!(fix.contains("stayed within its request"), !has_exceeded, "{message}: {fix}");
            }
        }
    }
}
