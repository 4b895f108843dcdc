//! Counts this process's calls to the control plane under client-go's names. Each retry counts as a request.

use std::sync::LazyLock;
use std::time::Instant;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::error::Elapsed;
use tonic::{Code, Status};

use crate::monitoring::Metrics;
use crate::status::details;

/// The `code` of a request that got no response.
const NO_RESPONSE: &str = "<error>";

type ByCode = Family<[(&'static str, &'static str); 1], Counter>;

static TOTALS: LazyLock<ByCode> = LazyLock::new(Family::default);
static DURATIONS: LazyLock<Histogram> =
    LazyLock::new(|| Histogram::new([0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0]));

type Attempt<T> = Result<Result<T, Status>, Elapsed>;

pub(super) fn recorded<T>(attempt: Attempt<T>, began: Instant) -> Attempt<T> {
    let code = match &attempt {
        Ok(Ok(_)) => "200",
        Ok(Err(status)) => http_code(status),
        Err(_) => NO_RESPONSE,
    };
    record(code, began);
    attempt
}

fn http_code(status: &Status) -> &'static str {
    match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition => "400",
        Code::Unauthenticated => "401",
        Code::PermissionDenied => "403",
        Code::NotFound | Code::Unimplemented => "404",
        Code::AlreadyExists | Code::Aborted => "409",
        Code::OutOfRange => "410",
        Code::ResourceExhausted => "429",
        // A broken connection has the codes below too, but only a member adds details.
        _ if details(status).is_none() => NO_RESPONSE,
        Code::Unavailable => "503",
        Code::DeadlineExceeded => "504",
        _ => "500",
    }
}

fn record(code: &'static str, began: Instant) {
    TOTALS.get_or_create(&[("code", code)]).inc();
    DURATIONS.observe(began.elapsed().as_secs_f64());
}

/// Adds `rest_client_requests_total` and `rest_client_request_duration_seconds` to a scrape.
pub fn collect_metrics(metrics: &mut Metrics) {
    metrics.add("rest_client_requests", "Calls to the control plane, by the equivalent HTTP status", TOTALS.clone());
    metrics.add("rest_client_request_duration_seconds", "The duration of those calls", DURATIONS.clone());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::with_details;

    #[test]
    fn a_broken_connection_is_not_a_server_error() {
        let refusal = with_details(Code::Unavailable, "no leader".to_owned(), "ServiceUnavailable", Vec::new());
        let statuses = [refusal, Status::unavailable("connection refused"), Status::aborted("conflict")];
        assert_eq!(statuses.each_ref().map(http_code), ["503", "<error>", "409"]);
    }
}
