//! MongoDB, through one long-running `mongo` or `mongosh` for each client. Neither retries a `runCommand`.

use serde::Deserialize;
use serde_json::json;

use super::{DEFAULT_DATABASE, Pipe, Server, Target, if_found, key_name, unexpected, unsupported, with_output};
use crate::{
    driver::{Action, Output, Reply},
    failure::Failure,
    payload::Payload,
    scenario::{Model, ReadConcern},
};

/// The script prints it in two parts, so that an echo of the script does not match.
const MARKER: &str = "@reply ";
const NOT_WRITABLE_PRIMARY: i64 = 10107;
/// The `mongo` shell reads lines of at most 4,096 characters.
const MAX_LITERAL_BYTES: usize = 3000;
const REQUIRE_PRIMARY: &str = "if (!d.runCommand({isMaster: 1}).ismaster) throw 'the server is not the primary'";

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Response {
    ok: u8,
    /// How many documents were written.
    n: u64,
    code: i64,
    errmsg: String,
    write_errors: Vec<Response>,
    write_concern_error: Option<Box<Response>>,
    values: Vec<String>,
}

impl Response {
    fn checked(mut self) -> Result<Self, Failure> {
        if let Some(error) = self.write_concern_error.take().map(|error| *error).or(self.write_errors.pop()) {
            return Err(Failure::Uncertain(error.errmsg));
        }
        match (self.ok, self.code) {
            (1, _) => Ok(self),
            (_, NOT_WRITABLE_PRIMARY) => Err(Failure::Refused(self.errmsg)),
            _ => Err(Failure::Uncertain(self.errmsg)),
        }
    }
}

pub(super) struct Mongo {
    pipe: Pipe,
    server: Server,
}

impl Mongo {
    pub async fn connect(target: &Target<'_>) -> Result<Self, Failure> {
        let mut this = Self { pipe: target.shell().await?, server: target.server.clone() };
        let login = target.login;
        let database = json!(login.database.as_deref().unwrap_or(DEFAULT_DATABASE));
        // The default prompt asks the server for its state after every line.
        // `db` may be in a causally consistent session, in which the server refuses linearizable reads.
        this.evaluate(&format!("prompt = ' '; d = db.getMongo().getDB({database}); {REQUIRE_PRIMARY}")).await?;
        if let Some(password) = &login.password {
            let (user, password) = (json!(login.user.as_deref().unwrap_or("root")), json!(password));
            let script = |source| format!("if (!{source}.auth({user}, {password})) throw 'authentication failed'");
            // The user is defined in `admin`, or in the check's database.
            if this.evaluate(&script("db")).await.is_err() {
                this.evaluate(&script("d")).await?;
            }
        }
        Ok(this)
    }

    pub async fn execute(&mut self, action: &Action, key: Option<u32>) -> Reply {
        let (name, collection) = (key_name(&self.server.name, key), format!("trellis_chaos_{}", self.server.model));
        let is_register = self.server.model == Model::Register;
        match action {
            Action::Setup => Ok(Output::default()),
            Action::Write { value } => {
                let document = format!("{{name: '{name}', value: {}}}", self.expression("v", value).await?);
                let command = if is_register {
                    format!("update: '{collection}', updates: [{{q: {{_id: '{name}'}}, u: {document}, upsert: true}}]")
                } else {
                    format!("insert: '{collection}', documents: [{document}]")
                };
                match self.write(&command).await? {
                    1 => Ok(Output::default()),
                    written => Err(unexpected(format!("{written} documents were written"))),
                }
            }
            Action::Delete { value } => {
                let filter = format!("{{name: '{name}', value: {}}}", self.expression("v", value).await?);
                if_found(
                    self.write(&format!("delete: '{collection}', deletes: [{{q: {filter}, limit: 0}}]")).await? > 0,
                )
            }
            Action::CompareAndSet { expected, value } => {
                let filter = format!("{{_id: '{name}', value: {}}}", self.expression("w", expected).await?);
                let document = format!("{{name: '{name}', value: {}}}", self.expression("v", value).await?);
                let command = format!("update: '{collection}', updates: [{{q: {filter}, u: {document}}}]");
                if_found(self.write(&command).await? > 0)
            }
            Action::Read => {
                let default = if is_register { ReadConcern::Linearizable } else { ReadConcern::Local };
                let level = json!(self.server.options.read_concern.unwrap_or(default));
                let find =
                    format!("d.{collection}.find({{name: '{name}'}}, {{_id: 0, value: 1}}).readConcern({level})");
                let script =
                    format!("{REQUIRE_PRIMARY}; r.values = {find}.toArray().map(found => String(found.value))");
                Ok(Output::of(self.evaluate(&script).await?.values))
            }
            other => Err(unsupported(other)),
        }
    }

    /// Runs the command with these fields, and returns how many documents it matched.
    async fn write(&mut self, fields: &str) -> Result<u64, Failure> {
        let concern = json!({"w": self.server.options.write_concern});
        Ok(self.evaluate(&format!("r = d.runCommand({{{fields}, writeConcern: {concern}}})")).await?.n)
    }

    /// JavaScript for the value. A large one is first sent in parts, into `variable`.
    async fn expression(&mut self, variable: &str, value: &Payload) -> Result<String, Failure> {
        let Payload::Large(text) = value else { return Ok(value.to_string()) };
        for (index, part) in text.as_bytes().chunks(MAX_LITERAL_BYTES).enumerate() {
            let operator = if index == 0 { "=" } else { "+=" };
            self.evaluate(&format!("{variable} {operator} '{}'", String::from_utf8_lossy(part))).await?;
        }
        Ok(variable.to_owned())
    }

    /// Runs a script that leaves its result in `r`. An exception's code is dropped: it may be the write concern's.
    async fn evaluate(&mut self, script: &str) -> Result<Response, Failure> {
        let line = format!(
            "r = {{ok: 1}}; try {{ {script} }} catch (e) {{ r = {{errmsg: String(e)}} }}; \
             print('@' + 'reply ' + JSON.stringify(r))\n"
        );
        self.pipe.send(line).await?;
        let mut messages = Vec::new();
        loop {
            let line = self.pipe.line().await.map_err(|failure| with_output(failure, &messages))?;
            match line.split_once(MARKER) {
                Some((_, reply)) => return serde_json::from_str::<Response>(reply).map_err(unexpected)?.checked(),
                None => messages.push(line),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::{super::completion, *};
    use crate::history::Completion;

    #[test]
    fn an_unmet_write_concern_is_unknown() {
        for (response, expected) in [
            (json!({"ok": 1, "n": 1}), Completion::Ok),
            (json!({"ok": 1, "n": 1, "writeConcernError": {"code": 10107}}), Completion::Unknown),
            (json!({"ok": 1, "writeErrors": [{"code": 11602}]}), Completion::Unknown),
            (json!({"ok": 0, "code": 10107}), Completion::Failed),
            (json!({"errmsg": "network error"}), Completion::Unknown),
        ] {
            let reply = Response::deserialize(&response).unwrap().checked().map(|_| Output::default());
            assert_eq!(completion(&reply), expected, "{response}");
        }
    }
}
