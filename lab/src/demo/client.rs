//! A client in a surviving Pod, which waits on an open connection to a Pod of the victim.

use futures::{StreamExt, stream};
use trellis_proto::{
    api::{ExecInput, ExecStart, exec_input::Input, exec_output::Output, pods_client::PodsClient},
    client::Connection,
};

use super::{
    NAME, Pod,
    timeline::{Seen, Source},
    watchers::Reporter,
};
use trellis_lab_core::{Error, Result, cluster::workload::web};

/// Takes an address, a port and a Service. It prints a line when it is connected, and has no timeout: it asks the Service
/// only once the connection has ended, and prints the answer.
const SCRIPT: &str = r#"nc "$1" "$2" -e sh -c 'echo connected >&3; cat; true' 3>&1 || exit
until wget -qO- "http://$3"; do sleep 0.05; done"#;
const MAX_OUTPUT_BYTES: usize = 4096;

pub(super) async fn run(connection: Connection, from: Pod, to: Pod, reporter: Reporter) -> Result<()> {
    let what = format!("the client in {}", from.name);
    let command = ["sh", "-c", SCRIPT, "sh", &to.address, &web::PORT.to_string(), NAME].map(str::to_owned).into();
    let start = ExecStart { namespace: "default".to_owned(), pod: from.name, command, ..ExecStart::default() };
    let start = ExecInput { input: Some(Input::Start(start)) };
    let started = connection.call(|chan| {
        let input = stream::iter([start.clone()]).chain(stream::pending());
        async move { PodsClient::new(chan).exec(input).await }
    });
    let mut outputs = started.await.map_err(Error::api(what.clone()))?.into_inner();
    let mut printed = String::new();
    while printed.len() < MAX_OUTPUT_BYTES
        && let Some(message) = outputs.message().await.map_err(Error::api(what.clone()))?
    {
        let Some(Output::Stdout(bytes)) = message.output else { continue };
        printed += &String::from_utf8_lossy(&bytes);
        let Some(rest) = printed.strip_prefix("connected\n") else { continue };
        reporter.report(Seen::Synced(Source::Client), false).await;
        if let Some((answer, _)) = rest.split_once('\n') {
            reporter.report(Seen::Reconnected { answer: answer.to_owned() }, false).await;
            return Ok(());
        }
    }
    Err(Error::Format { what, why: format!("it could not connect to {}, or ended without an answer", to.name) })
}
