//! What a client Pod runs: an image, and shell functions for the check's commands.

use trellis_model::k8s_openapi::api::core::v1::{EnvFromSource, EnvVar, LocalObjectReference, SecretEnvSource};

use crate::{
    driver::Driver,
    scenario::{Commands, DataCheck, Process},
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
    pub fn of_commands(check: &DataCheck, commands: &Commands) -> Self {
        let functions = [
            ("setup", commands.setup.as_ref()),
            ("write", Some(&commands.write)),
            ("read", Some(&commands.read)),
            ("delete", commands.delete.as_ref()),
        ];
        Self::of_user(check, &commands.image, &functions)
    }

    pub fn of_process(check: &DataCheck, process: &Process) -> Self {
        let functions = [("setup", process.setup.as_ref()), ("client", Some(&process.command))];
        Self { driver: Driver::JsonLines, ..Self::of_user(check, &process.image, &functions) }
    }

    fn of_user(check: &DataCheck, image: &str, functions: &[(&str, Option<&Vec<String>>)]) -> Self {
        let mut variables: Vec<&str> = check.env.keys().map(String::as_str).chain(["VALUE"]).collect();
        variables.extend((check.workload.keys > 1).then_some("KEY"));
        let line = |words: &Vec<String>| {
            let words: Vec<String> = words.iter().map(|word| expand(word, &variables)).collect();
            format!("run {}", words.join(" "))
        };
        let definitions = functions
            .iter()
            .map(|(name, words)| format!("do_{name}() {{ {}; }}\n", words.map_or(":".to_owned(), line)));
        let secret = check.secret.clone().map(|name| SecretEnvSource { name, optional: None });
        let source = secret.map(|secret| EnvFromSource { secret_ref: Some(secret), ..EnvFromSource::default() });
        Self {
            image: image.to_owned(),
            functions: definitions.collect(),
            env_from: Vec::from_iter(source),
            ..Self::default()
        }
    }
}

/// One shell word with exactly this text.
pub(super) fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Like [`quote`], but `$(NAME)` stands for one of the variables, as in a container's command.
fn expand(word: &str, variables: &[&str]) -> String {
    let substitute = |quoted: String, name: &&str| quoted.replace(&format!("$({name})"), &format!("'\"${{{name}}}\"'"));
    variables.iter().fold(quote(word), substitute)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use super::*;

    #[test]
    fn arguments_reach_the_program_unchanged_except_for_known_variables() {
        let words = ["", "it's", "a \"b\"\n*", "$VALUE `id` $(id) \\", "k/$(VALUE)/$(NAME)"];
        let line: Vec<String> = words.iter().map(|word| expand(word, &["VALUE", "NAME"])).collect();
        let script = format!("printf '%s|' {}", line.join(" "));
        let output = Command::new("sh").args(["-c", &script]).env("VALUE", "7").env("NAME", "x 'y").output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap(), words[..4].join("|") + "|k/7/x 'y|");
    }
}
