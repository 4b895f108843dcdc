//! What the verbs that write print about each object.

use serde_json::Value;

use super::DryRun;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, Format, Output};

/// What a template is applied to when several objects were written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TemplateInput {
    EachObject,
    /// One List of them, as in `kubectl apply`.
    List,
}

/// Prints a line for each written object, or the objects themselves at the end. A template that does not fit an
/// object therefore never interrupts the writes.
pub(crate) struct Printer<'a> {
    output: Option<&'a Output>,
    dry_run: DryRun,
    template_input: TemplateInput,
    objects: Vec<Value>,
}

impl<'a> Printer<'a> {
    pub(crate) fn new(output: Option<&'a Output>, dry_run: DryRun) -> Self {
        Self { output, dry_run, template_input: TemplateInput::EachObject, objects: Vec::new() }
    }

    pub(crate) fn template_input(self, template_input: TemplateInput) -> Self {
        Self { template_input, ..self }
    }

    /// Reports that the object was `done`, such as "created".
    pub(crate) fn add(&mut self, kind: Kind, object: Value, done: &str) -> Result<(), CliError> {
        self.add_with_note(kind, object, done, "")
    }

    /// Like [`Printer::add`], with a remark at the end of the line.
    pub(crate) fn add_with_note(&mut self, kind: Kind, object: Value, done: &str, note: &str) -> Result<(), CliError> {
        let name = output::name_of(kind, &object);
        match self.output {
            Some(chosen) if chosen.shows_objects() => {
                self.objects.push(object);
                Ok(())
            }
            Some(Output::As(Format::Name)) => output::print(&format!("{name}\n")),
            _ => output::print(&format!("{name} {done}{}{note}\n", self.dry_run.suffix())),
        }
    }

    /// Prints the collected objects.
    pub(crate) fn end(self) -> Result<(), CliError> {
        match self.output {
            Some(chosen) if !self.objects.is_empty() => {
                output::print(&render(chosen, self.objects, self.template_input)?)
            }
            _ => Ok(()),
        }
    }
}

/// The text of objects, in a format that [shows them](Output::shows_objects).
pub(crate) fn render(chosen: &Output, objects: Vec<Value>, input: TemplateInput) -> Result<String, CliError> {
    match (chosen, input) {
        (Output::Found(template), TemplateInput::List) => Ok(template.fill(&output::together(objects, true))?),
        (Output::Found(template), TemplateInput::EachObject) => {
            let texts = objects.iter().map(|object| template.fill(object));
            Ok(texts.collect::<Result<String, _>>()?)
        }
        (Output::As(Format::Yaml), _) => Ok(output::whole(Format::Yaml, objects, true)),
        _ => Ok(output::whole(Format::Json, objects, true)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use trellis_model::jsonpath::Template;

    use super::*;

    #[test]
    fn a_template_sees_each_object_or_one_list() {
        let template = Output::Found(Template::parse("{.kind};").unwrap());
        let text = |count, input| render(&template, vec![json!({"kind": "Pod"}); count], input).unwrap();
        assert_eq!(text(2, TemplateInput::EachObject), "Pod;Pod;");
        assert_eq!(text(2, TemplateInput::List), "List;");
        assert_eq!(text(1, TemplateInput::List), "Pod;");
    }

    #[test]
    fn every_verb_that_writes_checks_its_format_while_it_parses_the_arguments() {
        for verb in [
            "apply -f a",
            "create -f a",
            "create configmap a",
            "create token a",
            "replace -f a",
            "run a --image=b",
            "expose deploy/a",
            "autoscale deploy/a --max=2",
            "patch deploy/a -p {}",
            "scale deploy/a --replicas=1",
            "set image deploy/a b=c",
            "label pod a b=c",
            "annotate pod a b=c",
            "taint node a b:NoSchedule",
            "rollout restart deploy/a",
            "rollout pause deploy/a",
            "rollout resume deploy/a",
            "rollout undo deploy/a",
        ] {
            let accepts = |format: &str| {
                let line = format!("trellis {verb} -o {format}");
                crate::cli::command().try_get_matches_from(line.split(' ')).is_ok()
            };
            for format in ["json", "yaml", "name", "jsonpath={.metadata.name}"] {
                assert!(accepts(format), "{verb} -o {format}");
            }
            for format in ["xml", "jsonpath=", "jsonpath={.a", "jsonpath-file=/nonexistent", "custom-columns=A:.a"] {
                assert!(!accepts(format), "{verb} -o {format}");
            }
        }
    }
}
