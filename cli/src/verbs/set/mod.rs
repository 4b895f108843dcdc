//! `set`: changes containers in any kind that has a Pod spec.

mod env;
mod image;
mod resources;

use serde_json::Value;
use trellis_client::Patch;

use super::choice::Choice;
use super::printer::Printer;
use super::{DryRun, Failures, select, unless_changed};
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::{self, Loaded, Source, Validate};
use crate::object::difference;
use crate::output::{self, Output, OutputParser};
use crate::selector::SelectorFlag;
use crate::session::{Session, identity};

pub(crate) const EXAMPLES: &str = "Examples:
  trellis set image deploy/web web=nginx:1.29
  trellis set image deploy --all '*=nginx:1.29'     # every container
  trellis set image -f web.yaml web=nginx:1.29 --local -o yaml
  trellis set env deploy/web MODE=fast DEBUG-       # set MODE, remove DEBUG
  trellis set env deploy/web --from=secret/db --prefix=DB_
  trellis set env deploy/web --list
  trellis set resources deploy/web --requests=cpu=100m --limits=memory=256Mi";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Action {
    /// Change the images of containers
    Image(image::Args),
    /// Change or list the environment variables of containers
    Env(env::Args),
    /// Change the resource requests and limits of containers
    Resources(resources::Args),
}

/// Runs the subcommand.
pub(crate) async fn run(session: Session, action: Action) -> Result<(), CliError> {
    match action {
        Action::Image(args) => image::run(session, args).await,
        Action::Env(args) => env::run(session, args).await,
        Action::Resources(args) => resources::run(session, args).await,
    }
}

#[derive(clap::Args, Debug)]
struct Common {
    #[command(flatten)]
    source: Source,
    /// Label selector, such as app=web
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Select every object of the type in the namespace
    #[arg(long)]
    all: bool,
    /// Change the objects in -f and print them, without contacting the server
    #[arg(long)]
    local: bool,
    /// Check the request without persisting it
    #[arg(long, value_enum, default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    dry_run: DryRun,
    /// Print the objects in this format; also jsonpath=TEMPLATE or jsonpath-file=FILE
    #[arg(short, long, value_parser = OutputParser::Write)]
    output: Option<Output>,
}

impl Common {
    /// Splits the operands into resources and the changes that follow them.
    fn split(operands: &[String]) -> (Vec<String>, Vec<String>) {
        let is_change = |word: &String| word.contains('=') || word.ends_with('-');
        let (resources, changes) = operands.split_at(operands.iter().position(is_change).unwrap_or(operands.len()));
        (resources.to_vec(), changes.to_vec())
    }

    /// The selected objects. Each has a Pod spec.
    async fn objects(
        &self,
        session: &mut Session,
        resources: &[String],
    ) -> Result<(Vec<(Kind, Value)>, Failures), CliError> {
        let choice = Choice { labels: self.selector.as_ref(), all: self.all, ..Choice::default() };
        let no_pods = |kind: Kind| CliError::Usage(format!("a {kind} has no Pod template"));
        if self.local {
            choice.of_manifests(resources)?;
            session.skip_discovery();
            let Loaded { manifests, unusable } = manifest::load("set", &self.source, session, Validate::Warn).await?;
            return Ok((manifests.into_iter().map(|m| (m.kind, m.object)).collect(), Failures::of(&unusable)));
        }
        let (mut targets, unusable) = choice.targets_or_manifests("set", resources, &self.source, session).await?;
        // A file, or the category `all`, usually has Services beside its workloads.
        let is_broad = !self.source.is_empty() || targets.iter().all(|t| t.name.is_none());
        if is_broad && targets.iter().any(|t| t.kind.pod_spec_pointer().is_some()) {
            targets.retain(|t| t.kind.pod_spec_pointer().is_some());
        }
        if let Some(t) = targets.iter().find(|t| t.kind.pod_spec_pointer().is_none()) {
            return Err(no_pods(t.kind));
        }
        let mut failures = Failures::of(&unusable);
        Ok((select(session, &targets, self.selector.as_ref(), &mut failures).await?, failures))
    }

    /// Applies `change` to each object's Pod spec, and reports the changed objects as `done`.
    async fn update(
        &self,
        mut session: Session,
        resources: &[String],
        done: &str,
        change: impl Fn(&mut Value) -> Result<(), String>,
    ) -> Result<(), CliError> {
        let (objects, mut failures) = self.objects(&mut session, resources).await?;
        let mut printer = Printer::new(self.output.as_ref(), self.dry_run);
        for (kind, object) in objects {
            let changed = |mut object: Value| {
                let id = output::name_of(kind, &object);
                if let Some(spec) = kind.pod_spec_pointer().and_then(|at| object.pointer_mut(at)) {
                    change(spec).map_err(|why| CliError::Local(format!("{id}: {why}")))?;
                }
                Ok::<_, CliError>(object)
            };
            let (namespace, name) = identity(&object);
            let result = unless_changed(async || {
                if self.local {
                    return changed(object.clone()).map(|new| (new != object, new));
                }
                let live = session.get(kind, namespace, name).await?;
                let Some(mut patch) = difference(&live, &changed(live.clone())?) else { return Ok((false, live)) };
                // A merge patch replaces whole lists, so it must apply to the version that was read.
                patch["metadata"]["resourceVersion"] = live["metadata"]["resourceVersion"].clone();
                let params = self.dry_run.patch_params("kubectl-set");
                let api = session.api(kind, namespace)?;
                let written = session.run_and_warn(api.patch(name, &params, &Patch::Merge(patch))).await?;
                Ok((true, written.object))
            });
            // Like kubectl, print no line for an unchanged object. With -o it stays in the output.
            if let Some((_, new)) =
                failures.take(result.await)?.filter(|(differs, _)| *differs || self.output.is_some())
            {
                printer.add(kind, new, done)?;
            }
        }
        printer.end()?;
        failures.end()
    }
}

/// The init containers and containers whose names match `pattern`, in which `*` matches any text.
fn containers<'a>(spec: &'a mut Value, pattern: &str) -> Result<Vec<&'a mut Value>, String> {
    let lists = spec.as_object_mut().into_iter().flatten();
    let lists = lists.filter(|(field, _)| matches!(field.as_str(), "initContainers" | "containers"));
    let all = lists.filter_map(|(_, list)| list.as_array_mut()).flatten();
    let found: Vec<_> = all.filter(|c| c["name"].as_str().is_some_and(|name| matches_glob(pattern, name))).collect();
    if found.is_empty() { Err(format!("unable to find container named {pattern:?}")) } else { Ok(found) }
}

fn matches_glob(pattern: &str, name: &str) -> bool {
    let Some((head, tail)) = pattern.split_once('*') else { return pattern == name };
    let (middle, last) = tail.rsplit_once('*').unwrap_or(("", tail));
    let between = name.strip_prefix(head).and_then(|rest| rest.strip_suffix(last));
    between.and_then(|text| middle.split('*').try_fold(text, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_patterns() {
        for (pattern, want) in
            [("*", true), ("web-1", true), ("web", false), ("w*", true), ("*b*1", true), ("*x*", false)]
        {
            assert_eq!(matches_glob(pattern, "web-1"), want, "{pattern}");
        }
    }
}
