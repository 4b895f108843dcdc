//! The user's `setup`, `write`, `read` and `delete` commands: a process for each operation.

use super::{Pipe, unsupported};
use crate::{
    driver::{Action, Output, Reply},
    failure::Failure,
};

pub(super) async fn execute(pipe: &mut Pipe, action: &Action, key: Option<u32>) -> Reply {
    let key = key.map_or("-".to_owned(), |key| key.to_string());
    let line = match action {
        Action::Setup => format!("setup {key}\n"),
        Action::Write { value } => format!("write {key} {value}\n"),
        Action::Read => format!("read {key}\n"),
        Action::Lookup { value } => format!("read {key} {value}\n"),
        Action::Delete { value } => format!("delete {key} {value}\n"),
        other => return Err(unsupported(other)),
    };
    pipe.send(line).await?;
    let header = pipe.line().await.ok().and_then(|line| parse_header(&line));
    let (code, length) = header.ok_or(Failure::Disconnected)?;
    let output = pipe.text(length).await?;
    if code != 0 {
        return Err(Failure::Exited { code, output });
    }
    Ok(Output::of(output.lines().map(str::trim).filter(|line| !line.is_empty())))
}

fn parse_header(line: &str) -> Option<(u8, usize)> {
    let (code, length) = line.split_once(' ')?;
    Some((code.parse().ok()?, length.trim().parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::{super::pipe::scripted, *};

    async fn reply_to(answer: &str) -> Reply {
        execute(&mut scripted(answer).await, &Action::Read, None).await
    }

    #[tokio::test]
    async fn only_a_complete_answer_counts() {
        assert_eq!(reply_to("0 4\n1\n2\n").await, Ok(Output::of(["1", "2"])));
        assert_eq!(reply_to("3 2\nno").await, Err(Failure::Exited { code: 3, output: "no".to_owned() }));
        assert_eq!(reply_to("0 99999999\n").await, Err(Failure::TooLong));
        for cut in ["0 4\n1\n", "0 0", ""] {
            assert_eq!(reply_to(cut).await, Err(Failure::Disconnected), "{cut:?}");
        }
    }
}
