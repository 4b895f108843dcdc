//! One sender's connections for a check with `keep_alive`.
//!
//! Closing a connection at the check's timeout would turn a hang of minutes into one failed request. So the request goes on
//! waiting, as in a client without a timeout, and the pool counts as hanging meanwhile.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

use super::connection::Connection;
use crate::clock::Shared;

/// With one for each node, a replica would often have none, and its loss would go unnoticed.
const MIN_CONNECTIONS: usize = 4;
const MAX_CONNECTIONS: usize = 16;

#[derive(Clone)]
pub(super) struct Pool {
    slots: Arc<Semaphore>,
    idle: Shared<VecDeque<Connection>>,
    overdue: Shared<usize>,
    closed: Shared<usize>,
    hang_limit: Duration,
    minimum: usize,
}

impl Pool {
    pub fn new(hang_limit: Duration) -> Self {
        let (idle, overdue, closed) = Default::default();
        Self {
            slots: Semaphore::new(MAX_CONNECTIONS).into(),
            idle,
            overdue,
            closed,
            hang_limit,
            minimum: MIN_CONNECTIONS,
        }
    }

    /// Waits for the right to use one connection.
    pub async fn reserve(&self) -> Result<OwnedSemaphorePermit, AcquireError> {
        self.slots.clone().acquire_owned().await
    }

    /// The connection that has been idle longest, so that each gets used. Those that were closed meanwhile are dropped.
    /// `None` tells the caller, who has reserved one, to open it.
    pub async fn take(&self) -> Option<Connection> {
        loop {
            let reserved = MAX_CONNECTIONS - self.slots.available_permits();
            if self.idle.lock().len() + reserved <= self.minimum {
                return None;
            }
            let mut connection = self.idle.lock().pop_front()?;
            if connection.is_open().await {
                return Some(connection);
            }
            *self.closed.lock() += 1;
        }
    }

    pub fn put(&self, connection: Connection) {
        self.idle.lock().push_back(connection);
    }

    /// Goes on with a request that has timed out, until it ends or reaches the hang limit.
    pub(crate) fn keep_waiting(&self, request: impl Future + Send + 'static) {
        *self.overdue.lock() += 1;
        let pool = self.clone();
        tokio::spawn(async move {
            let _ = tokio::time::timeout(pool.hang_limit, request).await;
            *pool.overdue.lock() -= 1;
        });
    }

    pub(crate) fn take_closed_count(&self) -> usize {
        std::mem::take(&mut *self.closed.lock())
    }

    pub(crate) fn is_hanging(&self) -> bool {
        *self.overdue.lock() > 0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::FutureExt;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
        task::JoinHandle,
        time::{sleep, timeout},
    };

    use super::*;
    use crate::{
        client::{
            dns::Resolver,
            request::{Failure, send},
        },
        scenario::Request,
    };

    const LIMIT: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(10);

    struct Test {
        listener: TcpListener,
        pool: Pool,
    }

    impl Test {
        /// Returns the server's end of the pool's only connection too.
        async fn connected(hang_limit: Duration) -> (Self, TcpStream) {
            let pool = Pool { minimum: 1, ..Pool::new(hang_limit) };
            let test = Self { listener: TcpListener::bind("127.0.0.1:0").await.unwrap(), pool };
            let (result, connection) = test.send_on_new_connection().await;
            assert_eq!(result, Ok(()));
            (test, connection)
        }

        fn send(&self, limit: Duration) -> JoinHandle<Result<(), Failure>> {
            let mut request = Request::http(&format!("http://{}/", self.listener.local_addr().unwrap())).unwrap();
            request.http.as_mut().unwrap().keep_alive = true;
            let pool = self.pool.clone();
            tokio::spawn(async move { send(&request, &Resolver::new(None, &request), &pool, limit).await.map(drop) })
        }

        async fn send_on_new_connection(&self) -> (Result<(), Failure>, TcpStream) {
            let sent = self.send(LIMIT);
            let (mut connection, _) = timeout(LIMIT, self.listener.accept()).await.unwrap().unwrap();
            answer(&mut connection).await;
            (sent.await.unwrap(), connection)
        }

        async fn wait_until_no_request_hangs(&self) {
            let ended = async {
                while self.pool.is_hanging() {
                    sleep(SHORT).await;
                }
            };
            timeout(LIMIT, ended).await.unwrap();
        }
    }

    async fn read(connection: &mut TcpStream) -> String {
        let mut bytes = Vec::with_capacity(1024);
        timeout(LIMIT, connection.read_buf(&mut bytes)).await.unwrap().unwrap();
        String::from_utf8(bytes).unwrap()
    }

    async fn answer(connection: &mut TcpStream) {
        let request = read(connection).await;
        assert!(request.starts_with("GET") && !request.contains("close"), "{request}");
        connection.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
    }

    #[tokio::test]
    async fn the_pool_grows_to_its_minimum_and_uses_the_connections_in_turn() {
        let (mut test, first) = Test::connected(LIMIT).await;
        test.pool.minimum = 2;
        let mut connections = [first, test.send_on_new_connection().await.1];
        for index in [0, 1, 0] {
            let sent = test.send(LIMIT);
            answer(&mut connections[index]).await;
            assert_eq!(sent.await.unwrap(), Ok(()));
        }
    }

    #[tokio::test]
    async fn a_connection_is_reused_and_an_idle_close_is_no_failure() {
        let (test, mut connection) = Test::connected(LIMIT).await;
        let sent = test.send(LIMIT);
        answer(&mut connection).await;
        assert_eq!(sent.await.unwrap(), Ok(()));
        connection.shutdown().await.unwrap();
        assert_eq!(read(&mut connection).await, "");
        assert_eq!(test.send_on_new_connection().await.0, Ok(()));
        assert_eq!(test.pool.take_closed_count(), 1);
    }

    #[tokio::test]
    async fn a_request_whose_connection_closes_is_not_retried() {
        let (test, mut connection) = Test::connected(LIMIT).await;
        let sent = test.send(LIMIT);
        read(&mut connection).await;
        drop(connection);
        assert!(matches!(sent.await.unwrap(), Err(Failure::NoAnswer(_))));
        assert!(test.listener.accept().now_or_never().is_none());
    }

    #[tokio::test]
    async fn the_check_fails_for_as_long_as_a_connection_hangs() {
        let (test, hanging) = Test::connected(LIMIT * 2).await;
        assert!(test.send(Duration::from_secs(1)).await.unwrap().is_err());
        let (result, mut healthy) = test.send_on_new_connection().await;
        assert_eq!(result, Err(Failure::Hanging));
        drop(hanging);
        test.wait_until_no_request_hangs().await;
        let sent = test.send(LIMIT);
        answer(&mut healthy).await;
        assert_eq!(sent.await.unwrap(), Ok(()));
    }

    #[tokio::test]
    async fn a_hanging_connection_is_closed_at_the_limit() {
        let (test, mut hanging) = Test::connected(SHORT).await;
        assert!(test.send(SHORT).await.unwrap().is_err());
        timeout(LIMIT, hanging.read_to_end(&mut Vec::new())).await.unwrap().unwrap();
        test.wait_until_no_request_hangs().await;
    }

    #[tokio::test]
    async fn a_full_pool_opens_no_further_connection() {
        let (test, _first) = Test::connected(LIMIT).await;
        let _sent: Vec<_> = (0..MAX_CONNECTIONS).map(|_| test.send(LIMIT)).collect();
        let failure = test.send(SHORT).await.unwrap().unwrap_err();
        assert_eq!(failure.to_string(), "waiting for a free connection timed out");
    }
}
