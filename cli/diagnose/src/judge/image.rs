//! Why an image cannot be pulled, why the node tried to, and whether a Pod runs an outdated one.

use trellis_model::images::{self, repository};
use trellis_model::k8s_openapi::api::core::v1::{Node, Pod, Secret};
use trellis_proto::evidence::{Pull, PullOutcome, PullTrigger};

use super::references::Need;
use super::suspect::Suspect;
use super::{pod_info, program, references};
use crate::context::Context;
use crate::object::{Named, Parts, items, text};
use crate::report::{Code, Finding, Reason};
use crate::text::quoted;

const IMPORT: &str = "import the image with `trellis image import`";
const COPY_FAILED: &str = "ImageCopyFailed";

/// `reason` and `message` are those of the waiting container.
pub(super) fn examine(container: &Suspect<'_>, reason: &str, message: &str) -> Finding {
    let image = text(&container.spec.image);
    let symptom = format!("the image {image:?} of container {:?} cannot be pulled", container.name);
    let pull = container.facts().and_then(|facts| facts.pull.as_ref());
    let found = match reason {
        "InvalidImageName" if image.contains(['$', '{', '<']) => Some(because(
            "its name has a placeholder",
            "write the image's name out; nothing substitutes variables in it",
        )),
        "InvalidImageName" => {
            Some(because("its name is invalid", "write it as registry/name:tag, in lower case and without a scheme"))
        }
        _ => pull.and_then(|pull| on_node(container, pull).or_else(|| of_outcome(container, pull))),
    };
    let never =
        || because("the node lacks it, and imagePullPolicy is Never", format!("{IMPORT}, or change imagePullPolicy"));
    let finding = match found.or_else(|| (reason == "ErrImageNeverPull").then(never)) {
        Some(found) => Finding { reason: Reason::ImagePull, cause: format!("{symptom}: {}", found.cause), ..found },
        None => Finding::unknown(Reason::ImagePull, symptom),
    };
    let error = container.warnings("Failed").into_iter().find(|warning| warning.contains(image)).unwrap_or(message);
    finding.with([error.to_owned()]).with(container.warning(COPY_FAILED))
}

/// Warns about a container whose tag has come to mean another image on its node.
pub(super) fn warn_if_outdated(cx: Context<'_>, pod: &Pod) {
    let Some(node) = cx.get::<Node>(text(&pod.spec().node_name)).object() else { return };
    for container in &pod.spec().containers {
        let status = pod_info::statuses(pod).find(|status| status.name == container.name);
        let running = status.filter(|status| status.state.as_ref().is_some_and(|state| state.running.is_some()));
        let Some(digest) = running.and_then(|status| status.image_id.rsplit('@').next()) else { continue };
        let tag = images::full_name(text(&container.image));
        let Some(current) = images::of_node(node).iter().find(|image| items(&image.names).any(|name| *name == tag))
        else {
            continue;
        };
        let is_same_tag = running.is_some_and(|status| images::full_name(&status.image) == tag);
        if is_same_tag && !items(&current.names).any(|name| name.ends_with(digest)) {
            let warning = pod_info::data_loss_warning(pod);
            cx.warn(format!(
                "{} still runs an earlier image than the one that was last imported or pulled as {}; replace its Pods to \
                 use the new one{warning}",
                pod_info::workload_name(pod),
                text(&container.image)
            ));
        }
    }
}

fn because(cause: impl Into<String>, fix: impl Into<String>) -> Finding {
    Finding::new(Reason::ImagePull, cause, fix)
}

/// The node has the image, or one that was probably meant.
fn on_node(container: &Suspect<'_>, pull: &Pull) -> Option<Finding> {
    if pull.outcome() == PullOutcome::WrongPlatform {
        return None;
    }
    if pull.was_present && pull.outcome() != PullOutcome::Unauthorized {
        let default = if pull.trigger() == PullTrigger::LatestTag { ", the default for the tag latest" } else { "" };
        let cause = format!("the node has it, but asks the registry because imagePullPolicy is Always{default}");
        return Some(because(cause, "set imagePullPolicy: IfNotPresent").code(Code::ImageAlwaysPulled));
    }
    if matches!(pull.outcome(), PullOutcome::NeverPull | PullOutcome::RegistryFailed) && is_on_node(container, pull) {
        let cause = "the node has it, but as a private image that was pulled with other credentials";
        let fix = "give the Pod the imagePullSecrets that pulled it; other credentials need the registry's answer";
        return Some(because(cause, fix).code(Code::PullSecret).likely());
    }
    // Other nodes have the image, so its name is right.
    if container.warning(COPY_FAILED).is_some() {
        return None;
    }
    let (full, written) = (repository(&pull.image), repository(text(&container.spec.image)));
    let is_meant = |other: &str| other.ends_with(&format!("/{written}")) || strsim::osa_distance(other, full) <= 2;
    let similar = pull.similar_images.iter().find(|other| **other != pull.image && is_meant(repository(other)))?;
    if !matches!(pull.outcome(), PullOutcome::NotFound | PullOutcome::NeverPull | PullOutcome::RegistryFailed) {
        return None;
    }
    let part = if repository(similar) == full { "tag" } else { "name" };
    let policy =
        if text(&container.spec.image_pull_policy) == "Always" { " with imagePullPolicy: IfNotPresent" } else { "" };
    let fix = format!("use {similar}{policy} if that was meant; otherwise push it, or {IMPORT}");
    Some(
        because(format!("its {part} differs from {similar}, which the node has"), fix)
            .code(Code::ImageMisspelt)
            .likely(),
    )
}

fn is_on_node(container: &Suspect<'_>, pull: &Pull) -> bool {
    let node = container.cx.get::<Node>(text(&container.pod.spec().node_name)).object();
    let mut names =
        node.into_iter().flat_map(|node| items(&node.status().images)).flat_map(|image| items(&image.names));
    names.any(|name| *name == pull.image)
}

fn of_outcome(container: &Suspect<'_>, pull: &Pull) -> Option<Finding> {
    let registry = pull.image.split('/').next().unwrap_or_default();
    let finding = match pull.outcome() {
        PullOutcome::Unauthorized => {
            let finding = broken_secret(container).unwrap_or_else(|| unauthorized(container, pull, registry));
            return Some(finding.code(Code::PullSecret));
        }
        PullOutcome::NotFound => {
            because(format!("{registry} has no such name or tag"), "correct the image's name or tag, or push it")
        }
        PullOutcome::WrongPlatform => {
            let ours = &program::inspect(container.cx, container.pod)?.node_architecture;
            because(format!("it is not built for the node's processor, {ours}"), format!("build it for linux/{ours}"))
        }
        PullOutcome::PlainHttp => {
            because(format!("{registry} has no TLS"), "list the registry as insecure on the nodes, or give it TLS")
        }
        PullOutcome::UntrustedCertificate => because(
            format!("the node does not trust the certificate of {registry}"),
            "install the registry's CA on the nodes",
        ),
        PullOutcome::RegistryFailed if registry.starts_with("localhost") || registry.starts_with("127.") => because(
            format!("{registry} means the node itself, where no registry answers"),
            format!("use an address that the nodes reach, or {IMPORT}"),
        ),
        PullOutcome::RegistryFailed => because(
            format!("the node lacks it, and {registry} is unreachable or failing"),
            format!("check the registry's name and that the node reaches it, or {IMPORT}"),
        ),
        _ => return None,
    };
    Some(finding.with(broken_secret(container).map(|secret| format!("also, {}: {}", secret.cause, secret.fix))))
}

fn broken_secret(container: &Suspect<'_>) -> Option<Finding> {
    let named = references::of_pod(container.pod.spec(), Need::PullImage);
    if let Some(missing) = references::follow(container.cx, &named).into_iter().next() {
        return Some(Finding { cause: format!("the pull {}", missing.cause), ..missing });
    }
    let mut secrets = named.iter().filter_map(|to| container.cx.get::<Secret>(to.name).object());
    let wrong = secrets.find(|secret| !is_for_registries(secret))?;
    let cause = format!(
        "the pull Secret {} has the type {}, not kubernetes.io/dockerconfigjson",
        wrong.name(),
        text(&wrong.type_)
    );
    Some(because(cause, "make another with `trellis create secret docker-registry`, and name it in imagePullSecrets"))
}

fn is_for_registries(secret: &Secret) -> bool {
    text(&secret.type_).starts_with("kubernetes.io/docker")
}

fn unauthorized(container: &Suspect<'_>, pull: &Pull, registry: &str) -> Finding {
    if pull.credentials > 0 {
        let fix = "correct the user and password in the Pod's imagePullSecrets, and check the image's name";
        return because(format!("{registry} refuses the Pod's credentials"), fix);
    }
    if items(&container.pod.spec().image_pull_secrets).next().is_some() {
        let fix = format!("add a Secret with --docker-server={} to imagePullSecrets", quoted(registry));
        return because(format!("none of its imagePullSecrets has credentials for {registry}"), fix);
    }
    let existing = container.cx.all::<Secret>().into_iter().find(|secret| is_for_registries(secret));
    let secret = existing.map_or("a docker-registry Secret".to_owned(), |secret| format!("Secret {}", secret.name()));
    let fix =
        format!("add {secret} to imagePullSecrets. Some registries also answer so for a name that does not exist");
    because(format!("{registry} asks for a login, and the Pod has no imagePullSecrets"), fix)
}
