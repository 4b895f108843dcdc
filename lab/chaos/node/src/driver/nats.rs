//! NATS JetStream: a stream on files, and one durable pull consumer that all clients share.

use serde::Deserialize;
use serde_json::json;

use super::{Pipe, REDELIVERY_DELAY, Target, unexpected, unsupported};
use crate::{
    driver::{Action, Output, Reply},
    failure::Failure,
};

const CONSUMER: &str = "trellis-chaos";
/// Expires after 100 ms. With `no_wait` instead, a server that has miscounted its messages never answers.
const FETCH: &str = r#"{"batch":1,"expires":100000000}"#;
const NO_RESPONDERS: &str = "503";
/// "No Messages" and "Request Timeout"
const EMPTY: [&str; 2] = ["404", "408"];

#[derive(Debug)]
struct Message {
    subject: String,
    reply_to: Option<String>,
    status: Option<String>,
    body: String,
}

#[derive(Debug, Deserialize)]
struct Response {
    error: Option<ApiError>,
    /// Of a message that was stored.
    #[serde(default)]
    seq: u64,
}

#[derive(Debug, Deserialize)]
struct ApiError {
    description: String,
}

pub(super) struct Nats {
    pipe: Pipe,
    /// Also its subject.
    stream: String,
    replicas: u32,
    inbox: String,
    requests: u64,
    /// Where to acknowledge the last message.
    received: String,
}

impl Nats {
    pub async fn connect(target: &Target<'_>) -> Result<Self, Failure> {
        #[derive(Deserialize)]
        struct Info {
            #[serde(default)]
            tls_required: bool,
        }
        let mut pipe = target.dial().await?;
        let greeting = pipe.line().await?;
        let info: Info =
            serde_json::from_str(greeting.trim_start_matches("INFO")).map_err(|_| unexpected(&greeting))?;
        if info.tls_required {
            return Err(Failure::Protocol("the nats preset does not support TLS; use your own `client`".to_owned()));
        }
        let login = target.login;
        let mut options = json!({"verbose": false, "headers": true, "no_responders": true, "user": login.user});
        options[if login.user.is_some() { "pass" } else { "auth_token" }] = json!(login.password);
        let inbox = format!("_INBOX.{:016x}", rand::random::<u64>());
        pipe.send(format!("CONNECT {options}\r\nSUB {inbox}.* 1\r\nPING\r\n")).await?;
        while next_line(&mut pipe).await? != "PONG" {}
        let (stream, replicas) = (format!("trellis-chaos-{}", target.server.name), target.server.options.replicas);
        Ok(Self { pipe, stream, replicas: replicas.unwrap_or(1), inbox, requests: 0, received: String::new() })
    }

    pub async fn execute(&mut self, action: &Action) -> Reply {
        let stream = self.stream.clone();
        match action {
            Action::Setup => {
                let config =
                    json!({"name": stream, "subjects": [stream], "storage": "file", "num_replicas": self.replicas});
                self.call(&format!("$JS.API.STREAM.CREATE.{stream}"), config.to_string()).await?;
                let ack_wait = REDELIVERY_DELAY.as_nanos() as u64;
                let config = json!({"durable_name": CONSUMER, "ack_policy": "explicit", "ack_wait": ack_wait});
                let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{stream}.{CONSUMER}");
                self.call(&subject, json!({"stream_name": stream, "config": config}).to_string()).await?;
            }
            Action::Write { value } => {
                let response = self.call(&stream, value.to_string()).await?;
                if response.seq == 0 {
                    return Err(unexpected(response));
                }
            }
            Action::Receive => return self.receive().await,
            Action::Ack => drop(self.request(&self.received.clone(), "+ACK", false).await?),
            other => return Err(unsupported(other)),
        }
        Ok(Output::default())
    }

    async fn receive(&mut self) -> Reply {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{CONSUMER}", self.stream);
        match self.request(&subject, FETCH, true).await? {
            Message { status: Some(status), .. } if EMPTY.contains(&status.as_str()) => Ok(Output::default()),
            Message { status: None, reply_to: Some(reply_to), body, .. } => {
                self.received = reply_to;
                Ok(Output::of([body]))
            }
            other => Err(unexpected(other)),
        }
    }

    async fn call(&mut self, subject: &str, body: String) -> Result<Response, Failure> {
        let message = self.request(subject, &body, false).await?;
        match serde_json::from_str(&message.body).map_err(|_| unexpected(&message))? {
            Response { error: Some(error), .. } => Err(Failure::Uncertain(error.description)),
            response => Ok(response),
        }
    }

    /// A second answer to an earlier request is skipped. A fetched message keeps the stream's subject.
    async fn request(&mut self, subject: &str, body: &str, is_fetch: bool) -> Result<Message, Failure> {
        self.requests += 1;
        let inbox = format!("{}.{}", self.inbox, self.requests);
        self.pipe.send(format!("PUB {subject} {inbox} {}\r\n{body}\r\n", body.len())).await?;
        loop {
            let message = self.next_message().await?;
            if message.subject == inbox && message.status.as_deref() == Some(NO_RESPONDERS) {
                let why = "no responders: JetStream is off, or the stream or its consumer has no leader";
                return Err(Failure::Refused(why.to_owned()));
            }
            if message.subject == inbox || (is_fetch && message.subject == self.stream) {
                return Ok(message);
            }
        }
    }

    async fn next_message(&mut self) -> Result<Message, Failure> {
        let line = next_line(&mut self.pipe).await?;
        let words: Vec<&str> = line.split_whitespace().collect();
        let (subject, reply_to, header_bytes, all_bytes) = match words[..] {
            ["MSG", subject, _, ref reply_to @ .., all] => (subject, reply_to.first(), "0", all),
            ["HMSG", subject, _, ref reply_to @ .., header, all] => (subject, reply_to.first(), header, all),
            _ => return Err(unexpected(&line)),
        };
        let number = |text: &str| text.parse::<usize>().map_err(|_| unexpected(&line));
        let (header_bytes, all_bytes) = (number(header_bytes)?, number(all_bytes)?);
        let header = self.pipe.text(header_bytes).await?;
        let body = self.pipe.text(all_bytes.saturating_sub(header_bytes)).await?;
        self.pipe.line().await?;
        let status = header.lines().next().and_then(|first| first.split_whitespace().nth(1)).map(str::to_owned);
        Ok(Message { subject: subject.to_owned(), reply_to: reply_to.map(|&to| to.to_owned()), status, body })
    }
}

/// Handles what a server may send at any time.
async fn next_line(pipe: &mut Pipe) -> Result<String, Failure> {
    loop {
        let line = pipe.line().await?;
        match line.split_once(' ').unwrap_or((&line, "")) {
            ("PING", _) => pipe.send("PONG\r\n").await?,
            ("INFO" | "+OK", _) => {}
            ("-ERR", error) => return Err(Failure::Uncertain(error.to_owned())),
            _ => return Ok(line),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::{completion, pipe::scripted},
        *,
    };
    use crate::{history::Completion, payload::Payload};

    #[tokio::test]
    async fn only_the_streams_answer_to_this_publish_acknowledges_it() {
        for (output, expected) in [
            ("PING\r\nMSG in.1 1 9\r\n{\"seq\":4}\r\n", Completion::Ok),
            ("MSG in.0 1 9\r\n{\"seq\":4}\r\n", Completion::Unknown),
            ("MSG in.1 1 2\r\n{}\r\n", Completion::Unknown),
            ("HMSG in.1 1 16 16\r\nNATS/1.0 503\r\n\r\n\r\n", Completion::Failed),
        ] {
            let (stream, replicas, requests, received) = Default::default();
            let mut nats =
                Nats { pipe: scripted(output).await, stream, replicas, inbox: "in".to_owned(), requests, received };
            let write = Action::Write { value: Payload::Number(7) };
            assert_eq!(completion(&nats.execute(&write).await), expected, "{output}");
        }
    }
}
