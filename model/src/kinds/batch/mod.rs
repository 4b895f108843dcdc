//! The `batch` API group.

mod cron_job;
mod job;
#[cfg(test)]
mod tests;
