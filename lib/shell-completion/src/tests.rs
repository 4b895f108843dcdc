use clap::{Arg, ArgAction};

use super::*;

fn command() -> Command {
    let namespace = Arg::new("namespace").short('n').long("namespace").global(true);
    let get = Command::new("get")
        .arg(Arg::new("resource").action(ArgAction::Append))
        .arg(Arg::new("output").short('o').long("output").value_parser(["json", "yaml"]))
        .arg(Arg::new("file").short('f').value_name("FILE"))
        .arg(Arg::new("watch").short('w').long("watch").action(ArgAction::SetTrue));
    let exec = Command::new("exec").arg(Arg::new("pod")).arg(Arg::new("command").last(true));
    let cluster = Command::new("cluster").subcommand(Command::new("status"));
    Command::new("t").arg(namespace).subcommands([get, exec, cluster, Command::new("gc").hide(true)])
}

#[test]
fn the_argument_under_the_cursor_is_completed() {
    let describe = |at: &Position<'_>| {
        let namespace = at.option("namespace").unwrap_or("none");
        Values::Words(vec![format!("{}.{}.{namespace}.{}", at.id(), at.path.join("+"), at.operands.join("+"))])
    };
    for (line, want) in [
        ("t g", "words get"),
        ("A=b t cluster s", "words status"),
        ("t -n get g", "words get"),
        ("t get --w", "words --watch"),
        ("t get -o ", "words json yaml"),
        ("t get --output=j", "words --output=json"),
        ("t get -woy", "words -woyaml"),
        ("t get -f ", "files"),
        ("t -n 'a' get -w pods x ", "words resource.get.a.pods+x"),
        ("t get -nb --namespace=c -o json ", "words resource.get.c."),
        ("t get -n ", "words namespace.get.none."),
        ("t exec ", "words pod.exec.none."),
        ("t exec web ", "words"),
        ("t exec web -- -", "words"),
        ("t nonsense ", "words"),
        ("t get -é", "words"),
    ] {
        let reply = reply(command(), Shell::Bash, line, None, describe);
        assert_eq!(reply.trim_end().replace('\n', " "), want, "{line}");
    }
}

#[test]
fn names_stay_text() {
    let names = |_: &Position<'_>| Values::after("", ["a:b", "a $(x);`y`", "a\nb", "a\x1b[2J"]);
    for (shell, line, replaced, want) in [
        (Shell::Bash, "t get a", "a", "a\\ \\$\\(x\\)\\;\\`y\\`\na:b\n"),
        (Shell::Bash, "t get a\\ ", "a\\ ", "a\\ \\$\\(x\\)\\;\\`y\\`\n"),
        (Shell::Bash, "t get a:", "", "b\n"),
        (Shell::Bash, "t get \"a", "a", "a:b\n"),
        (Shell::Zsh, "t get a", "a", "a $(x);`y`\na\\:b\n"),
        (Shell::Fish, "t get a", "a", "a $(x);`y`\t\na:b\t\n"),
    ] {
        assert_eq!(reply(command(), shell, line, Some(replaced), names), format!("words\n{want}"), "{line}");
    }
}

#[test]
fn a_mistyped_command_gets_a_suggestion() {
    for (line, want) in [
        ("t gte", Some("'t get'")),
        ("t -n exec GET", Some("'t get'")),
        ("t cluster stauts", Some("'t cluster status'")),
        ("t status", Some("'t cluster status'")),
        ("t pods", Some("'t get pods'")),
        ("t zzz", None),
    ] {
        let Err(error) = command().try_get_matches_from(line.split(' ')) else { panic!("{line} is valid") };
        let elsewhere = |word: &str| (word == "pods").then(|| "t get pods".to_owned());
        let message = with_suggestion(error, command(), line.split(' ').map(Into::into), elsewhere).to_string();
        let suggested = message.split_once("did you mean ").and_then(|(_, rest)| rest.split('?').next());
        assert_eq!(suggested, want, "{message}");
    }
}
