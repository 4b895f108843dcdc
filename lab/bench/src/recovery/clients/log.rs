//! What the clients saw in one round.

use std::{
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

/// Serialized as the name of its function in `clients.py`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Client {
    HttpKeptAlive,
    HttpNewConnections,
    GrpcStream,
    RedisBlocked,
}

impl Client {
    pub fn label(self) -> &'static str {
        match self {
            Self::HttpKeptAlive => "HTTP, kept alive",
            Self::HttpNewConnections => "HTTP, new connections",
            Self::GrpcStream => "gRPC stream",
            Self::RedisBlocked => "redis-cli, blocked",
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Event {
    #[serde(skip, default = "Instant::now")]
    at: Instant,
    client: Client,
    /// The Pod that answered, or the client's error.
    result: Result<Ipv4Addr, String>,
}

pub(super) struct Log {
    /// The Pod whose node goes down.
    pub victim: Ipv4Addr,
    pub events: Vec<Event>,
}

impl Log {
    fn of(&self, client: Client) -> impl Iterator<Item = &Event> {
        self.events.iter().filter(move |event| event.client == client)
    }

    /// Whether the victim had answered the client by then, and its connection had neither failed nor moved.
    pub(crate) fn was_connected(&self, client: Client, at: Instant) -> bool {
        let mut earlier = self.of(client).take_while(|event| event.at <= at);
        let is_victims = |event: &Event| event.result == Ok(self.victim);
        earlier.next().is_some_and(is_victims) && (client == Client::HttpNewConnections || earlier.all(is_victims))
    }

    /// The time until another Pod answered. The victim's last answers may arrive after `since`.
    pub fn recovery(&self, client: Client, since: Instant) -> Option<Duration> {
        let mut later = self.of(client).filter(|event| event.at > since);
        let answer = later.find(|event| event.result.as_ref().is_ok_and(|pod| *pod != self.victim))?;
        Some(answer.at - since)
    }

    pub(crate) fn results_since(
        &self,
        client: Client,
        since: Instant,
    ) -> impl Iterator<Item = &Result<Ipv4Addr, String>> {
        self.of(client).filter(move |event| event.at > since).map(|event| &event.result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VICTIM: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 1);
    const OTHER: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 2);
    const SECOND: Duration = Duration::from_secs(1);

    /// One result a second, and the cut just after the second. Returns whether the client was connected, and its recovery.
    fn judge(results: &[Option<Ipv4Addr>]) -> (bool, Option<Duration>) {
        let (start, client) = (Instant::now(), Client::GrpcStream);
        let event = |(second, pod): (u32, &Option<Ipv4Addr>)| Event {
            at: start + SECOND * second,
            client,
            result: pod.ok_or_else(|| "reset".to_owned()),
        };
        let log = Log { victim: VICTIM, events: (0..).zip(results).map(event).collect() };
        assert_eq!(log.recovery(Client::RedisBlocked, start), None);
        (log.was_connected(client, start + SECOND), log.recovery(client, start + SECOND))
    }

    #[test]
    fn only_another_pods_answer_is_a_recovery() {
        let victim = Some(VICTIM);
        assert_eq!(judge(&[victim, victim, victim, None, Some(OTHER)]), (true, Some(SECOND * 3)));
        assert_eq!(judge(&[victim, victim, victim, None]), (true, None));
    }

    #[test]
    fn a_client_that_left_the_victim_before_the_cut_was_not_connected() {
        for results in [&[][..], &[Some(OTHER)], &[Some(VICTIM), None], &[Some(VICTIM), Some(OTHER)]] {
            assert_eq!(judge(results), (false, None), "{results:?}");
        }
    }
}
