//! Generates a program's reference page from its clap definitions, and checks that the file is current.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use clap::{Arg, ArgAction, Command};

/// A generated page of the manual.
#[derive(Debug)]
pub struct Page<'a> {
    /// Relative to the root of the repository.
    pub path: &'a str,
    /// The package whose test generates the page.
    pub package: &'a str,
    /// The first heading.
    pub title: &'a str,
    /// Markdown that precedes the list of commands.
    pub introduction: &'a str,
}

/// A flag that this many commands have with the same description is described only once.
const COMMON_FLAG_USES: usize = 4;

/// The table row of each common flag, by its long name.
type CommonFlags = BTreeMap<String, String>;

/// The first command that has each row of a flag which is not common.
type FirstUses = BTreeMap<String, String>;

/// Escapes help text for a Markdown table cell.
fn escaped(text: &str) -> String {
    text.replace('\n', " ").replace('|', "\\|").replace('*', "\\*").replace('<', "&lt;")
}

/// Every paragraph of the description that `--help` prints.
fn description(command: &Command) -> String {
    let text = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    text.split("\n\n").map(|paragraph| escaped(paragraph.trim_end_matches('.')) + ".\n\n").collect()
}

/// How the argument is written on a command line.
fn syntax(arg: &Arg) -> String {
    let takes_values = arg.get_action().takes_values();
    let value = arg.get_value_names().and_then(|names| names.first()).map(ToString::to_string).unwrap_or_default();
    match (arg.get_short(), arg.get_long()) {
        (_, None) => arg.to_string(),
        (short, Some(long)) => {
            let short = short.map(|s| format!("-{s}, ")).unwrap_or_default();
            match (takes_values, arg.is_require_equals_set()) {
                (false, _) => format!("{short}--{long}"),
                (true, true) => format!("{short}--{long}[={value}]"),
                (true, false) => format!("{short}--{long} {value}"),
            }
        }
    }
}

/// The argument's description, with its values, default and variable.
fn help(arg: &Arg) -> String {
    let takes_values = arg.get_action().takes_values();
    let mut notes = vec![escaped(&arg.get_help().map(ToString::to_string).unwrap_or_default())];
    let values: Vec<String> = arg.get_possible_values().iter().map(|v| format!("`{}`", v.get_name())).collect();
    if takes_values && !values.is_empty() {
        notes.push(format!("Values: {}", values.join(", ")));
    }
    if let Some(default) = arg.get_default_values().first().filter(|_| takes_values && !arg.is_hide_default_value_set())
    {
        notes.push(format!("Default: `{}`", default.to_string_lossy()));
    }
    if let Some(variable) = arg.get_env() {
        notes.push(format!("Environment: `{}`", variable.to_string_lossy()));
    }
    notes.retain(|note| !note.is_empty());
    notes.join(". ")
}

fn row(flag: &Arg) -> String {
    format!("| `{}` | {} |\n", syntax(flag).replace('|', "\\|"), help(flag))
}

/// A command's arguments, without the global flags that `parent` documents.
fn own_arguments<'c>(command: &'c Command, parent: Option<&Command>) -> Vec<&'c Arg> {
    let inherited =
        |a: &Arg| a.is_global_set() && parent.is_some_and(|p| p.get_arguments().any(|b| b.get_id() == a.get_id()));
    let is_built_in =
        |a: &Arg| a.get_id() == "help" || (parent.is_some() && matches!(a.get_action(), ArgAction::Version));
    command.get_arguments().filter(|a| !a.is_hide_set() && !is_built_in(a) && !inherited(a)).collect()
}

/// Of several descriptions of one flag, the most frequent is the common one.
fn common_flags(root: &Command) -> CommonFlags {
    let mut uses = BTreeMap::<(String, String), usize>::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        parents.extend(subcommands(parent));
        for arg in subcommands(parent).flat_map(|command| own_arguments(command, Some(parent))) {
            if let Some(long) = arg.get_long() {
                *uses.entry((long.to_owned(), row(arg))).or_default() += 1;
            }
        }
    }
    let mut frequent: Vec<_> = uses.into_iter().filter(|(_, count)| *count >= COMMON_FLAG_USES).collect();
    frequent.sort_by_key(|(_, count)| *count);
    frequent.into_iter().map(|(flag, _)| flag).collect()
}

fn arguments(
    command: &Command,
    parent: &Command,
    path: &str,
    common: &CommonFlags,
    first_uses: &mut FirstUses,
) -> String {
    let mut out = String::new();
    let mut rows = String::new();
    let mut elsewhere = BTreeMap::<String, Vec<String>>::new();
    for arg in own_arguments(command, Some(parent)) {
        let Some(long) = arg.get_long() else {
            let _ = write!(out, "`{}`: {}\n\n", syntax(arg), help(arg));
            continue;
        };
        let row = row(arg);
        let first = first_uses.entry(row.clone()).or_insert_with(|| path.to_owned());
        let link = if common.get(long) == Some(&row) {
            "[Common flags](#common-flags)".to_owned()
        } else if first != path {
            let (_, name) = first.split_once(' ').unwrap_or_default();
            format!("As in [`{name}`](#{})", first.replace(' ', "-"))
        } else {
            rows.push_str(&row);
            continue;
        };
        elsewhere.entry(link).or_default().push(format!("`--{long}`"));
    }
    out.push_str(&table(rows));
    for (link, names) in elsewhere {
        let _ = write!(out, "{link}: {}.\n\n", names.join(", "));
    }
    out
}

/// What must or can follow the command's name, if that is more than its positional arguments.
fn usage(command: &Command, path: &str) -> String {
    let positionals: Vec<String> = command.get_positionals().map(ToString::to_string).collect();
    let positionals = positionals.join(" ");
    let rendered = command.clone().render_usage().to_string();
    let forms = rendered.lines().filter_map(|line| Some(line.split_once(path)?.1.replace(" [OPTIONS]", "")));
    let forms = forms.filter(|form| !["", "<COMMAND>", "[COMMAND]", &positionals].contains(&form.trim()));
    forms.map(|form| format!("Arguments: `{}`\n\n", form.trim())).collect()
}

fn table(rows: String) -> String {
    if rows.is_empty() { rows } else { format!("| Flag | Description |\n|---|---|\n{rows}\n") }
}

/// The end of the program's `--help`, unless it consists of examples.
fn footer(root: &Command) -> String {
    match root.get_after_help().map(ToString::to_string) {
        Some(text) if !text.starts_with("Examples:") => format!("```text\n{text}\n```\n\n"),
        _ => String::new(),
    }
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|c| c.get_name() != "help" && !c.is_hide_set())
}

fn sections(
    parent: &Command,
    path: &str,
    level: usize,
    common: &CommonFlags,
    first_uses: &mut FirstUses,
    out: &mut String,
) {
    for command in subcommands(parent) {
        let path = format!("{path} {}", command.get_name());
        let _ = write!(out, "{} {path}\n\n{}{}", "#".repeat(level), description(command), usage(command, &path));
        out.push_str(&arguments(command, parent, &path, common, first_uses));
        sections(command, &path, level + 1, common, first_uses, out);
    }
}

impl Page<'_> {
    /// Panics if the file does not describe `program`. With `TRELLIS_UPDATE_DOCS` set, rewrites the file instead.
    pub fn assert_current(&self, program: Command) {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(self.path);
        let expected = self.render(program);
        if std::env::var_os("TRELLIS_UPDATE_DOCS").is_some() {
            return fs::write(file, expected).unwrap();
        }
        let is_current = fs::read_to_string(file).is_ok_and(|text| text == expected);
        assert!(is_current, "{} is stale; run: {}", self.path, self.update_command());
    }

    fn update_command(&self) -> String {
        format!("TRELLIS_UPDATE_DOCS=1 cargo test -p {} --lib reference", self.package)
    }

    fn render(&self, mut root: Command) -> String {
        root.build();
        let program = root.get_name();
        let links: Vec<String> =
            subcommands(&root).map(|command| format!("[`{0}`](#{program}-{0})", command.get_name())).collect();
        let mut out = format!(
            "# {}\n\n<!-- Generated. To update: {} -->\n\n{}\nEach command's `--help` has examples.\n\nCommands:\n{}.\n\n",
            self.title,
            self.update_command(),
            self.introduction,
            links.join(",\n")
        );
        let common = common_flags(&root);
        let _ = write!(
            out,
            "{}## Global flags\n\n{}",
            footer(&root),
            table(own_arguments(&root, None).into_iter().map(row).collect())
        );
        out.push_str("## Common flags\n\nEach command lists those that it takes.\n\n");
        out.push_str(&table(common.values().cloned().collect()));
        sections(&root, program, 2, &common, &mut FirstUses::new(), &mut out);
        out.trim_end().to_owned() + "\n"
    }
}
