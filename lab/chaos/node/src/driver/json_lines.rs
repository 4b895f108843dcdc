//! A user's long-running client: one JSON request a line on its stdin, and one reply a line on its stdout.

use serde::{Deserialize, Serialize};

use super::Pipe;
use crate::{
    driver::{Action, Output, Reply},
    failure::{Failure, MAX_OUTPUT_BYTES},
    transaction::{self, Mismatch, Step},
};

/// A bad line is quoted whole or not at all, because a password that is cut short cannot be redacted.
const MAX_QUOTED_BYTES: usize = 4 << 10;

#[derive(Serialize)]
struct Request<'a> {
    id: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<u32>,
    #[serde(flatten)]
    action: &'a Action,
}

#[derive(Deserialize)]
#[serde(expecting = "an object with `id` and `result`")]
struct Response {
    id: u64,
    result: Outcome,
    error: Option<String>,
    values: Option<Vec<Value>>,
    steps: Option<Vec<Step>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Ok,
    Failed,
    Unknown,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "each of `values` must be an integer or a string")]
enum Value {
    Number(i64),
    Text(String),
}

impl From<Value> for String {
    fn from(value: Value) -> Self {
        match value {
            Value::Number(number) => number.to_string(),
            Value::Text(text) => text,
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum BadLine {
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    #[error("its `id` must be {0}")]
    Id(u64),
    #[error("missing field `{0}`")]
    Missing(&'static str),
    #[error("a receive returns at most one value")]
    SeveralMessages,
    #[error("{0}")]
    Steps(#[from] Mismatch),
}

pub(super) struct JsonLines {
    pipe: Pipe,
    last_id: u64,
}

impl JsonLines {
    pub fn new(pipe: Pipe) -> Self {
        Self { pipe, last_id: 0 }
    }

    pub async fn execute(&mut self, action: &Action, key: Option<u32>) -> Reply {
        self.last_id += 1;
        let request = Request { id: self.last_id, key, action };
        self.pipe.send(format!("{}\n", serde_json::json!(request))).await?;
        let line = match self.pipe.line().await {
            Err(Failure::TooLong) => {
                let limit = MAX_OUTPUT_BYTES >> 20;
                return Err(Failure::Protocol(format!(
                    "the client printed a line that exceeds the limit of {limit} MiB"
                )));
            }
            line => line?,
        };
        interpret(&request, &line).map_err(|why| {
            let shown =
                if line.len() > MAX_QUOTED_BYTES { format!("{} bytes", line.len()) } else { format!("`{line}`") };
            Failure::Protocol(format!("the client printed an invalid line ({why}): {shown}"))
        })?
    }
}

fn interpret(request: &Request<'_>, line: &str) -> Result<Reply, BadLine> {
    let response: Response = serde_json::from_str(line)?;
    if response.id != request.id {
        return Err(BadLine::Id(request.id));
    }
    let error = response.error.unwrap_or_else(|| "the client gave no `error`".to_owned());
    Ok(match (response.result, request.action) {
        (Outcome::Unknown, _) => Err(Failure::Uncertain(error)),
        (Outcome::Failed, Action::Txn { .. } | Action::CompareAndSet { .. }) => Err(Failure::Aborted(error)),
        (Outcome::Failed, _) => Err(Failure::Refused(error)),
        (Outcome::Ok, Action::Read | Action::Receive) => {
            let values = response.values.ok_or(BadLine::Missing("values"))?;
            if *request.action == Action::Receive && values.len() > 1 {
                return Err(BadLine::SeveralMessages);
            }
            Ok(Output::of(values))
        }
        (Outcome::Ok, Action::Txn { steps }) => {
            let mut steps = steps.clone();
            transaction::complete(&mut steps, response.steps.ok_or(BadLine::Missing("steps"))?)?;
            Ok(Output { steps, ..Output::default() })
        }
        (Outcome::Ok, _) => Ok(Output::default()),
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::{completion, pipe::scripted},
        *,
    };
    use crate::{history::Completion, payload::Payload};

    async fn reply(action: &Action, output: String) -> Reply {
        JsonLines::new(scripted(output).await).execute(action, None).await
    }

    #[tokio::test]
    async fn a_reply_has_one_of_three_outcomes() {
        let write = Action::Write { value: Payload::Number(7) };
        let request = serde_json::json!(Request { id: 1, key: None, action: &write });
        assert_eq!(request.to_string(), r#"{"id":1,"op":"write","value":7}"#);
        let swap = Action::CompareAndSet { expected: Payload::Number(7), value: Payload::Large("8:x".to_owned()) };
        let request = serde_json::json!(Request { id: 1, key: Some(3), action: &swap });
        assert_eq!(request, serde_json::json!({"id": 1, "op": "cas", "key": 3, "expected": 7, "value": "8:x"}));
        for (result, expected) in
            [("ok", Completion::Ok), ("failed", Completion::Failed), ("unknown", Completion::Unknown)]
        {
            assert_eq!(completion(&reply(&write, format!("{{\"id\":1,\"result\":\"{result}\"}}\n")).await), expected);
        }
        let read = reply(&Action::Read, "{\"id\":1,\"result\":\"ok\",\"values\":[7,\"8\"]}\n".to_owned()).await;
        assert_eq!(read, Ok(Output::of(["7", "8"])));
        let crash = reply(&write, "{\"id\":1,\0trellis-exit out of\nmemory 3".to_owned()).await;
        assert_eq!(crash, Err(Failure::Exited { code: 3, output: "out of\nmemory".to_owned() }));
    }

    #[tokio::test]
    async fn a_bad_line_breaks_the_check() {
        let transaction = Action::Txn { steps: vec![Step::Read { key: 1, values: None }] };
        let oversized = "x".repeat(MAX_OUTPUT_BYTES);
        for (action, line, error) in [
            (&Action::Read, "connected", "`connected`"),
            (&Action::Read, "", "invalid line"),
            (&Action::Read, r#"{"id":2,"result":"ok","values":[]}"#, "`id` must be 1"),
            (&Action::Read, r#"{"id":1,"result":"fine"}"#, "unknown variant `fine`"),
            (&Action::Read, r#"{"id":1,"result":"ok"}"#, "missing field `values`"),
            (&Action::Read, r#"{"id":1,"result":"ok","values":[null]}"#, "an integer or a string"),
            (&Action::Receive, r#"{"id":1,"result":"ok","values":[1,2]}"#, "at most one"),
            (&transaction, r#"{"id":1,"result":"ok","steps":[]}"#, "must repeat the steps"),
            (&Action::Read, oversized.as_str(), "the limit of 32 MiB"),
        ] {
            let found = reply(action, format!("{line}\n")).await;
            assert!(matches!(&found, Err(Failure::Protocol(why)) if why.contains(error)), "{error}: {found:?}");
        }
    }
}
