//! `events`: what happened, oldest first.

use serde_json::Value;
use trellis_proto::api::EventType;

use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, Format, columns, table::Table};
use crate::session::{Change, Query, Row, Session, identity};
use crate::target;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis events
  trellis events --for pod/web-1
  trellis events -A --types=Warning -w";

/// Arguments of `events`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Only events about TYPE/NAME
    #[arg(long = "for", value_name = "TYPE/NAME")]
    about: Option<String>,
    /// Only these types: Normal, Warning
    #[arg(long, value_delimiter = ',')]
    types: Vec<String>,
    /// List objects in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// After listing, watch for new events
    #[arg(short, long)]
    watch: bool,
    /// Output format
    #[arg(short, long, value_enum)]
    output: Option<Format>,
    /// Do not print headers
    #[arg(long)]
    no_headers: bool,
}

/// Lists events, then follows them.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    let mut query = Query { namespace: session.namespace_for(Kind::EVENT, args.all_namespaces), ..Default::default() };
    if let Some(about) = &args.about {
        let (kind, name) = target::one(&session, about, Kind::POD).await?;
        query.fields = format!("involvedObject.kind={},involvedObject.name={name}", kind.name());
    }
    let kind = session.kinds().await?.complete(Kind::EVENT);
    let (mut items, revision) = session.list_rows(kind, &query).await?;
    items.retain(|e| wanted(&e.object, &args));
    items.sort_by_cached_key(|e| columns::last_seen(&e.object));
    if items.is_empty() && !args.watch && !matches!(args.output, Some(Format::Json | Format::Yaml)) {
        match &query.namespace {
            Some(ns) => eprintln!("No events found in {ns} namespace."),
            None => eprintln!("No events found."),
        }
        return Ok(());
    }
    let mut printer = Printer::new(kind, &args);
    output::print(&printer.first(&items))?;
    if !args.watch {
        return Ok(());
    }
    session
        .watch_rows(kind, &query, revision, |Change { event, object, cells }| {
            if matches!(event, EventType::Added | EventType::Modified) && wanted(&object, &args) {
                output::print(&printer.more(&[Row { object, cells }], false))?;
            }
            Ok(true)
        })
        .await
}

/// Formats events as the flags ask.
struct Printer<'a> {
    kind: Kind,
    args: &'a Args,
    table: Table,
}

impl<'a> Printer<'a> {
    fn new(kind: Kind, args: &'a Args) -> Self {
        let mut headers = columns::headers(kind, args.output == Some(Format::Wide));
        if args.all_namespaces {
            headers.insert(0, "NAMESPACE".to_owned());
        }
        Printer { kind, args, table: Table::new(headers) }
    }

    /// The existing events: as JSON or YAML they form one List, unless more may follow.
    fn first(&mut self, events: &[Row]) -> String {
        match self.args.output {
            Some(f @ (Format::Json | Format::Yaml)) if !self.args.watch => output::whole(f, objects(events), false),
            _ => self.more(events, !self.args.no_headers),
        }
    }

    fn more(&mut self, events: &[Row], header: bool) -> String {
        let cells = |event: &Row| {
            let mut cells = columns::cells(self.kind, event, self.args.output == Some(Format::Wide));
            if self.args.all_namespaces {
                cells.insert(0, identity(&event.object).0.to_owned());
            }
            cells
        };
        let rows: Vec<_> = events.iter().map(cells).collect();
        output::apart(self.args.output, self.kind, &objects(events)).unwrap_or_else(|| self.table.more(&rows, header))
    }
}

fn objects(rows: &[Row]) -> Vec<Value> {
    rows.iter().map(|row| row.object.clone()).collect()
}

fn wanted(event: &Value, args: &Args) -> bool {
    let type_ = event["type"].as_str().unwrap_or_default();
    args.types.is_empty() || args.types.iter().any(|t| t.eq_ignore_ascii_case(type_))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use serde_json::json;

    #[derive(Parser)]
    struct P {
        #[command(flatten)]
        a: Args,
    }

    #[test]
    fn events_are_shown_as_asked_for() {
        let events = [json!({"metadata": {"name": "a"}}), json!({"metadata": {"name": "b"}})];
        let first = |flags: &[&str]| {
            let args = P::parse_from([&["x"], flags].concat()).a;
            let kind = crate::kinds::builtin::all().complete(Kind::EVENT);
            Printer::new(kind, &args).first(&events.clone().map(|e| crate::kinds::builtin::row(kind, e)))
        };
        assert_eq!(first(&["-o", "name"]), "event/a\nevent/b\n");
        assert_eq!(first(&["-o", "name", "-w"]), "event/a\nevent/b\n");
        assert!(first(&["-o", "json"]).contains("\"kind\": \"List\""));
        let watched = first(&["-o", "json", "-w"]);
        assert_eq!(crate::yaml::parse(&watched), Ok(events.to_vec()), "one after the other: more may follow");
        assert_eq!(first(&["-w"]).lines().count(), 3, "a header and two rows");
    }
}
