//! PostgreSQL and MySQL, through one long-running `psql`, `mariadb` or `mysql` for each client.

use super::{DEFAULT_DATABASE, Pipe, Target, if_found, key_name, unexpected, unsupported, with_output};
use crate::{
    driver::{Action, Output, Reply},
    failure::Failure,
    payload::Payload,
    scenario::{Model, SqlIsolation},
    transaction::Step,
};

const STATUS: &str = "@status ";
const END: &str = "@end";
/// MariaDB's client prints a statement that fails between two such lines.
const ECHO_RULE: &str = "--------------";
/// Leaves room for a key's number in a column of 63 characters.
const MAX_KEYED_NAME_CHARS: usize = 60;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    Postgres,
    Mysql,
}

pub(super) struct Sql {
    pipe: Pipe,
    dialect: Dialect,
    model: Model,
    name: String,
    table: String,
    isolation: SqlIsolation,
    creates_database: bool,
    has_large_values: bool,
    /// How many lines MySQL's client has been sent. Its errors name the line of their statement.
    lines_sent: usize,
}

/// The result of a statement that has succeeded.
struct Executed {
    rows: Vec<String>,
    /// That of the query with which the driver finds the end of MySQL's reply.
    marker_error: Option<Failure>,
}

impl Sql {
    pub async fn connect(target: &Target<'_>, dialect: Dialect) -> Result<Self, Failure> {
        let (server, database) = (target.server, target.login.database.as_deref());
        let mut table = format!("trellis_chaos_{}", server.model).replace('-', "_");
        if server.has_large_values {
            table += "_large";
        }
        let mut name = server.name.clone();
        if server.keys > 1 {
            name.truncate(MAX_KEYED_NAME_CHARS);
        }
        if dialect == Dialect::Mysql {
            table = format!("`{}`.{table}", database.unwrap_or(DEFAULT_DATABASE).replace('`', "``"));
        }
        let mut this = Self {
            pipe: target.shell().await?,
            dialect,
            model: server.model,
            name,
            table,
            isolation: server.options.transaction_isolation,
            creates_database: dialect == Dialect::Mysql && database.is_none(),
            has_large_values: server.has_large_values,
            lines_sent: 0,
        };
        match dialect {
            Dialect::Postgres => this.prepare_postgres().await?,
            Dialect::Mysql => this.prepare_mysql().await?,
        }
        Ok(this)
    }

    /// libpq has checked that the server accepts writes.
    async fn prepare_postgres(&mut self) -> Result<(), Failure> {
        self.pipe.send("\\echo :LAST_ERROR_SQLSTATE\n").await?;
        if self.pipe.line().await?.starts_with(':') {
            // Before version 11, psql reports an error only by exiting.
            self.pipe.send("\\set ON_ERROR_STOP on\n\\set SQLSTATE 00000\n").await?;
        }
        Ok(())
    }

    async fn prepare_mysql(&mut self) -> Result<(), Failure> {
        // Warnings of the client program precede the row.
        if !matches!(
            self.query("SELECT crate::backend::ChaosBackend::require_kernelread_only")
                .await?
                .last()
                .map(String::as_str),
            Some("0" | "OFF")
        ) {
            return Err(Failure::Refused("the server is read-only".to_owned()));
        }
        if self.model == Model::ListAppend {
            // A client that loses power must not keep its locks.
            self.query("SET SESSION innodb_lock_wait_timeout = 1, SESSION wait_timeout = 20").await?;
        }
        Ok(())
    }

    pub async fn execute(&mut self, action: &Action, key: Option<u32>) -> Reply {
        let (table, name) = (&self.table, key_name(&self.name, key));
        let literal = |value: &Payload| match value {
            Payload::Number(number) => number.to_string(),
            Payload::Large(text) => format!("'{text}'"),
        };
        let statement = match action {
            Action::Setup => self.schema(),
            Action::Write { value } => {
                let value = literal(value);
                let insert = format!("INSERT INTO {table} (name, value) VALUES ('{name}', {value})");
                match self.model {
                    Model::Register => format!("{insert} {} value = {value}", self.on_conflict("name")),
                    _ => insert,
                }
            }
            Action::Read => format!("SELECT value FROM {table} WHERE name = '{name}'"),
            Action::Delete { value } => {
                let statement = format!("DELETE FROM {table} WHERE name = '{name}' AND value = {}", literal(value));
                return self.change_if_found(&statement).await;
            }
            Action::CompareAndSet { expected, value } => {
                let (expected, value) = (literal(expected), literal(value));
                let statement =
                    format!("UPDATE {table} SET value = {value} WHERE name = '{name}' AND value = {expected}");
                return self.change_if_found(&statement).await;
            }
            Action::Txn { steps } => return self.transact(steps.clone()).await,
            other => return Err(unsupported(other)),
        };
        self.query(&statement).await.map(Output::of)
    }

    async fn change_if_found(&mut self, statement: &str) -> Reply {
        if self.dialect == Dialect::Postgres {
            return if_found(!self.query(&format!("{statement} RETURNING 1")).await?.is_empty());
        }
        // One request, so that a proxy sends both to the same server. So an error may be the SELECT's, after a commit.
        let counted = self.query(&format!("{statement}; SELECT ROW_COUNT()")).await;
        let rows = counted.map_err(|failure| Failure::Uncertain(failure.to_string()))?;
        match rows.last().map(|count| count.parse::<u64>()) {
            Some(Ok(count)) => if_found(count > 0),
            _ => Err(unexpected(rows)),
        }
    }

    fn schema(&self) -> String {
        let value = match (self.has_large_values, self.dialect) {
            (false, _) => "bigint",
            (true, Dialect::Postgres) => "text",
            (true, Dialect::Mysql) => "mediumtext",
        };
        let columns = match (self.model, self.dialect) {
            (Model::ListAppend, _) => "name varchar(63), id bigint, list text, PRIMARY KEY (name, id)".to_owned(),
            (Model::Register, _) => format!("name varchar(63) PRIMARY KEY, value {value}"),
            (_, Dialect::Postgres) => format!("name text, value {value}"),
            // Galera needs a primary key, and one on the value would hide duplicates.
            (_, Dialect::Mysql) => format!("id bigint AUTO_INCREMENT PRIMARY KEY, name varchar(63), value {value}"),
        };
        let table = format!("CREATE TABLE IF NOT EXISTS {} ({columns})", self.table);
        if self.creates_database { format!("CREATE DATABASE IF NOT EXISTS {DEFAULT_DATABASE}; {table}") } else { table }
    }

    fn on_conflict(&self, key: &str) -> String {
        match self.dialect {
            Dialect::Postgres => format!("ON CONFLICT ({key}) DO UPDATE SET"),
            Dialect::Mysql => "ON DUPLICATE KEY UPDATE".to_owned(),
        }
    }

    async fn transact(&mut self, mut steps: Vec<Step>) -> Reply {
        match self.run_steps(&mut steps).await {
            Ok(()) => self.query("COMMIT").await.map(|_| Output { steps, ..Output::default() }),
            Err(failure @ Failure::Protocol(_)) => Err(failure),
            Err(failure @ Failure::Aborted(_)) if self.query("ROLLBACK").await.is_ok() => Err(failure),
            // The connection is closed without a COMMIT.
            Err(failure) => Err(Failure::Refused(failure.to_string())),
        }
    }

    async fn run_steps(&mut self, steps: &mut [Step]) -> Result<(), Failure> {
        let level = self.isolation.keywords();
        let begin = match self.dialect {
            // PostgreSQL looks for a deadlock only after a second, in which all clients would queue up behind it.
            Dialect::Postgres => format!(
                "BEGIN ISOLATION LEVEL {level} \\; SET LOCAL lock_timeout = '100ms' \\; \
                 SET LOCAL idle_in_transaction_session_timeout = '10s'"
            ),
            Dialect::Mysql => format!("SET TRANSACTION ISOLATION LEVEL {level}; START TRANSACTION"),
        };
        self.query_in_transaction(&begin).await?;
        for step in steps {
            let (table, name) = (&self.table, &self.name);
            let statement = match step {
                Step::Append { key, value } => format!(
                    "INSERT INTO {table} VALUES ('{name}', {key}, '{value}') {} list = CONCAT({table}.list, ',{value}')",
                    self.on_conflict("name, id")
                ),
                Step::Read { key, .. } => format!("SELECT list FROM {table} WHERE name = '{name}' AND id = {key}"),
            };
            let rows = self.query_in_transaction(&statement).await?;
            if let Step::Read { key, values } = step {
                let list = rows.iter().flat_map(|row| row.split(',')).map(str::parse).collect::<Result<_, _>>();
                *values = Some(list.map_err(|_| Failure::Protocol(format!("the list {key} is damaged: {rows:?}")))?);
            }
        }
        Ok(())
    }

    /// Returns the rows, or the statement's own error.
    async fn query(&mut self, statement: &str) -> Result<Vec<String>, Failure> {
        match self.dialect {
            Dialect::Postgres => self.run_postgres(statement).await,
            Dialect::Mysql => Ok(self.run_mysql(statement).await?.rows),
        }
    }

    /// The marker's query is part of the transaction, and its error may mean that the server has rolled that back.
    async fn query_in_transaction(&mut self, statement: &str) -> Result<Vec<String>, Failure> {
        if self.dialect == Dialect::Postgres {
            return self.run_postgres(statement).await;
        }
        let Executed { rows, marker_error } = self.run_mysql(statement).await?;
        marker_error.map_or(Ok(rows), Err)
    }

    async fn run_postgres(&mut self, statement: &str) -> Result<Vec<String>, Failure> {
        self.pipe.send(format!("{statement};\n\\echo {STATUS}:SQLSTATE :LAST_ERROR_MESSAGE {END}\n")).await?;
        let mut rows = Vec::new();
        loop {
            let mut line = self.pipe.line().await.map_err(|failure| with_output(failure, &rows))?;
            if line.starts_with(STATUS) {
                while !line.ends_with(END) {
                    line = format!("{line} {}", self.pipe.line().await?);
                }
                return postgres_status(&line[STATUS.len()..line.len() - END.len()]).map(|()| rows);
            }
            rows.push(line);
        }
    }

    /// The client prints nothing for a successful write, so a marker follows. That is a query, and can fail too.
    async fn run_mysql(&mut self, statement: &str) -> Result<Executed, Failure> {
        let request = format!("{statement}//\nSELECT '{END}'//\n");
        let own_line = self.lines_sent + 1;
        self.lines_sent += request.matches('\n').count();
        self.pipe.send(request).await?;
        let (mut rows, mut own_error) = (Vec::new(), None);
        let marker_error = loop {
            let line = match self.pipe.line().await {
                Ok(line) => line,
                Err(failure) => return Err(own_error.unwrap_or_else(|| with_output(failure, &rows))),
            };
            if line == END {
                break None;
            }
            if !line.starts_with("ERROR") {
                rows.push(line);
                continue;
            }
            match error_line(&line) {
                Some(number) if number == own_line => own_error = Some(mysql_error(&line)),
                Some(number) if number == self.lines_sent => break Some(mysql_error(&line)),
                _ => return Err(Failure::Uncertain(mysql_error(&line).to_string())),
            }
        };
        if let Some(echo) = rows.iter().position(|row| row == ECHO_RULE) {
            rows.truncate(echo);
        }
        own_error.map_or(Ok(Executed { rows, marker_error }), Err)
    }
}

/// The N of `ERROR NUMBER (SQLSTATE) at line N: MESSAGE`.
fn error_line(line: &str) -> Option<usize> {
    let (head, _) = line.split_once(": ")?;
    head.split_once(" at line ")?.1.parse().ok()
}

/// Interprets `SQLSTATE MESSAGE`.
fn postgres_status(status: &str) -> Result<(), Failure> {
    let (code, message) = status.split_once(' ').ok_or_else(|| unexpected(status))?;
    let failure = match code {
        "00000" => return Ok(()),
        // A serialization failure, a deadlock, the lock timeout
        "40001" | "40P01" | "55P03" => Failure::Aborted,
        // Read-only, no privilege, no such table
        "25006" | "42501" | "42P01" => Failure::Refused,
        _ => Failure::Uncertain,
    };
    Err(failure(format!("{} (SQLSTATE {code})", message.trim())))
}

/// Interprets `ERROR NUMBER (SQLSTATE) at line N: MESSAGE`.
fn mysql_error(line: &str) -> Failure {
    let Some((head, message)) = line.split_once(": ") else { return unexpected(line) };
    let Some(number) = head.split(' ').nth(1) else { return Failure::Uncertain(message.to_owned()) };
    let failure = match number {
        // A deadlock or Galera's certification, the lock timeout, a row that changed since the snapshot
        "1213" | "1205" | "1020" => Failure::Aborted,
        // Read-only, no privilege, no such table
        "1290" | "1142" | "1146" => Failure::Refused,
        _ => Failure::Uncertain,
    };
    failure(format!("{message} (error {number})"))
}

#[cfg(test)]
mod tests {
    use super::{
        super::{completion, pipe::scripted},
        Dialect::{Mysql, Postgres},
        *,
    };
    use crate::history::Completion;

    async fn client(dialect: Dialect, model: Model, output: &str) -> Sql {
        let (name, table, isolation, creates_database, has_large_values, lines_sent) = Default::default();
        let pipe = scripted(output).await;
        Sql { pipe, dialect, model, name, table, isolation, creates_database, has_large_values, lines_sent }
    }

    #[tokio::test]
    async fn only_its_own_error_counts_against_a_statement() {
        let timeout = |line: u8| format!("ERROR 1205 (HY000) at line {line}: Lock wait timeout exceeded\n");
        let (write, delete) =
            (Action::Write { value: Payload::Number(7) }, Action::Delete { value: Payload::Number(7) });
        for (action, output, expected) in [
            (&write, timeout(2), Completion::Ok),
            (&write, timeout(1) + "@end\n", Completion::Failed),
            (&write, timeout(1) + &timeout(2), Completion::Failed),
            (&write, timeout(9), Completion::Unknown),
            (&write, "ERROR 1205 (HY000): Lock wait timeout exceeded\n".to_owned(), Completion::Unknown),
            (&delete, "1\n@end\n".to_owned(), Completion::Ok),
            (&delete, "0\n@end\n".to_owned(), Completion::Failed),
            (&delete, timeout(1) + "@end\n", Completion::Unknown),
        ] {
            let reply = client(Mysql, Model::Set, &output).await.execute(action, None).await;
            assert_eq!(completion(&reply), expected, "{output}");
        }
        let output = format!("7\n{ECHO_RULE}\nSELECT '@end'\n{ECHO_RULE}\n\n{}", timeout(2));
        assert_eq!(client(Mysql, Model::Set, &output).await.execute(&Action::Read, None).await, Ok(Output::of(["7"])));
    }

    #[tokio::test]
    async fn a_transaction_is_unknown_only_once_its_commit_was_sent() {
        const OK: &str = "@status 00000 an earlier\nerror @end\n";
        for (dialect, output, expected) in [
            (Postgres, format!("{OK}1,2\n{OK}{OK}"), Completion::Ok),
            (Postgres, OK.to_owned(), Completion::Failed),
            (Postgres, format!("{OK}{OK}"), Completion::Unknown),
            (Postgres, format!("{OK}{OK}@status 40001 could not serialize @end\n"), Completion::Failed),
            (Postgres, format!("{OK}{OK}@status 40003 completion unknown @end\n"), Completion::Unknown),
            (Mysql, "@end\n1,2\n@end\n@end\n".to_owned(), Completion::Ok),
            (Mysql, "@end\nERROR 2013 (HY000) at line 3: Lost connection\n".to_owned(), Completion::Failed),
            (Mysql, "@end\n@end\nERROR 2013 (HY000) at line 5: Lost connection\n".to_owned(), Completion::Unknown),
            (Mysql, "@end\n@end\nERROR 1213 (40001) at line 5: Deadlock\n".to_owned(), Completion::Failed),
            (Mysql, "@end\nERROR 1213 (40001) at line 4: Deadlock\n@end\n".to_owned(), Completion::Failed),
            (Mysql, "@end\n1,2\n@end\nERROR 1205 (HY000) at line 6: Timeout\n".to_owned(), Completion::Ok),
        ] {
            let mut sql = client(dialect, Model::ListAppend, &output).await;
            let reply = sql.transact(vec![Step::Read { key: 1, values: None }]).await;
            assert_eq!(completion(&reply), expected, "{output}");
            if let Ok(Output { steps, .. }) = reply {
                assert_eq!(steps, [Step::Read { key: 1, values: Some(vec![1, 2]) }]);
            }
        }
    }
}
