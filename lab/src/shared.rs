//! What several commands use, on namespaces and on VMs.

use std::path::PathBuf;

use trellis_lab_core::{
    Error, Result,
    backend::{Backend, Namespaces, network_disks},
    base::layout::Layout,
    cluster::up,
    lifecycle::status,
};

pub(crate) const DEFAULT_NAME: &str = "lab";

pub(crate) fn open(name: &str) -> Result<Namespaces> {
    Namespaces::open(name, own_exe()?)
}

pub(crate) fn own_exe() -> Result<PathBuf> {
    std::env::current_exe().map_err(Error::io("find this program"))
}

pub(crate) fn resume(lab: &dyn Backend, nodes: &[String]) -> Result<()> {
    lab.topology().select(nodes)?;
    for_each(nodes, |node| lab.resume(node))
}

pub(crate) fn print_status(lab: &dyn Backend, layout: &Layout, output: &str) -> Result<()> {
    let status = status::collect(lab, layout)?;
    if output == "json" {
        let text = serde_json::to_string_pretty(&status).map_err(|e| Error::format("the status", e))?;
        println!("{text}");
    } else {
        print!("{}", status::table(&status));
    }
    Ok(())
}

/// Cuts nodes off, each way or one way.
pub fn partition(lab: &impl Backend, words: &[String], one_way: bool) -> Result<()> {
    let groups = parse_groups(words)?;
    if !one_way {
        return lab.partition(&groups);
    }
    let [from, to] = groups.as_slice() else {
        let why = format!("expected two groups, as in `partition --one-way n1 / n2,n3`, but got {}", groups.len());
        return Err(Error::format(format!("partition --one-way {:?}", words.join(" ")), why));
    };
    lab.cut_one_way(from, to)
}

/// `a,b / c` as separate words, as one, or without blanks.
pub(crate) fn parse_groups(words: &[String]) -> Result<Vec<Vec<String>>> {
    let invalid = |why: String| Err(Error::Format { what: format!("partition {:?}", words.join(" ")), why });
    let names = |group: &str| group.split([',', ' ']).filter(|n| !n.is_empty()).map(str::to_owned).collect();
    let groups: Vec<Vec<String>> = words.join(" ").split('/').map(names).collect();
    if groups.iter().any(Vec::is_empty) {
        return invalid("a group is empty; write it as in `partition n1,n2 / n3`".to_owned());
    }
    let mut all: Vec<&String> = groups.iter().flatten().collect();
    all.sort();
    if let Some(twice) = all.windows(2).find(|w| w[0] == w[1]) {
        return invalid(format!("{} is listed twice", twice[0]));
    }
    Ok(groups)
}

pub(crate) fn control_daemon(lab: &dyn Backend, action: &str, node: &str, daemon: &str) -> Result<()> {
    let mut all = up::daemons_of(lab.topology().node(node)?);
    let is_usual = all.iter().any(|usual| usual.name == daemon);
    let unknown = || Error::format(format!("daemon {daemon:?}"), format!("node {node} has no such daemon"));
    if !is_usual && !lab.daemons(node)?.iter().any(|known| known.name == daemon) {
        return Err(unknown());
    }
    all.push(network_disks::plugin::daemon());
    let start = || lab.start_daemon(node, all.into_iter().find(|d| d.name == daemon).ok_or_else(unknown)?);
    match action {
        "stop" => lab.stop_daemon(node, daemon),
        "start" => start(),
        "crash" => lab.signal_daemon(node, daemon, nix::sys::signal::Signal::SIGKILL as i32),
        _ => {
            lab.stop_daemon(node, daemon)?;
            start()
        }
    }
}

/// One that fails holds up no other. The first error is the answer; those after it are told at once.
pub(crate) fn for_each(names: &[String], act: impl Fn(&str) -> Result<()>) -> Result<()> {
    let mut done = Ok(());
    for name in names {
        match act(name) {
            Err(e) if done.is_err() => eprintln!("trellis-lab: {e}"),
            Err(e) => done = Err(e),
            Ok(()) => {}
        }
    }
    done
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_lab_that_cannot_be_removed_holds_up_no_other() {
        let tried = std::cell::RefCell::new(Vec::new());
        let done = for_each(&["a", "b", "c"].map(str::to_owned), |name| {
            tried.borrow_mut().push(name.to_owned());
            if name == "b" { Ok(()) } else { Err(Error::Topology(name.to_owned())) }
        });
        assert_eq!(tried.into_inner(), ["a", "b", "c"]);
        assert_eq!(done.unwrap_err().to_string(), "topology: a");
    }

    #[test]
    fn groups_are_read_however_they_are_spaced() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        for text in ["n1,n2 / n3", "n1,n2/n3", "n1 n2 / n3"] {
            assert_eq!(parse_groups(&words(text)).unwrap(), [vec!["n1", "n2"], vec!["n3"]], "{text}");
        }
        assert!(parse_groups(&words("n1 /")).is_err());
        assert!(parse_groups(&words("n1 / n1")).unwrap_err().to_string().contains("n1 is listed twice"));
    }
}
