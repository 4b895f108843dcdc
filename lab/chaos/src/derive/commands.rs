//! `--before` and `--after-return`, and the refusal of any user's command that cannot work.

use std::{
    io::Write,
    process::{Command, Stdio},
};

use toml::Table;

use super::{CommandImage, Subject};
use crate::{
    Error, Result,
    application::sources,
    data::shell,
    objects::Workload,
    report::printable,
    scenario::{HookTime, Scenario, Survival, manifest},
    workload::web,
};

/// Those of busybox's shell that are no applets.
const BUILTINS: &str = "break cd continue exit getopts let local read return set shift trap ulimit umask unset wait";
const SCRIPT_EXTENSIONS: [&str; 6] = [".sh", ".py", ".js", ".rb", ".php", ".pl"];

/// Why a command cannot work.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Defect {
    #[error("{0}")]
    Syntax(String),
    #[error("it does not use $VALUE; if a program reads that variable itself, put VALUE=$VALUE before it")]
    NoValue,
    #[error("single quotes keep the shell from expanding $VALUE; use double quotes inside the command")]
    QuotedValue,
    #[error("the default image has only busybox, and no {0}; name another with --run-image or --image-of")]
    NoProgram(String),
}

impl Subject {
    /// Refuses what is wrong with the user's commands in any cluster. It runs none of them.
    pub fn check_commands(&self, has_other_default_image: bool) -> Result<()> {
        let is_busybox = self.command_image == CommandImage::Default && !has_other_default_image;
        let applets = if is_busybox { applets() } else { None };
        let refuse = |flag: &str, defect: Defect| Error::format(format!("--{flag}"), printable(&defect.to_string()));
        for (when, script) in &self.hooks {
            check(script, applets.as_deref()).map_err(|defect| refuse(&when.to_string(), defect))?;
        }
        let Some(commands) = &self.writes else { return Ok(()) };
        for (flag, script) in [("write", &commands.write), ("read", &commands.read)] {
            check(script, applets.as_deref()).map_err(|defect| refuse(flag, defect))?;
            if shell::quotes_value(script) {
                return Err(refuse(flag, Defect::QuotedValue));
            }
        }
        if commands.write.contains("VALUE") || (!is_busybox && runs_script(&commands.write)) {
            return Ok(());
        }
        Err(refuse("write", Defect::NoValue))
    }

    /// The `[[hook]]` tables of `--before`, when no workload runs yet. No file gets them, so they may have passwords.
    pub(super) fn first_hooks(&self, deployment: &Scenario) -> Result<Vec<Table>> {
        let mut tables = Vec::new();
        for (when, script) in self.hooks.iter().filter(|(when, _)| *when == HookTime::Before) {
            let mut table = Table::new();
            let (key, image) = match &self.command_image {
                CommandImage::Default => ("image", web::IMAGE),
                CommandImage::Named(image) => ("image", image.as_str()),
                CommandImage::Of(workload) => ("image_of", workload.as_str()),
            };
            table.insert(key.to_owned(), image.into());
            table.insert("when".to_owned(), when.to_string().into());
            table.insert("command".to_owned(), vec!["sh", "-c", script].into());
            table.insert("namespace".to_owned(), self.expected_home(deployment)?.into());
            tables.push(table);
        }
        Ok(tables)
    }

    /// The Namespace of the commands, by the flags and the manifests alone.
    fn expected_home(&self, deployment: &Scenario) -> Result<String> {
        let objects = sources::objects(deployment)?;
        let has_pods = |object: &&serde_json::Value| object["kind"] == "Pod" || object["spec"]["template"].is_object();
        let mut workloads: Vec<Workload> = objects.iter().filter(has_pods).map(manifest::name_of).collect();
        workloads.sort();
        if let CommandImage::Of(name) = &self.command_image {
            if let [namespace, _, _] = name.split('/').collect::<Vec<_>>()[..] {
                return Ok(namespace.to_owned());
            }
            workloads.sort_by_key(|workload| !Survival::names(name, workload));
        }
        let deployed = workloads.into_iter().next().map(|workload| workload.namespace);
        let requested = self.requests.first().and_then(|request| request.host.split('.').nth(1)).map(str::to_owned);
        Ok(self.namespace.clone().or(deployed).or(requested).unwrap_or_else(|| "default".to_owned()))
    }
}

/// `applets` are all programs of the image, if they are known.
fn check(script: &str, applets: Option<&str>) -> Result<(), Defect> {
    check_syntax(script)?;
    let Some(applets) = applets else { return Ok(()) };
    let exists = |program: &str| {
        let name = program.strip_prefix("/bin/").unwrap_or(program);
        name == "busybox" || applets.split_whitespace().chain(BUILTINS.split(' ')).any(|known| known == name)
    };
    shell::programs(script).into_iter().find(|one| !exists(one)).map_or(Ok(()), |one| Err(Defect::NoProgram(one)))
}

/// Asks this machine's most permissive shell, which reads the script without running it.
fn check_syntax(script: &str) -> Result<(), Defect> {
    let spawn = |shell| {
        let mut command = Command::new(shell);
        command.arg("-n").env_remove("BASH_ENV").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        command.spawn().ok()
    };
    let Some(mut shell) = ["bash", "sh"].into_iter().find_map(spawn) else { return Ok(()) };
    // The shell stops reading at an error.
    let _ = shell.stdin.take().map(|mut input| input.write_all(script.as_bytes()));
    match shell.wait_with_output() {
        Ok(output) if !output.status.success() => {
            let message = String::from_utf8_lossy(&output.stderr);
            let first_line = message.lines().next().unwrap_or_default();
            Err(Defect::Syntax(first_line.split_once(": ").map_or(first_line, |(_, why)| why).to_owned()))
        }
        _ => Ok(()),
    }
}

/// The default image is made of this machine's busybox.
fn applets() -> Option<String> {
    let output = Command::new(web::busybox().ok()?).arg("--list").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Whether it starts a file of the image, which may read the variable.
fn runs_script(script: &str) -> bool {
    let is_script = |word: &str| SCRIPT_EXTENSIONS.iter().any(|end| word.ends_with(end)) && !word.contains("://");
    script.split_whitespace().any(is_script) || shell::programs(script).iter().any(|program| program.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::{super::WriteCommands, *};

    #[test]
    fn a_command_that_cannot_work_is_refused_without_a_cluster() {
        assert_eq!(check("cd /; wget a | /bin/grep b", Some("wget\ngrep")), Ok(()));
        assert_eq!(check("wget a | jq .", Some("wget")), Err(Defect::NoProgram("jq".to_owned())));
        assert!(matches!(check("echo \"a", None), Err(Defect::Syntax(_))));
        for (write, read, expected) in [
            ("save $VALUE", "list", ""),
            ("/app/save", "list", ""),
            ("save", "list", "--write: it does not use $VALUE"),
            ("save $VALUE", "get '$VALUE'", "--read: single quotes"),
        ] {
            let writes = Some(WriteCommands { write: write.to_owned(), read: read.to_owned() });
            let subject = Subject { writes, command_image: CommandImage::Named("a".to_owned()), ..Subject::default() };
            let error = subject.check_commands(false).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(error.starts_with(expected) && error.is_empty() == expected.is_empty(), "{write}: {error}");
        }
    }
}
