//! The verbs that make sense on the VMs of the Vagrantfile; Vagrant itself makes and removes them.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io::Write,
    path::{Path, PathBuf},
    process::ExitCode,
};

use crate::{
    args::{Args, Command, Nodes, Up},
    demo, expose_command, lifecycle_command,
    shared::{control_daemon, own_exe, partition, print_status, resume},
};
use trellis_lab_core::{
    Error, Result,
    backend::{
        Backend, ChaosBackend, Power, Vagrant,
        expose::{self, Target, host_ports},
        network_disks,
    },
    cluster::kubeconfig,
    faults::state::{parse_delay, parse_percent},
};

/// Does what was asked.
pub(crate) fn dispatch(args: &Args) -> Result<ExitCode> {
    let folder = vagrant_dir(args.vagrant_dir.clone(), std::env::var_os("VAGRANT_CWD"));
    let folder = folder.canonicalize().map_err(Error::io(folder.display().to_string()))?;
    let lab = Vagrant::open(&folder)?;
    let done = match &args.command {
        Command::Up(up) if up.restore.is_some() => {
            Err(Error::lacking("--restore does not work with --vagrant", "run `sudo trellis cluster restore` on a VM"))
        }
        Command::Up(options) => up(&lab, options),
        Command::Down { .. } => lab.destroy().map(|()| kubeconfig::remove_merged(&lab.context(), &lab.cli())),
        Command::Status { output } => show_status(&lab, output),
        Command::Kill(Nodes { nodes }) => lab.kill_all(nodes),
        Command::Lifecycle(command @ lifecycle_command::Command::Storage { .. }) => {
            lab.fetch_context().and_then(|()| command.run_on(&lab))
        }
        Command::Lifecycle(command) => command.run_on(&lab),
        Command::Expose(options) => {
            if options.service.is_some() && !options.stop {
                lab.fetch_context()?;
            }
            if matches!(options.service, Some(Target::Service(_))) && !options.stop {
                lab.prepare_tunnels()?;
            }
            expose_command::run(&lab, options)
        }
        Command::ExposeForward { cluster_ip } => expose::forward::main(lab, *cluster_ip),
        Command::HostForward { node_port } => host_ports::main_for_vms(&lab, *node_port),
        Command::DiskController => network_disks::controller::main(&lab),
        Command::ResumeHelpers => {
            // Without a running member, there is none to fetch.
            let _ = lab.fetch_context();
            lab.resume_helpers()
        }
        Command::RemoveHelpers => lab.remove_helpers(),
        Command::Start { all: true, .. } => lifecycle_command::start_all(&lab),
        Command::Start { nodes, .. } => lab.topology().select(nodes)?.iter().try_for_each(|node| lab.start(&node.name)),
        Command::Pause(Nodes { nodes }) => lab.pause_all(nodes),
        Command::Resume(Nodes { nodes }) => resume(&lab, nodes),
        Command::Wipe(Nodes { nodes }) => lab.wipe_all(nodes),
        Command::Partition { groups, one_way } => partition(&lab, groups, *one_way),
        Command::Loss { node, percent } => lab.lose(node, parse_percent(percent)?),
        Command::Delay { node, by } => lab.delay(node, parse_delay(by)?),
        Command::Heal => lab.heal().and_then(|()| crate::chaos::restore_timing(&lab)),
        Command::Dashboard { port } => return crate::dashboard::of_vagrant(&folder, *port),
        Command::Exec { node, env, command } => return exec(&lab, node, env, command),
        Command::Daemon { action, node, daemon } => control_daemon(&lab, action, node, daemon),
        Command::Demo { no_kill } => {
            lab.fetch_context()?;
            let exe = own_exe()?;
            demo::run(&lab, lab.layout(), exe.parent().unwrap_or(Path::new("/")), !no_kill)
        }
        Command::Chaos(command) => {
            lab.fetch_context()?;
            return command.run(Some(&lab));
        }
        _ => Err(Error::lacking(
            "this command is not available with --vagrant",
            "use `vagrant ssh NODE` for a shell and logs",
        )),
    };
    done.map(|()| ExitCode::SUCCESS)
}

fn up(lab: &Vagrant, options: &Up) -> Result<()> {
    lab.prepare(&options.mount)?;
    lab.record_dual_stack(options.dual_stack)?;
    lab.create()?;
    lab.fetch_context()?;
    if options.storage.is_none() && options.class.is_empty() {
        return Ok(());
    }
    lifecycle_command::set_storage(lab, options.storage.unwrap_or(lab.topology().storage), &options.class)
}

/// Without the flag, this is the directory that `vagrant` itself would use.
fn vagrant_dir(flag: Option<PathBuf>, vagrant_cwd: Option<OsString>) -> PathBuf {
    flag.or(vagrant_cwd.filter(|dir| !dir.is_empty()).map(PathBuf::from)).unwrap_or_else(|| PathBuf::from("."))
}

fn show_status(lab: &Vagrant, output: &str) -> Result<()> {
    if lab.topology().control_planes().any(|n| lab.power(&n.name).is_ok_and(|p| p == Power::On)) {
        // Without a context the status has the power of the nodes, and no more.
        let _ = lab.fetch_context();
    }
    print_status(lab, lab.layout(), output)
}

fn exec(lab: &Vagrant, node: &str, env: &[String], command: &[String]) -> Result<ExitCode> {
    let env: BTreeMap<String, String> =
        env.iter().filter_map(|e| e.split_once('=')).map(|(n, v)| (n.to_owned(), v.to_owned())).collect();
    let argv: Vec<&str> = command.iter().map(String::as_str).collect();
    let output = lab.run(node, &argv, &env)?;
    // A reader that has gone has what it wanted.
    let _ = std::io::stdout().write_all(output.stdout.as_bytes());
    let _ = std::io::stderr().write_all(output.stderr.as_bytes());
    Ok(ExitCode::from(u8::try_from(output.code).unwrap_or(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flag_overrides_vagrant_cwd_which_overrides_the_current_directory() {
        assert_eq!(vagrant_dir(Some("/flag".into()), Some("/src".into())), Path::new("/flag"));
        assert_eq!(vagrant_dir(None, Some("/src".into())), Path::new("/src"));
        assert_eq!(vagrant_dir(None, Some(OsString::new())), Path::new("."));
        assert_eq!(vagrant_dir(None, None), Path::new("."));
    }
}
