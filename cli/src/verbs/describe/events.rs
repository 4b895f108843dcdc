//! The Events section of a description.

use serde_json::Value;

use crate::error::CliError;
use crate::kinds::Kind;
use crate::output::{self, columns, table};
use crate::session::{Query, Row, Session, identity};

/// The Events about an object, oldest first.
pub(crate) async fn of(session: &Session, kind: Kind, object: &Value) -> Result<String, CliError> {
    if kind == Kind::EVENT {
        return Ok(String::new());
    }
    let rows = rows(session, kind, object).await?;
    Ok(render(session.kinds().await?.complete(Kind::EVENT), &rows))
}

pub(crate) async fn rows(session: &Session, kind: Kind, object: &Value) -> Result<Vec<Row>, CliError> {
    let (namespace, name) = identity(object);
    let query = Query {
        namespace: Some(if namespace.is_empty() { "default" } else { namespace }.to_owned()),
        fields: format!("involvedObject.kind={kind},involvedObject.name={name}"),
        ..Default::default()
    };
    let event = session.kinds().await?.complete(Kind::EVENT);
    let (mut rows, _) = session.list_rows(event, &query).await?;
    rows.retain(|row| {
        let uid = &row.object["involvedObject"]["uid"];
        // Like the kubelet, a node agent puts its Node's name in the uid.
        uid.is_null() || *uid == object["metadata"]["uid"] || (kind == Kind::NODE && uid == name)
    });
    rows.sort_by_key(|row| columns::last_seen(&row.object));
    Ok(rows)
}

fn render(event: Kind, rows: &[Row]) -> String {
    if rows.is_empty() {
        return "Events:  <none>\n".to_owned();
    }
    let line = |row: &Row| {
        let cell = |header| columns::cell(event, row, header);
        let age = match row.object["count"].as_i64().unwrap_or(1) {
            ..=1 => cell("Last Seen"),
            n => format!("{} (x{n} over {})", cell("Last Seen"), cell("First Seen")),
        };
        // The cell has only the first line.
        let message = output::escaped(row.object["message"].as_str().unwrap_or_default().trim());
        vec![format!("  {}", cell("Type")), cell("Reason"), age, cell("Source"), message]
    };
    let lines: Vec<_> = rows.iter().map(line).collect();
    format!("Events:\n{}", table::render(["  Type", "Reason", "Age", "From", "Message"], &lines))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::builtin;
    use serde_json::json;

    #[test]
    fn a_message_is_shown_whole_and_escaped() {
        let kind = builtin::all().complete(Kind::EVENT);
        let event = json!({"type": "Warning", "reason": "Unhealthy", "count": 3, "message": "a \x1b[2J\nb"});
        let text = render(kind, &[builtin::row(kind, event)]);
        assert!(text.contains("Unhealthy") && text.contains("(x3 over ") && text.ends_with("a ^[[2J\nb\n"), "{text:?}");
    }
}
