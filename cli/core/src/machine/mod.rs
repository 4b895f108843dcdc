//! The machine that this program runs on: what it must have to carry a node, who owns which file
//! of the configuration, and the services that an installation brings.

pub mod durable;
pub mod facts;
pub mod firewall;
mod firewalld;
mod forwarding;
pub mod ipv6;
pub mod lab_node;
mod networks;
pub mod owners;
pub mod peers;
pub mod pod_dns;
pub mod ports;
pub mod services;
pub mod subnet;
pub mod trials;
pub mod ufw;

/// Runs `work` on its own thread and runtime, so the caller may be inside another runtime or none.
fn block_on<T: Send>(work: impl AsyncFnOnce() -> T + Send) -> std::io::Result<T> {
    let run = || Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work()));
    std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
