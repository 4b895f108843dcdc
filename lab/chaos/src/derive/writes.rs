//! The user's commands, as `[[data]]` and `[[hook]]` tables without passwords.

use std::{cmp::Reverse, collections::BTreeSet, sync::LazyLock};

use regex::{Captures, Regex};
use toml::{Table, Value};
use trellis_cli_core::redact::MIN_VALUE_BYTES;
use trellis_model::{AnyObject, k8s_openapi::api::core::v1::Secret};

use crate::{
    Error, Result,
    environment::{credentials, redaction},
    objects::{Metadata, Workload},
    report::printable,
    scenario::{HookTime, Survival, Variable},
    workload::web,
};

/// A shorter value of a Secret also occurs in a command by chance.
const MIN_SECRET_BYTES: usize = 6;
const SENSITIVE_KEYS: [&str; 5] = ["pass", "secret", "token", "auth", "key"];

/// The usual places of a credential in a command. Each form has one group.
static CREDENTIAL: LazyLock<Regex> = LazyLock::new(|| {
    let forms = [
        r#"://[^/\s:@"']*:([^/\s@"']+)@"#,
        r#"(?i:authorization|cookie|token|api-key): *([^"'\n\\]+)"#,
        r#"(?i:password|passwd|pass|pwd|token|secret|api_?key|_auth)\\?["']?(?:=|: ?)WORD"#,
        "--(?:password|pass|pw|token) +WORD",
        r#"(?: -u|--user)[ =]["']?[^\s:"']+:WORD"#,
        "(?:redis|valkey)-cli[^;|&]*? -a +WORD",
        "operator unseal +(?:-[^ ]+ +)*WORD",
        "mosquitto_[a-z]+[^;|&]*? -P +WORD",
        "(?:mysql|mariadb) (?:[^;|&]*? )?-pWORD",
    ];
    let word = r#"\\?["']?([^\s"'&;\\]+)"#;
    Regex::new(&forms.join("|").replace("WORD", word)).expect("the pattern is a valid constant")
});

/// Shell commands that save `$VALUE` through an application, and print what it has saved.
#[derive(Clone, Debug)]
pub struct WriteCommands {
    /// Exits with 0 once the application has acknowledged the value.
    pub write: String,
    /// Prints any text that has the saved values in it, or only `$VALUE`.
    pub read: String,
}

/// What the user's commands run in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum CommandImage {
    /// It has busybox.
    #[default]
    Default,
    /// The image of this name.
    Named(String),
    /// The image and the variables of this workload.
    Of(String),
}

/// The surroundings of the user's commands.
pub(super) struct Site<'a> {
    pub image: &'a CommandImage,
    /// Where they run, unless they take the image of a workload.
    pub namespace: &'a str,
    pub workloads: &'a BTreeSet<Workload>,
    /// Those of the application.
    pub secrets: &'a [AnyObject],
}

impl CommandImage {
    /// The workload that it names.
    pub(super) fn workload<'w>(&self, workloads: &'w BTreeSet<Workload>) -> Result<Option<&'w Workload>> {
        let Self::Of(name) = self else { return Ok(None) };
        let named: Vec<&Workload> = workloads.iter().filter(|one| Survival::names(name, one)).collect();
        let [workload] = named[..] else {
            let all = Vec::from_iter(workloads.iter().map(Survival::full_name)).join(", ");
            let why = format!("{name:?} must name exactly one of the application's workloads: {all}");
            return Err(Error::format("--image-of", printable(&why)));
        };
        Ok(Some(workload))
    }
}

impl Site<'_> {
    pub fn data_table(&self, commands: &WriteCommands) -> Result<Table> {
        let mut table = self.table("", &[("write", &commands.write), ("read", &commands.read)])?;
        table.insert("search".to_owned(), true.into());
        Ok(table)
    }

    pub(crate) fn hook_table(&self, when: HookTime, command: &str) -> Result<Table> {
        let mut table = self.table(&format!("{when} "), &[("command", command)])?;
        table.insert("when".to_owned(), when.to_string().into());
        Ok(table)
    }

    /// `prefix` keeps its variables apart from those of other tables.
    fn table(&self, prefix: &str, commands: &[(&str, &str)]) -> Result<Table> {
        let mut table = Table::new();
        let workload = self.image.workload(self.workloads)?;
        let namespace = workload.map_or(self.namespace, |workload| &workload.namespace);
        match (workload, self.image) {
            (Some(workload), _) => table.insert("image_of".to_owned(), Survival::full_name(workload).into()),
            (None, CommandImage::Named(image)) => table.insert("image".to_owned(), image.as_str().into()),
            (None, _) => table.insert("image".to_owned(), web::IMAGE.into()),
        };
        let secrets = self.secrets.iter().filter_map(AnyObject::downcast_ref::<Secret>);
        let mut references = References::new(secrets.filter(|one| one.namespace() == namespace));
        prefix.clone_into(&mut references.prefix);
        for (key, command) in commands {
            table.insert((*key).to_owned(), vec!["sh".to_owned(), "-c".to_owned(), references.hide(command)].into());
        }
        if !references.env.is_empty() {
            table.insert("env".to_owned(), references.env.into());
        }
        table.insert("namespace".to_owned(), namespace.into());
        Ok(table)
    }
}

/// Replaces the credentials in commands by `$(NAME)`, which a client expands before its shell reads the command.
struct References {
    /// The values of Secrets and headers, longest first, and the reference to a Secret's key.
    known: Vec<(String, Option<Value>)>,
    /// In the order of their variables' numbers.
    hidden: Vec<String>,
    env: Table,
    /// Of the names of the variables that the user must set for a repetition.
    prefix: String,
}

impl References {
    fn new<'s>(secrets: impl Iterator<Item = &'s Secret>) -> Self {
        let mut known = Vec::new();
        for secret in secrets {
            for (key, value) in secret.data.iter().flatten() {
                let is_sensitive = SENSITIVE_KEYS.iter().any(|word| key.to_lowercase().contains(word));
                let text = String::from_utf8_lossy(&value.0);
                // A mask in the report's scenario would break the command.
                let is_masked = text.len() >= MIN_VALUE_BYTES && redaction::is_secret(&text);
                if is_masked || (is_sensitive && text.len() >= MIN_SECRET_BYTES) {
                    let fields = [("secret", secret.name()), ("key", key)];
                    let reference = Table::from_iter(fields.map(|(field, text)| (field.to_owned(), text.into())));
                    known.push((text.into_owned(), Some(reference.into())));
                }
            }
        }
        known.extend(credentials::secrets(&[]).into_iter().map(|word| (word.to_owned(), None)));
        known.sort_by_key(|(value, _)| Reverse(value.len()));
        Self { known, hidden: Vec::new(), env: Table::new(), prefix: String::new() }
    }

    fn hide(&mut self, command: &str) -> String {
        let mut hidden = String::new();
        let mut rest = command;
        while let Some(first) = rest.chars().next() {
            let known = self.known.iter().find(|(value, _)| rest.starts_with(value)).map(|(value, _)| value.len());
            match known {
                Some(length) => hidden += &self.reference(&rest[..length]),
                None => hidden.push(first),
            }
            rest = &rest[known.unwrap_or(first.len_utf8())..];
        }
        let replace = |found: &Captures<'_>| {
            let whole = found.get_match();
            let mut text = whole.as_str().to_owned();
            // A shell variable, or a reference from above, is no credential.
            let is_literal =
                |value: &str| !value.split([' ', '=']).any(|word| word.starts_with('$')) && !value.contains("$(");
            if let Some(value) = found.iter().skip(1).flatten().next().filter(|value| is_literal(value.as_str())) {
                let range = value.start() - whole.start()..value.end() - whole.start();
                text.replace_range(range, &self.reference(value.as_str()));
            }
            text
        };
        CREDENTIAL.replace_all(&hidden, replace).into_owned()
    }

    fn reference(&mut self, value: &str) -> String {
        let index = self.hidden.iter().position(|known| known == value).unwrap_or(self.hidden.len());
        let name = format!("SECRET_{}", index + 1);
        if index == self.hidden.len() {
            self.hidden.push(value.to_owned());
            let of_secret = self.known.iter().find(|(known, _)| known == value).and_then(|(_, source)| source.clone());
            let source = of_secret.unwrap_or_else(|| {
                let variable = match credentials::headers().find(|(_, own)| *own == value) {
                    Some((header, _)) => credentials::variable_for_header(header),
                    None => Variable::for_words(&format!("{}{name}", self.prefix)),
                };
                credentials::define(variable.clone(), value.to_owned());
                variable.to_value()
            });
            self.env.insert(name.clone(), source);
        }
        format!("$({name})")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::objects::fixtures::typed;

    #[test]
    fn credentials_become_references() {
        let secret: Secret = typed(&json!({"metadata": {"name": "login"}, "data": {"password": "b3BlbnNlc2FtZQ=="}}));
        for (command, expected) in [
            ("client opensesame $VALUE", "client $(SECRET_1) $VALUE"),
            ("wget http://ann:hunter2@web/", "wget http://ann:$(SECRET_1)@web/"),
            ("wget --header 'Authorization: Bearer hunter2' web", "wget --header 'Authorization: $(SECRET_1)' web"),
            (
                "wget --post-data \"password=hunter2&a=$VALUE\" web",
                "wget --post-data \"password=$(SECRET_1)&a=$VALUE\" web",
            ),
            (r#"post '{"password": "hunter2"}'"#, r#"post '{"password": "$(SECRET_1)"}'"#),
            ("redis-cli -h db -a hunter2 SADD s $VALUE", "redis-cli -h db -a $(SECRET_1) SADD s $VALUE"),
            ("vault operator unseal -address=x hunter2", "vault operator unseal -address=x $(SECRET_1)"),
            ("mosquitto_pub -P 'hunter2' -t $VALUE", "mosquitto_pub -P '$(SECRET_1)' -t $VALUE"),
            ("mysql -phunter2; curl -u ann:hunter2", "mysql -p$(SECRET_1); curl -u ann:$(SECRET_1)"),
            ("PGPASSWORD=$POSTGRES_PASSWORD psql é", "PGPASSWORD=$POSTGRES_PASSWORD psql é"),
            ("wget --header \"Cookie: id=$id\" http://web:80/", "wget --header \"Cookie: id=$id\" http://web:80/"),
        ] {
            let mut references = References::new([&secret].into_iter());
            assert_eq!(references.hide(command), expected);
            let is_from_secret = references.env.values().any(|source| source.get("secret").is_some());
            assert_eq!(is_from_secret, command.contains("opensesame"), "{command}");
        }
    }
}
