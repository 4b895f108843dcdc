//! `dashboard`: serves a live view of the cluster on 127.0.0.1.
//!
//! [`sources`] watches the cluster and keeps a [`summary`] of each object in the [`store`], which sends the page a
//! snapshot and then deltas. [`details`] and [`logs`] are read on demand. All tasks run on one thread.

mod access;
mod activity;
mod connections;
mod details;
mod diagnosis;
mod flows;
mod health;
mod lab;
mod logs;
mod losses;
mod redact;
mod response;
mod server;
mod sources;
mod store;
mod summary;
mod volumes;

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::rc::Rc;

use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::{LocalSet, spawn_local};

use self::access::Access;
use self::lab::Lab;
use self::store::Store;
use crate::error::CliError;
use crate::output;
use crate::session::Session;
use crate::verbs::items;

pub(crate) const EXAMPLES: &str = "Examples:
  trellis dashboard
  trellis dashboard -n shop --port 8001";

/// Arguments of `dashboard`.
#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Port on 127.0.0.1 [default: a free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Standard input is a socket to `trellis-lab dashboard`, which injects faults
    #[arg(long, hide = true)]
    lab_on_stdin: bool,
}

/// The state that all tasks share. No borrow lasts across an `await`.
struct Dashboard {
    session: Session,
    access: Access,
    store: RefCell<Store>,
    policy_inputs: connections::Inputs,
    volume_inputs: volumes::Inputs,
    secrets: redact::Secrets,
    lab: Option<Lab>,
}

/// Prints the URL, and serves until the process is interrupted.
pub(crate) async fn run(session: Session, args: Args) -> Result<(), CliError> {
    session.conn()?;
    let cannot_listen = |error| CliError::Local(format!("cannot listen on 127.0.0.1:{}: {error}", args.port));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, args.port)).await.map_err(cannot_listen)?;
    let port = listener.local_addr().map_err(cannot_listen)?.port();
    let (lab, lab_messages) = args.lab_on_stdin.then(Lab::on_stdin).transpose()?.unzip();

    let mut store = Store::new();
    let namespace = session.namespace_given.then_some(&session.namespace);
    store.set("session", json!({"namespace": namespace}));
    let dashboard = Rc::new(Dashboard {
        session,
        access: Access::new(port),
        store: RefCell::new(store),
        policy_inputs: connections::Inputs::default(),
        volume_inputs: volumes::Inputs::default(),
        secrets: redact::Secrets::default(),
        lab,
    });
    output::print_secret(&format!("{}\n", dashboard.access.url()))?;
    eprintln!("Open this URL in a browser. Anyone on this machine who knows it acts with your rights. Ctrl-C stops.");

    let serve = async {
        sources::start(&dashboard);
        let server = server::serve(Rc::clone(&dashboard), listener);
        match lab_messages {
            Some(messages) => {
                spawn_local(server);
                lab::receive(&dashboard, messages).await
            }
            None => {
                server.await;
                Ok(())
            }
        }
    };
    LocalSet::new().run_until(serve).await
}

fn is_forbidden(error: &CliError) -> bool {
    matches!(error, CliError::Server(status) if status.code() == tonic::Code::PermissionDenied)
}

/// An error's text for the page, without the prefix that it has in a terminal.
fn message(error: &CliError) -> String {
    match error {
        CliError::Server(status) if is_forbidden(error) || error.is_not_found() => status.message().to_owned(),
        _ => error.to_string().trim_start_matches("error: ").to_owned(),
    }
}
