//! What a client Pod runs: an image, and shell functions for the check's commands.

use trellis_model::k8s_openapi::api::core::v1::{EnvFromSource, EnvVar, LocalObjectReference, Pod, SecretEnvSource};

use super::secrets::Lookup;
use crate::{
    Error, Result,
    driver::Driver,
    objects::{self, Metadata, PodState, Workload, items, text},
    report::printable,
    scenario::{ClientImage, Commands, DataCheck, Process, Survival},
};

#[derive(Debug, Default)]
pub(super) struct Program {
    pub image: String,
    pub driver: Driver,
    /// Defines the functions `do_*` that the driver starts through `scripts/client.sh`.
    pub functions: String,
    pub env: Vec<EnvVar>,
    pub env_from: Vec<EnvFromSource>,
    pub pull_secrets: Vec<LocalObjectReference>,
}

impl Program {
    pub(crate) fn of_commands(check: &DataCheck, commands: &Commands, lookup: &impl Lookup) -> Result<Self> {
        let functions = [
            ("setup", commands.setup.as_ref()),
            ("write", Some(&commands.write)),
            ("read", Some(&commands.read)),
            ("delete", commands.delete.as_ref()),
        ];
        let workload = match &commands.image {
            ClientImage::Named(image) => return Self::of_user(check, image, &functions),
            ClientImage::Of(workload) => workload,
        };
        let pods = lookup.list::<Pod>("")?;
        let is_named =
            |pod: &&Pod| Survival::names(workload, &Workload::of(pod)) && PodState::of(pod) < PodState::Terminating;
        let missing = || Error::format("image_of", printable(&format!("{workload:?} has no Pod")));
        let pod = pods.iter().find(is_named).ok_or_else(missing)?;
        let spec = objects::pod_spec(pod);
        let default = pod.annotation("kubectl.kubernetes.io/default-container");
        let chosen = spec.containers.iter().find(|container| Some(container.name.as_str()) == default);
        let container = chosen.or(spec.containers.first()).ok_or_else(missing)?;

        let mut program = Self::of_user(check, text(&container.image), &functions)?;
        // The others describe the workload's own Pod.
        let is_portable = |variable: &&EnvVar| {
            variable
                .value_from
                .as_ref()
                .is_none_or(|from| from.secret_key_ref.is_some() || from.config_map_key_ref.is_some())
        };
        program.env.extend(items(&container.env).filter(is_portable).cloned());
        program.env_from.splice(..0, items(&container.env_from).cloned());
        program.pull_secrets.extend(items(&spec.image_pull_secrets).cloned());
        Ok(program)
    }

    pub(crate) fn of_process(check: &DataCheck, process: &Process) -> Result<Self> {
        let functions = [("setup", process.setup.as_ref()), ("client", Some(&process.command))];
        Ok(Self { driver: Driver::JsonLines, ..Self::of_user(check, &process.image, &functions)? })
    }

    fn of_user(check: &DataCheck, image: &str, functions: &[(&str, Option<&Vec<String>>)]) -> Result<Self> {
        let mut variables: Vec<&str> = check.env.keys().map(String::as_str).chain(["VALUE"]).collect();
        variables.extend((check.workload.keys > 1).then_some("KEY"));
        let mut definitions = String::new();
        for (name, words) in functions {
            let mut line = String::from(if words.is_some() { "run" } else { ":" });
            for word in words.iter().copied().flatten() {
                line += &format!(" {}", expand(word, &variables).map_err(|error| Error::format(name, error))?);
            }
            definitions += &format!("do_{name}() {{ {line}; }}\n");
        }
        let secret = check.secret.clone().map(|name| SecretEnvSource { name, optional: None });
        let source = secret.map(|secret| EnvFromSource { secret_ref: Some(secret), ..EnvFromSource::default() });
        Ok(Self {
            image: image.to_owned(),
            functions: definitions,
            env_from: Vec::from_iter(source),
            ..Self::default()
        })
    }
}

/// One shell word, in which `$(NAME)` stands for one of the variables, as in a container's command.
fn expand(word: &str, variables: &[&str]) -> Result<String, shlex::QuoteError> {
    let Some((name, others)) = variables.split_first() else { return Ok(shlex::try_quote(word)?.into_owned()) };
    let reference = format!("$({name})");
    let pieces: Vec<String> = word.split(&reference).map(|piece| expand(piece, others)).collect::<Result<_, _>>()?;
    Ok(pieces.join(&format!("\"${{{name}}}\"")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    #[test]
    fn arguments_reach_the_program_unchanged_except_for_known_variables() {
        let words = ["", "it's", "a \"b\"\n*", "$VALUE `id` $(id) \\", "k/$(VALUE)/$(NAME)"];
        let line: Vec<String> = words.iter().map(|word| expand(word, &["VALUE", "NAME"]).unwrap()).collect();
        let script = format!("printf '%s|' {}", line.join(" "));
        let output = Command::new("sh").args(["-c", &script]).env("VALUE", "7").env("NAME", "x 'y").output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), words[..4].join("|") + "|k/7/x 'y|");
        assert!(expand("$(VALUE)\0", &["VALUE"]).is_err());
    }
}
