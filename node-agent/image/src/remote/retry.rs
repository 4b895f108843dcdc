//! Which failed requests are repeated: those that containerd repeats, but with a pause.

use std::{io, sync::atomic::Ordering, time::Duration};

use oci_client::errors::OciDistributionError as Error;
use reqwest::{Request, Response, header::RETRY_AFTER};

use super::{Remote, RemoteError, origin};
use crate::rate_limit::{self, Quota};

const ATTEMPTS: u32 = 5;
/// Each of these has taken long already.
const ATTEMPTS_AFTER_TIMEOUT: u32 = 3;
/// Another host may do better.
const ATTEMPTS_AT_MIRROR: u32 = 2;
/// Both double with each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const FIRST_PAUSE_IF_LIMITED: Duration = Duration::from_millis(500);
/// A pull waits this long at most; for longer delays it fails, and the Pod's back-off takes over.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// A failure that may not happen again.
#[derive(Clone, Copy, Debug)]
enum Setback {
    Limited { retry_after: Option<Duration> },
    ServerError { retry_after: Option<Duration> },
    EarlyEnd,
    Timeout,
}

impl Setback {
    fn of_response(response: &Response) -> Option<Self> {
        let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        let retry_after = header.and_then(|text| rate_limit::retry_after(text, jiff::Timestamp::now()));
        match response.status().as_u16() {
            429 => Some(Self::Limited { retry_after }),
            408 | 500 | 503 | 504 => Some(Self::ServerError { retry_after }),
            _ => None,
        }
    }

    /// A refused connection, an unknown name and an untrusted certificate are none.
    fn of_error(error: &reqwest::Error) -> Option<Self> {
        if error.is_timeout() {
            Some(Self::Timeout)
        } else if !error.is_connect() || is_closed(error) {
            Some(Self::EarlyEnd)
        } else {
            None
        }
    }

    /// How long to wait after so many attempts, at least one; `None` to give up.
    fn pause(self, attempts: u32, is_mirror: bool) -> Option<Duration> {
        let limit = match (self, is_mirror) {
            (Self::Timeout, true) => 1,
            (Self::Timeout, false) => ATTEMPTS_AFTER_TIMEOUT,
            (Self::ServerError { .. } | Self::EarlyEnd, true) => ATTEMPTS_AT_MIRROR,
            _ => ATTEMPTS,
        };
        if attempts >= limit {
            return None;
        }
        let factor: u32 = 1 << (attempts - 1);
        let pause = match self {
            Self::Limited { retry_after } => retry_after.unwrap_or(FIRST_PAUSE_IF_LIMITED * factor),
            Self::ServerError { retry_after } => retry_after.unwrap_or(FIRST_PAUSE * factor),
            Self::EarlyEnd | Self::Timeout => FIRST_PAUSE * factor,
        };
        (pause <= PAUSE_MAX).then_some(pause)
    }
}

/// Whether the peer closed the connection. `source` skips the error that an `io::Error` wraps.
fn is_closed(error: &(dyn std::error::Error + 'static)) -> bool {
    let Some(error) = error.downcast_ref::<io::Error>() else { return error.source().is_some_and(is_closed) };
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
        || error.get_ref().is_some_and(|inner| is_closed(inner))
}

impl Remote {
    pub(super) async fn send_with_retries(&self, request: Request, quota: Quota) -> Result<Response, RemoteError> {
        let mut attempts = 0;
        loop {
            // Only a streamed body cannot be cloned, and none is sent here.
            let copy =
                request.try_clone().ok_or_else(|| Error::GenericError(Some("cannot repeat a request".into())))?;
            let result = self.send(copy).await;
            attempts += 1;
            let setback = match &result {
                Ok(response) => {
                    self.responded.store(true, Ordering::Relaxed);
                    Setback::of_response(response)
                }
                Err(RemoteError::Registry(Error::RequestError(error))) if !self.may_be_plain_http(error) => {
                    Setback::of_error(error)
                }
                Err(_) => None,
            };
            let Some(pause) = setback.and_then(|setback| setback.pause(attempts, self.upstream.is_some())) else {
                if let Some(Setback::Limited { retry_after: Some(delay) }) = setback {
                    self.blocked.block(&self.rate_limit_key, quota, delay);
                }
                return result;
            };
            drop(result);
            tracing::info!(host = origin(request.url()), ?setback, ?pause, "repeating a request to a registry");
            tokio::time::sleep(pause).await;
        }
    }

    /// Such a server fails the TLS handshake in any way.
    fn may_be_plain_http(&self, error: &reqwest::Error) -> bool {
        self.has_fallback && error.is_connect() && !self.has_responded()
    }

    /// Fetches a small document again if its body breaks off.
    pub(super) async fn until_whole<T, F>(&self, fetch: impl Fn() -> F) -> Result<T, RemoteError>
    where
        F: Future<Output = Result<T, RemoteError>>,
    {
        let mut attempts = 0;
        loop {
            let error = match fetch().await {
                Err(RemoteError::Broken(error)) => error,
                result => return result,
            };
            attempts += 1;
            match Setback::of_error(&error).and_then(|setback| setback.pause(attempts, self.upstream.is_some())) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return Err(error.into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pauses(setback: Setback, is_mirror: bool) -> Vec<u128> {
        (1..).map_while(|attempts| setback.pause(attempts, is_mirror)).map(|pause| pause.as_millis()).collect()
    }

    #[test]
    fn pauses_double_and_a_mirror_is_given_up_sooner() {
        let retry_after = None;
        for (setback, at_registry, at_mirror) in [
            (Setback::Limited { retry_after }, vec![500, 1000, 2000, 4000], vec![500, 1000, 2000, 4000]),
            (Setback::ServerError { retry_after }, vec![100, 200, 400, 800], vec![100]),
            (Setback::EarlyEnd, vec![100, 200, 400, 800], vec![100]),
            (Setback::Timeout, vec![100, 200], vec![]),
        ] {
            assert_eq!((pauses(setback, false), pauses(setback, true)), (at_registry, at_mirror), "{setback:?}");
        }
    }

    #[test]
    fn only_a_short_retry_after_is_waited_for() {
        let pause = |delay| Setback::Limited { retry_after: Some(delay) }.pause(1, false);
        assert_eq!((pause(PAUSE_MAX), pause(PAUSE_MAX * 2)), (Some(PAUSE_MAX), None));
    }

    #[tokio::test]
    async fn a_silent_server_is_a_timeout() -> Result<(), Box<dyn std::error::Error>> {
        drop(rustls::crypto::ring::default_provider().install_default());
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
        let client = reqwest::Client::builder().no_proxy().read_timeout(Duration::from_millis(50)).build()?;
        let error = client.get(format!("http://{}", silent.local_addr()?)).send().await.err().ok_or("it answered")?;
        assert!(matches!(Setback::of_error(&error), Some(Setback::Timeout)), "{error:?}");
        Ok(())
    }
}
