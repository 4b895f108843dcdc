//! `get`: lists, whole objects, and changes as they come.

use std::cell::RefCell;
use std::fmt::Write as _;

use serde_json::Value;
use trellis_model::jsonpath::Template;
use trellis_model::quantity::Quantity;
use trellis_proto::api::Consistency;

use super::choice::Choice;
use crate::error::CliError;
use crate::kinds::Kind;
use crate::manifest::Source;
use crate::output::{self, Format, Output, OutputParser, columns, table::Table};
use crate::selector::{SelectorFlag, query_text};
use crate::session::{Change, Query, Row, Session, identity};
use crate::target::Target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis get pods
  trellis get po -A -o wide            # all namespaces, with IP and node
  trellis get deploy,rs -l app=web
  trellis get pod web-1 -o yaml
  trellis get pod web-1 -o jsonpath='{.status.podIP}'
  trellis get pods --sort-by=.metadata.creationTimestamp
  trellis get pods -o custom-columns='NAME:.metadata.name,IMAGE:.spec.containers[*].image'
  trellis get pods --stale             # while the control plane has no quorum
  trellis get pods --field-selector spec.nodeName=n1 -w";

/// Arguments of `get`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// TYPE[,TYPE] [NAME…] or TYPE/NAME…
    #[arg(value_name = "RESOURCE")]
    resources: Vec<String>,
    #[command(flatten)]
    source: Source,
    /// List objects in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// Label selector, such as app=web,tier in (a,b),!canary
    #[arg(short = 'l', long)]
    selector: Option<SelectorFlag>,
    /// Field selector, such as status.phase!=Running
    #[arg(long, value_parser = SelectorFlag::fields)]
    field_selector: Option<SelectorFlag>,
    /// Sort by a JSONPath, such as .metadata.creationTimestamp
    #[arg(long, value_name = "FIELD", value_parser = field)]
    sort_by: Option<(String, Template)>,
    /// After listing, watch for changes
    #[arg(short, long)]
    watch: bool,
    /// Watch for changes without listing first
    #[arg(long)]
    watch_only: bool,
    /// Output format; also jsonpath=TEMPLATE, jsonpath-file=FILE or custom-columns=HEADER:FIELD,…
    #[arg(short, long, value_parser = OutputParser::Read)]
    output: Option<Output>,
    /// Do not print headers
    #[arg(long)]
    no_headers: bool,
    /// Show all labels as the last column
    #[arg(long)]
    show_labels: bool,
    /// Show the values of these labels as columns
    #[arg(short = 'L', long, value_name = "KEY", value_delimiter = ',')]
    label_columns: Vec<String>,
    /// Do not fail if an object does not exist
    #[arg(long)]
    ignore_not_found: bool,
    /// Read one member's local state, which works without quorum but may be out of date
    #[arg(long, conflicts_with_all = ["watch", "watch_only"])]
    stale: bool,
}

impl Args {
    /// None: a table, or what templates find.
    fn format(&self) -> Option<Format> {
        match self.output {
            Some(Output::As(format)) => Some(format),
            _ => None,
        }
    }
}

fn field(text: &str) -> Result<(String, Template), String> {
    Template::parse(text).map(|template| (text.to_owned(), template))
}

/// Where an object belongs: those without the field come first, then amounts, the least first, then texts.
fn place(field: &Template, object: &Value) -> Option<(bool, i128, String)> {
    // An item that a list does not have is as good as no field: a Pod without a node has no container statuses.
    let text = field.fill(object).ok().filter(|text| !text.is_empty())?;
    let amount = Quantity::parse(&text).ok();
    Some((amount.is_none(), amount.map_or(0, Quantity::nano), natural(&text)))
}

/// A text that sorts as people count: web-2 before web-10. Each number in it gets its length before it.
fn natural(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 8);
    let mut rest = text;
    while let Some(begin) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, number) = rest.split_at(begin);
        let end = number.find(|c: char| !c.is_ascii_digit()).unwrap_or(number.len());
        let digits = number[..end].trim_start_matches('0');
        out.push_str(before);
        // Of digits, so that a number stays before letters, as in plain text.
        let _ = write!(out, "{:04}{digits}", digits.len());
        rest = &number[end..];
    }
    out + rest
}

/// Orders what was found as --sort-by says. A field that none of it has is a mistake.
fn sort<T>(args: &Args, found: &mut [T], object: fn(&T) -> &Value) -> Result<(), CliError> {
    let Some((name, field)) = &args.sort_by else { return Ok(()) };
    if !found.is_empty() && found.iter().all(|o| place(field, object(o)).is_none()) {
        return Err(CliError::Local(format!("--sort-by: no object has a field {name}")));
    }
    found.sort_by_cached_key(|o| place(field, object(o)));
    Ok(())
}

/// Lists, prints or watches.
pub(crate) async fn run(mut session: Session, args: Args) -> Result<(), CliError> {
    if args.stale {
        session.consistency = Consistency::Stale;
    }
    let (targets, unusable) = targets(&args, &session).await?;
    let mut failures = super::Failures::of(&unusable);
    if args.watch || args.watch_only {
        failures.end()?;
        return watch(&session, &args, &targets).await;
    }
    session.conn()?;
    let mut found: Vec<(Kind, Row)> = Vec::new();
    for t in &targets {
        match fetch(&session, &args, t).await {
            Ok(items) => found.extend(items.into_iter().map(|o| (t.kind, o))),
            Err(e) if args.ignore_not_found && e.is_not_found() => {}
            Err(e) if t.name.is_some() => {
                failures.take::<()>(Err(e))?;
            }
            Err(e) => return Err(e),
        }
    }
    sort(&args, &mut found, |(_, row)| &row.object)?;
    let single = targets.len() == 1 && targets[0].name.is_some();
    let objects = |found: Vec<(Kind, Row)>| found.into_iter().map(|(_, row)| row.object).collect::<Vec<_>>();
    match &args.output {
        Some(chosen) if chosen.shows_objects() && single && found.is_empty() => {}
        Some(Output::As(format @ (Format::Json | Format::Yaml))) => {
            output::print(&output::whole(*format, objects(found), single))?;
        }
        Some(Output::Found(template)) => {
            output::print(&template.fill(&output::together(objects(found), single))?)?;
        }
        Some(Output::As(Format::Name)) => {
            for (k, row) in &found {
                output::print(&format!("{}\n", output::name_of(*k, &row.object)))?;
            }
        }
        _ => {
            if found.is_empty() && !single && failures.count == 0 {
                super::nothing_found(&session, &targets, args.all_namespaces);
            }
            output::print(&tables(&args, &found, targets.iter().any(|t| t.kind != targets[0].kind)))?;
        }
    }
    failures.end()
}

/// What is asked for, and why some of the manifests ask for nothing.
async fn targets(args: &Args, session: &Session) -> Result<(Vec<Target>, Vec<CliError>), CliError> {
    let choice =
        Choice { labels: args.selector.as_ref(), fields: args.field_selector.as_ref(), all: false, type_alone: true };
    let (targets, unusable) = choice.targets_or_manifests("get", &args.resources, &args.source, session).await?;
    let named = targets.iter().any(|t| t.name.is_some() && t.namespace.is_none());
    if named && args.all_namespaces {
        return Err(CliError::Usage("a resource cannot be retrieved by name across all namespaces".into()));
    }
    Ok((targets, unusable))
}

fn query(session: &Session, args: &Args, t: &Target) -> Query {
    Query {
        namespace: t.namespace.clone().or_else(|| session.namespace_for(t.kind, args.all_namespaces)),
        name: t.name.clone(),
        labels: query_text(args.selector.as_ref()),
        fields: query_text(args.field_selector.as_ref()),
    }
}

fn namespace_of<'a>(session: &'a Session, t: &'a Target) -> &'a str {
    t.namespace.as_deref().unwrap_or(&session.namespace)
}

async fn fetch(session: &Session, args: &Args, t: &Target) -> Result<Vec<Row>, CliError> {
    match &t.name {
        Some(name) => Ok(vec![session.get_row(t.kind, namespace_of(session, t), name).await?]),
        None => {
            let (mut rows, _) = session.list_rows(t.kind, &query(session, args, t)).await?;
            if t.kind == Kind::EVENT {
                rows.sort_by_cached_key(|row| columns::last_seen(&row.object));
            }
            Ok(rows)
        }
    }
}

fn header(args: &Args, kind: Kind) -> Vec<String> {
    if let Some(Output::Columns(columns)) = &args.output {
        return columns.iter().map(|(header, _)| header.clone()).collect();
    }
    let mut out = columns::headers(kind, args.format() == Some(Format::Wide));
    if args.all_namespaces && kind.namespaced() {
        out.insert(0, "NAMESPACE".to_owned());
    }
    out.extend(args.label_columns.iter().map(|key| key.rsplit('/').next().unwrap_or_default().to_uppercase()));
    if args.show_labels {
        out.push("LABELS".to_owned());
    }
    out
}

fn cells(args: &Args, kind: Kind, row: &Row, prefixed: bool) -> Vec<String> {
    if let Some(Output::Columns(columns)) = &args.output {
        return output::custom_row(columns, &row.object);
    }
    let mut out = columns::cells(kind, row, args.format() == Some(Format::Wide));
    if prefixed && kind.columns().first().is_some_and(|c| !c.wide && c.name.eq_ignore_ascii_case("name")) {
        out[0] = output::name_of(kind, &row.object);
    }
    if args.all_namespaces && kind.namespaced() {
        out.insert(0, identity(&row.object).0.to_owned());
    }
    let labels = &row.object["metadata"]["labels"];
    out.extend(args.label_columns.iter().map(|key| labels[key].as_str().unwrap_or_default().to_owned()));
    if args.show_labels {
        out.push(columns::pairs(labels));
    }
    out
}

/// One table per kind, with an empty line between them; one for all where the columns are the caller's own.
fn tables(args: &Args, found: &[(Kind, Row)], prefixed: bool) -> String {
    if let (Some(Output::Columns(_)), Some((first, _))) = (&args.output, found.first()) {
        let rows: Vec<_> = found.iter().map(|(k, o)| cells(args, *k, o, prefixed)).collect();
        return Table::new(header(args, *first)).render(&rows, !args.no_headers);
    }
    let mut out = String::new();
    let mut done: Vec<Kind> = Vec::new();
    for (kind, _) in found {
        if done.contains(kind) {
            continue;
        }
        done.push(*kind);
        let same = found.iter().filter(|(k, _)| k == kind);
        let rows: Vec<_> = same.map(|(k, o)| cells(args, *k, o, prefixed)).collect();
        if !out.is_empty() && !args.no_headers {
            out.push('\n');
        }
        out.push_str(&Table::new(header(args, *kind)).render(&rows, !args.no_headers));
    }
    out
}

async fn watch(session: &Session, args: &Args, targets: &[Target]) -> Result<(), CliError> {
    let [t] = targets else {
        return Err(CliError::Usage("you may only specify a single resource type with --watch".into()));
    };
    let mut query = query(session, args, t);
    if let Some(name) = &t.name {
        query.fields = format!("metadata.name={name}");
    }
    let (mut items, revision) = session.list_rows(t.kind, &query).await?;
    sort(args, &mut items, |row| &row.object)?;
    if t.name.is_some() && items.is_empty() {
        // Says NotFound in the server's words.
        session.get(t.kind, namespace_of(session, t), t.name.as_deref().unwrap_or_default()).await?;
    }
    let table = RefCell::new(Table::new(header(args, t.kind)));
    let show = |rows: &[Row], first: bool| -> Result<(), CliError> {
        let objects: Vec<Value> = rows.iter().map(|row| row.object.clone()).collect();
        let text = match (&args.output, output::apart(args.format(), t.kind, &objects)) {
            (Some(Output::Found(template)), _) => {
                objects.iter().map(|o| template.fill(o)).collect::<Result<String, _>>()?
            }
            (_, Some(text)) => text,
            _ => {
                let rows: Vec<_> = rows.iter().map(|o| cells(args, t.kind, o, false)).collect();
                table.borrow_mut().more(&rows, first && !args.no_headers)
            }
        };
        output::print(&text)
    };
    if args.watch_only {
        show(&[], true)?;
    } else {
        show(&items, true)?;
    }
    let each = |Change { object, cells, .. }| show(&[Row { object, cells }], false).map(|()| true);
    session.watch_rows(t.kind, &query, revision, each).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, missing_docs)]
    use super::*;
    use clap::Parser;
    use serde_json::json;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    #[test]
    fn amounts_are_ordered_as_such_and_what_has_none_comes_first() {
        let items = [
            json!({"name": "a", "n": 10, "m": "1Gi", "t": "2026-01-02T00:00:00Z", "l": []}),
            json!({"name": "b", "n": 9, "m": "900Mi", "t": "2026-01-01T00:00:00Z", "l": [1]}),
            json!({"name": "c", "m": "2Ki"}),
        ];
        let sorted = |by: &str| {
            let (args, mut items) = (P::parse_from(["x", "pods", "--sort-by", by]).a, items.to_vec());
            sort(&args, &mut items, |o| o).map(|()| items.iter().filter_map(|o| o["name"].as_str()).collect::<String>())
        };
        for (by, want) in [("{.n}", "cba"), (".m", "cba"), ("t", "cba"), (".l[0]", "acb"), (".name", "abc")] {
            assert_eq!(sorted(by).unwrap(), want, "{by}");
        }
        assert!(sorted(".x").unwrap_err().to_string().ends_with("has a field .x"));
    }

    #[test]
    fn a_kind_unknown_to_this_build_gets_the_servers_columns() {
        use trellis_proto::api::{ApiResource, DiscoverReply, TableColumn};

        let column = |name: &str, wide| TableColumn { name: name.into(), wide };
        let widget = ApiResource {
            group: "example.com".into(),
            version: "v2".into(),
            kind: "Widget".into(),
            plural: "widgets".into(),
            columns: vec![column("Name", false), column("Shape", true), column("Size", false)],
            served: true,
            ..ApiResource::default()
        };
        let kind = crate::kinds::Kinds::from(DiscoverReply { resources: vec![widget] }).named("widgets").unwrap();
        let object = json!({"metadata": {"name": "w", "labels": {"a.io/tier": "web"}}});
        let found = [(kind, Row { object, cells: ["w", "round", "7"].map(str::to_owned).to_vec() })];
        let shown = |flags: &[&str], prefixed| tables(&P::parse_from([&["x"], flags].concat()).a, &found, prefixed);
        assert_eq!(shown(&["-L", "a.io/tier"], false), "NAME   SIZE   TIER\nw      7      web\n");
        assert_eq!(shown(&["-owide", "--no-headers"], true), "widget.example.com/w   round   7\n");
    }

    #[test]
    fn names_are_ordered_as_people_count() {
        let sorted = ["a", "n1", "n2", "n002b", "n10", "na", "web-2-z", "web-10", "web-10-a"];
        let mut names = sorted;
        names.reverse();
        names.sort_by_key(|name| natural(name));
        assert_eq!(names, sorted);
    }
}
