//! Which objects a verb is about: those named, those of a selector, all of a type, or a manifest's. What
//! contradicts itself is refused in kubectl's words: the one that is ignored would be a surprise.

use crate::error::CliError;
use crate::manifest::{self, Loaded, Source, Validate};
use crate::selector::SelectorFlag;
use crate::session::{Session, identity};
use crate::target::{self, Target};

/// What chooses objects beside the resources that are named.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Choice<'a> {
    /// -l.
    pub labels: Option<&'a SelectorFlag>,
    /// --field-selector.
    pub fields: Option<&'a SelectorFlag>,
    /// --all.
    pub all: bool,
    /// A type alone means all of its objects: for verbs that only look.
    pub type_alone: bool,
}

impl Choice<'_> {
    /// Whether a selector narrows the choice. A blank one does not.
    pub(crate) fn selects(&self) -> bool {
        [self.labels, self.fields].into_iter().flatten().any(|flag| flag.get().is_some())
    }

    /// Refuses a blank selector if it is all that would limit these targets.
    pub(crate) fn refuse_blank_selector(&self, targets: &[Target]) -> Result<(), CliError> {
        if self.all || self.selects() || targets.iter().all(|t| t.name.is_some()) {
            return Ok(());
        }
        self.labels.map(|flag| flag.required("-l")).transpose()?;
        self.fields.map(|flag| flag.required("--field-selector")).transpose()?;
        Ok(())
    }

    /// Reads the resources of a verb that takes them.
    pub(crate) async fn targets(&self, session: &Session, resources: &[String]) -> Result<Vec<Target>, CliError> {
        let refused = |why: &str| Err(CliError::Usage(why.to_owned()));
        let selected = self.selects();
        if self.all && selected {
            return refused("cannot set --all and --selector at the same time");
        }
        let targets = target::parse(session.kinds().await?, resources)?;
        if targets.iter().any(|t| t.name.is_some()) && (self.all || selected) {
            return refused("name cannot be provided when a selector is specified");
        }
        if targets.iter().any(|t| t.name.is_none()) && !(self.all || selected || self.type_alone) {
            self.refuse_blank_selector(&targets)?;
            return refused(
                "resource(s) were provided, but no name was specified: name them, or use -l LABELS or --all",
            );
        }
        Ok(targets)
    }

    /// Reads the resources, or the manifests that name them; and why some of the manifests name nothing.
    pub(crate) async fn targets_or_manifests(
        &self,
        verb: &str,
        resources: &[String],
        source: &Source,
        session: &Session,
    ) -> Result<(Vec<Target>, Vec<CliError>), CliError> {
        if source.is_empty() {
            return Ok((self.targets(session, resources).await?, Vec::new()));
        }
        self.of_manifests(resources)?;
        let Loaded { manifests, unusable } = manifest::load(verb, source, session, Validate::Ignore).await?;
        let target = |m: &manifest::Manifest| {
            let (namespace, name) = identity(&m.object);
            Target { kind: m.kind, name: Some(name.to_owned()), namespace: Some(namespace.to_owned()) }
        };
        Ok((manifests.iter().map(target).collect(), unusable))
    }

    /// For a verb that is given manifests: they name their objects, and nothing else may.
    pub(crate) fn of_manifests(&self, resources: &[String]) -> Result<(), CliError> {
        let too_much = match resources {
            [] if !self.all && !self.selects() => return Ok(()),
            [] => "a selector or --all",
            _ => "resource arguments",
        };
        Err(CliError::Usage(format!(
            "when files or stdin are provided as input, you may not specify {too_much} as well"
        )))
    }
}

/// The targets of a verb that needs each object's name, and why some of the manifests name nothing.
pub(crate) async fn named_targets(
    verb: &str,
    resources: &[String],
    source: &Source,
    session: &Session,
) -> Result<(Vec<Target>, Vec<CliError>), CliError> {
    let choice = Choice { type_alone: true, ..Choice::default() };
    let (targets, unusable) = choice.targets_or_manifests(verb, resources, source, session).await?;
    if targets.is_empty() && unusable.is_empty() {
        return Err(CliError::Local(format!("no objects passed to {verb}")));
    }
    match targets.iter().find(|t| t.name.is_none()) {
        Some(t) => Err(CliError::Usage(format!("specify which {} to {verb}: `trellis {verb} TYPE/NAME`", t.kind))),
        None => Ok((targets, unusable)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;

    const NONE: Choice<'_> = Choice { labels: None, fields: None, all: false, type_alone: false };

    fn words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn what_contradicts_itself_is_refused() {
        let [web, node, space] = ["app=web", "spec.nodeName=n1", " "].map(|text| text.parse().unwrap());
        let labels = Choice { labels: Some(&web), ..NONE };
        let fields = Choice { fields: Some(&node), ..NONE };
        let blank = Choice { labels: Some(&space), ..NONE };
        let all = Choice { all: true, ..NONE };
        let looks = Choice { type_alone: true, ..NONE };
        let (named, unnamed, both) =
            (Some("name cannot be provided"), Some("no name was specified"), Some("--all and --selector"));
        for (choice, resources, refusal) in [
            (NONE, "deploy", unnamed),
            (NONE, "deploy web api", None),
            (NONE, "deploy/web pod/x", None),
            (labels, "deploy", None),
            (labels, "deploy web", named),
            (labels, "deploy/web", named),
            (fields, "pods", None),
            (fields, "pods x", named),
            (blank, "deploy", Some("the selector is empty")),
            (Choice { fields: Some(&space), ..NONE }, "deploy", Some("--field-selector would match every")),
            (blank, "deploy web", None),
            (Choice { all: true, ..blank }, "deploy", None),
            (Choice { type_alone: true, ..blank }, "deploy", None),
            (all, "deploy", None),
            (all, "deploy web", named),
            (Choice { labels: Some(&web), ..all }, "deploy", both),
            (looks, "deploy", None),
            (looks, "deploy web", None),
            (Choice { labels: Some(&web), ..looks }, "deploy", None),
            (Choice { labels: Some(&web), ..looks }, "deploy/web", named),
        ] {
            match (choice.targets(&Session::without_context(), &words(resources)).await, refusal) {
                (Ok(targets), None) => assert!(!targets.is_empty(), "{choice:?} {resources}"),
                (Err(CliError::Usage(told)), Some(words)) => assert!(told.contains(words), "{resources}: {told}"),
                (other, _) => panic!("{choice:?} {resources}: {other:?}"),
            }
        }
    }

    #[test]
    fn manifests_name_their_objects_alone() {
        assert!(NONE.of_manifests(&[]).is_ok());
        let told =
            |choice: Choice<'_>, resources: &str| choice.of_manifests(&words(resources)).unwrap_err().to_string();
        assert!(told(NONE, "pod b").contains("may not specify resource arguments as well"));
        assert!(told(Choice { labels: Some(&"a=b".parse().unwrap()), ..NONE }, "").contains("a selector or --all"));
        assert!(told(Choice { all: true, ..NONE }, "").contains("a selector or --all"));
    }
}
