//! Redis over RESP2, alone, with Sentinel or as a cluster. A set is made of lists, which show duplicates, and a queue
//! of streams.

mod slots;

use std::{collections::HashMap, sync::Arc};

use super::{Login, Pipe, Pod, REDELIVERY_DELAY, Target, if_found, not_sent, unexpected, unsupported};
use crate::{
    driver::{Action, Output, Reply},
    failure::Failure,
    scenario::Model,
};

/// The errors that Redis returns instead of running a command. Others may come from a proxy that has forwarded it.
const REFUSALS: [&str; 12] = [
    "ASK",
    "BUSY",
    "CLUSTERDOWN",
    "LOADING",
    "MASTERDOWN",
    "MISCONF",
    "MOVED",
    "NOAUTH",
    "NOPERM",
    "NOREPLICAS",
    "OOM",
    "READONLY",
];
/// The name of the consumer group, and of its one consumer.
const GROUP: &str = "trellis-chaos";
const FIELD: &str = "value";
const COMPARE_AND_SET: &str =
    "if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end redis.call('SET', KEYS[1], ARGV[2]) return 1";

pub(super) struct Redis {
    pod: Arc<Pod>,
    login: Login,
    /// One connection, and in a cluster one more for each server that a command was redirected to.
    pipes: Vec<Pipe>,
    /// The indexes in `pipes`, by address and by key.
    addresses: HashMap<String, usize>,
    routes: Vec<usize>,
    names: Vec<String>,
    model: Model,
    /// The ID of the last message.
    received: String,
}

impl Redis {
    /// Connects to the primary of the target's key.
    pub async fn connect(target: &Target<'_>) -> Result<Self, Failure> {
        let server = target.server;
        let names = slots::key_names(&format!("trellis-chaos:{}:{}", server.name, server.model), server.keys);
        let mut pipe = target.dial().await?;
        if server.is_sentinel {
            pipe = follow_sentinel(pipe, target).await?;
        }
        log_in(&mut pipe, target.login).await?;
        let probe = call(&mut pipe, &["EXISTS", &names[target.key.unwrap_or(0) as usize]]).await;
        if let Some(address) = redirection(&probe) {
            pipe = open(target.pod, target.login, address).await?;
        }
        let has_choice = server.is_sentinel || server.is_headless;
        if has_choice && call(&mut pipe, &["ROLE"]).await?.first().is_none_or(|role| role != "master") {
            return Err(Failure::Refused("the server is not the primary".to_owned()));
        }
        Ok(Self {
            pod: Arc::clone(target.pod),
            login: target.login.clone(),
            pipes: vec![pipe],
            addresses: HashMap::new(),
            routes: vec![0; names.len()],
            names,
            model: server.model,
            received: String::new(),
        })
    }

    pub async fn execute(&mut self, action: &Action, key: Option<u32>) -> Reply {
        let key = key.unwrap_or(0) as usize;
        let name = &self.names[key].clone();
        match (action, self.model) {
            (Action::Setup, _) => self.set_up().await,
            (Action::Write { value }, model) => {
                let value = &value.to_string();
                let command: Vec<&str> = match model {
                    Model::Queue => vec!["XADD", name, "*", FIELD, value],
                    Model::Register => vec!["SET", name, value],
                    _ => vec!["RPUSH", name, value],
                };
                self.call(key, &command).await.map(|_| Output::default())
            }
            (Action::Delete { value }, _) => {
                if_found(self.call(key, &["LREM", name, "0", &value.to_string()]).await? != ["0"])
            }
            (Action::CompareAndSet { expected, value }, _) => {
                let (expected, value) = (expected.to_string(), value.to_string());
                if_found(self.call(key, &["EVAL", COMPARE_AND_SET, "1", name, &expected, &value]).await? != ["0"])
            }
            (Action::Read, Model::Register) => self.call(key, &["GET", name]).await.map(Output::of),
            (Action::Read, _) => self.read_lists().await,
            (Action::Receive, _) => self.receive(key).await,
            (Action::Ack, _) => {
                let id = self.received.clone();
                if self.call(key, &["XACK", name, GROUP, &id]).await? != ["1"] {
                    return Err(Failure::Uncertain("the message was no longer pending".to_owned()));
                }
                Ok(Output::default())
            }
            (Action::Txn { .. } | Action::Lookup { .. } | Action::Abandon, _) => Err(unsupported(action)),
        }
    }

    /// Also finds out which keys share a server.
    async fn set_up(&mut self) -> Reply {
        for (key, name) in self.names.clone().iter().enumerate() {
            let (command, harmless): (&[&str], _) = match self.model {
                Model::Queue => (&["XGROUP", "CREATE", name, GROUP, "0", "MKSTREAM"], "BUSYGROUP"),
                _ => (&["EXISTS", name], "NOPERM"),
            };
            match self.call(key, command).await {
                Err(failure) if !failure.to_string().starts_with(harmless) => return Err(failure),
                _ => {}
            }
        }
        Ok(Output { shards: self.routes.clone(), ..Output::default() })
    }

    /// In pages, because RESP's framing would take a full history over the limit of one reply.
    async fn read_lists(&mut self) -> Reply {
        const PAGE: usize = 1_500_000;
        let (last, next) = ((PAGE - 1).to_string(), PAGE.to_string());
        let mut values = Vec::new();
        for (key, name) in self.names.clone().iter().enumerate() {
            let page = self.call(key, &["LRANGE", name, "0", &last]).await?;
            let is_full = page.len() == PAGE;
            values.extend(page);
            if is_full {
                values.extend(self.call(key, &["LRANGE", name, &next, "-1"]).await?);
            }
        }
        Ok(Output::of(values))
    }

    async fn receive(&mut self, key: usize) -> Reply {
        let (name, idle) = (self.names[key].clone(), REDELIVERY_DELAY.as_millis().to_string());
        let abandoned = ["XAUTOCLAIM", &name, GROUP, GROUP, &idle, "0", "COUNT", "1"];
        let new = ["XREADGROUP", "GROUP", GROUP, GROUP, "COUNT", "1", "STREAMS", &name, ">"];
        for command in [&abandoned[..], &new[..]] {
            if let [_cursor_or_key, id, field, value, ..] = &self.call(key, command).await?[..]
                && field == FIELD
            {
                self.received.clone_from(id);
                return Ok(Output::of([value]));
            }
        }
        Ok(Output::default())
    }

    /// Runs the command on the key's server, and follows one redirection.
    async fn call(&mut self, key: usize, command: &[&str]) -> Result<Vec<String>, Failure> {
        let reply = call(&mut self.pipes[self.routes[key]], command).await;
        let Some(address) = redirection(&reply) else { return reply };
        if !self.addresses.contains_key(address) {
            self.pipes.push(open(&self.pod, &self.login, address).await.map_err(not_sent)?);
            self.addresses.insert(address.to_owned(), self.pipes.len() - 1);
        }
        self.routes[key] = self.addresses[address];
        call(&mut self.pipes[self.routes[key]], command).await
    }
}

async fn follow_sentinel(mut pipe: Pipe, target: &Target<'_>) -> Result<Pipe, Failure> {
    if let Some(password) = &target.login.password {
        // Sentinel may have no password although Redis has.
        let _ = call(&mut pipe, &["AUTH", password]).await;
    }
    let name = match &target.server.options.master {
        Some(name) => name.clone(),
        None => call(&mut pipe, &["SENTINEL", "MASTERS"]).await?.into_iter().nth(1).unwrap_or_default(),
    };
    match &call(&mut pipe, &["SENTINEL", "GET-MASTER-ADDR-BY-NAME", &name]).await?[..] {
        [host, port] => target.pod.dial(host, port.parse().map_err(unexpected)?).await,
        _ => Err(Failure::Refused(format!("Sentinel monitors no primary named {name:?}"))),
    }
}

/// The address of the server to which a cluster has redirected a command instead of running it.
fn redirection(reply: &Result<Vec<String>, Failure>) -> Option<&str> {
    let Err(Failure::Refused(error)) = reply else { return None };
    let (_slot, address) = error.strip_prefix("MOVED ")?.split_once(' ')?;
    Some(address)
}

async fn open(pod: &Pod, login: &Login, address: &str) -> Result<Pipe, Failure> {
    let (host, port) = address.rsplit_once(':').ok_or_else(|| unexpected(address))?;
    let mut pipe = pod.dial(host, port.parse().map_err(unexpected)?).await?;
    log_in(&mut pipe, login).await?;
    Ok(pipe)
}

async fn log_in(pipe: &mut Pipe, login: &Login) -> Result<(), Failure> {
    if let Some(password) = login.password.as_deref() {
        let command: Vec<&str> = [Some("AUTH"), login.user.as_deref(), Some(password)].into_iter().flatten().collect();
        if let Err(failure) = call(pipe, &command).await {
            // The server may need no password although its container has one.
            call(pipe, &["PING"]).await.map_err(|_| failure)?;
        }
    }
    if let Some(database) = login.database.as_deref().filter(|number| *number != "0") {
        call(pipe, &["SELECT", database]).await?;
    }
    Ok(())
}

/// Returns the strings and numbers of the reply in order, without its nesting and its nulls.
async fn call(pipe: &mut Pipe, command: &[&str]) -> Result<Vec<String>, Failure> {
    let arguments: String = command.iter().map(|word| format!("${}\r\n{word}\r\n", word.len())).collect();
    pipe.send(format!("*{}\r\n{arguments}", command.len())).await?;
    let (mut leaves, mut remaining) = (Vec::new(), 1_usize);
    while remaining > 0 {
        remaining -= 1;
        let line = pipe.line().await?;
        let number = |text: &str| text.parse::<usize>().map_err(|_| unexpected(&line));
        match line.split_at_checked(1) {
            Some(("$" | "*", "-1")) => {}
            Some(("+" | ":", text)) => leaves.push(text.to_owned()),
            Some(("*", count)) => remaining = remaining.saturating_add(number(count)?),
            Some(("$", length)) => {
                leaves.push(pipe.text(number(length)?).await?);
                pipe.bytes("\r\n".len()).await?;
            }
            Some(("-", error)) if error.split(' ').next().is_some_and(|code| REFUSALS.contains(&code)) => {
                return Err(Failure::Refused(error.to_owned()));
            }
            Some(("-", error)) => return Err(Failure::Uncertain(error.to_owned())),
            _ => return Err(unexpected(&line)),
        }
    }
    Ok(leaves)
}

#[cfg(test)]
mod tests {
    use super::{
        super::{completion, pipe::scripted},
        *,
    };
    use crate::history::Completion;

    async fn reply(output: &str) -> Reply {
        call(&mut scripted(output).await, &["PING"]).await.map(Output::of)
    }

    #[tokio::test]
    async fn a_redirected_key_stays_with_its_server() {
        let first = scripted("*1\r\n$1\r\n7\r\n-MOVED 1 b:6379\r\n:1\r\n").await;
        let second = scripted("*1\r\n$1\r\n8\r\n:1\r\n").await;
        let mut redis = Redis {
            pod: Arc::default(),
            login: Login::default(),
            pipes: vec![first, second],
            addresses: [("b:6379".to_owned(), 1)].into(),
            routes: vec![0, 0],
            names: slots::key_names("k", 2),
            model: Model::Set,
            received: String::new(),
        };
        assert_eq!(redis.execute(&Action::Read, None).await, Ok(Output::of(["7", "8"])));
        assert_eq!(redis.execute(&Action::Setup, None).await.map(|output| output.shards), Ok(vec![0, 1]));
    }

    #[tokio::test]
    async fn only_a_known_refusal_is_a_definite_failure() {
        assert_eq!(reply("*3\r\n:1\r\n*2\r\n$3\r\na\nb\r\n$-1\r\n+c\r\n").await, Ok(Output::of(["1", "a\nb", "c"])));
        assert_eq!(completion(&reply("-READONLY a replica\r\n").await), Completion::Failed);
        for output in ["-ERR upstream failure\r\n", "*2\r\n:1\r\n", ":1", "$99999999999\r\n", "HTTP/1.1 400\r\n"] {
            assert_eq!(completion(&reply(output).await), Completion::Unknown, "{output}");
        }
    }
}
