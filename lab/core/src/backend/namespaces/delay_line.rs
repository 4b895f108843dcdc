//! Delays a node's packets on a kernel without netem: a background process that holds two [`Shaper`]s.

use std::{fs, time::Duration};

use crate::{
    Error, Result,
    backend::{Backend, Namespaces, helper::Helper},
    base::{netns, wait},
    faults::{
        shaper::{Packets, Shape, Shaper},
        underlay::{NODE_INTERFACE, port_name},
    },
};

const STOP_LIMIT: Duration = Duration::from_secs(10);

fn helper<'a>(lab: &'a Namespaces, node: &str) -> Helper<'a> {
    Helper::new(lab, format!("delay-{node}"))
}

/// The node must be on.
pub(crate) fn start(lab: &Namespaces, node: &str, by: Duration) -> Result<()> {
    let helper = helper(lab, node);
    let ready = helper.file("ready");
    let _ = fs::remove_file(&ready);
    let mut command = helper.subcommand("delay-line")?;
    command.args([node, &by.as_millis().to_string()]);
    helper.start(command, || ready.exists())
}

pub(crate) fn stop(lab: &Namespaces, node: &str) -> Result<()> {
    let Some(process) = helper(lab, node).process() else { return Ok(()) };
    process.kill_and_wait()?;
    // Packets are still diverted until the last thread has closed the files.
    let threads = || fs::read_dir(format!("/proc/{}/task", process.pid)).map_or(0, Iterator::count);
    wait::until_true("the end of the delay", STOP_LIMIT, || threads() <= 1)
}

/// The body of `trellis-lab delay-line`. It runs until it is killed.
pub fn main(lab: &Namespaces, node: &str, by: Duration) -> Result<()> {
    let delay = |pid, interface: String| {
        netns::inside_async(
            pid,
            move || async move { Shaper::start(&interface, &[Packets::All], Shape::Delay(by)).await },
        )
    };
    let _to_node = delay(lab.underlay()?.pid(), port_name(lab.topology().port(node)?))?;
    let _from_node = delay(lab.init_of(node)?.pid, NODE_INTERFACE.to_owned())?;
    let ready = helper(lab, node).file("ready");
    fs::write(&ready, "").map_err(Error::io(ready.display().to_string()))?;
    crate::node::spawn::hold_main()
}
