//! The command line of `shutdown`, `stop`, `start --all`, `list`, `add`, `remove`, `storage` and `snapshot`.

use std::{io::Write, time::Duration};

use clap::{Args, Subcommand, ValueEnum, value_parser};
use serde::Serialize;

use crate::shared::{open, own_exe};
use trellis_lab_core::{
    Error, Result,
    backend::{Backend, Lifecycle, Namespaces},
    base::{
        progress::Progress,
        topology::{Limits, NewNode, Storage, parse_memory},
    },
    lifecycle::{
        self, Removal, list,
        snapshot::{self, IfExists},
    },
};

#[derive(Subcommand, Debug)]
pub enum Command {
    /// Shut nodes down cleanly: their Pods leave their Services, are replaced, and stop
    #[command(after_help = "Example:\n  trellis-lab shutdown n4 && trellis-lab start n4")]
    Shutdown {
        /// Separated by spaces or commas
        #[arg(value_name = "NODE", value_delimiter = ',', required = true)]
        nodes: Vec<String>,
        /// The longest grace period that a Pod gets, in seconds; in VMs it is always 60
        #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = value_parser!(u64).range(..=3600))]
        grace_period: u64,
    },
    /// Shut all nodes down and keep their data; `start --all` starts them again
    #[command(after_help = "Example:\n  trellis-lab stop && trellis-lab start --all")]
    Stop {
        /// The longest grace period that a Pod gets, in seconds; in VMs it is always 60
        #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = value_parser!(u64).range(..=3600))]
        grace_period: u64,
    },
    /// List the labs on this machine
    #[command(alias = "ls", after_help = "Examples:\n  trellis-lab list\n  trellis-lab list -o json")]
    List(Output),
    /// Add a node to a running lab, and wait until it is Ready
    #[command(after_help = "Examples:\n  trellis-lab add\n  trellis-lab add --control-plane\n  \
                            trellis-lab add small --cpus 1 --memory 512 --label zone=b")]
    Add(Add),
    /// Drain a node, take it out of the cluster and delete it
    ///
    /// It refuses to break the control plane's quorum, and to delete volumes, hostPath data or backups without --delete-volumes.
    #[command(after_help = "Examples:\n  trellis-lab remove n5\n  trellis-lab remove n4 --move-volumes")]
    Remove(Remove),
    /// Choose what new claims get: network disks, which follow a Pod to another node, or local volumes
    ///
    /// Existing claims keep their volumes.
    #[command(after_help = "Examples:\n  trellis-lab storage network\n  trellis-lab storage network --class gp3\n  \
                            trellis-lab storage local")]
    Storage {
        /// network or local
        #[arg(value_name = "KIND")]
        storage: Storage,
        /// Add or replace a StorageClass of this name, for manifests that name one; it follows later switches too (repeatable)
        #[arg(long, value_name = "NAME")]
        class: Vec<String>,
    },
    /// Save and restore the whole lab, with its objects, volumes and images
    #[command(subcommand)]
    Snapshot(Snapshot),
    #[command(name = snapshot::RESUME_SUBCOMMAND, hide = true)]
    ResumeOnExit { nodes: Vec<String> },
}

#[derive(Args, Debug)]
pub struct Add {
    /// Name of the node [default: the next of n1, n2, ...]
    #[arg(value_name = "NAME")]
    node: Option<String>,
    /// Make it a member of the control plane; it also runs Pods
    #[arg(long)]
    control_plane: bool,
    /// Put it behind NAT; the lab's topology file must have such a node
    #[arg(long)]
    nat: bool,
    /// Limit its CPUs [default: `cpus` of the lab's topology file]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    cpus: Option<u32>,
    /// Limit its memory: MiB, or a size such as 2Gi [default: `memory` of the lab's topology file]
    #[arg(long, value_name = "SIZE", value_parser = parse_memory)]
    memory: Option<u32>,
    /// Label of its Node (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_label)]
    label: Vec<(String, String)>,
}

#[derive(Args, Debug)]
pub struct Remove {
    /// Name of the node
    node: String,
    /// Move its provisioned volumes to other nodes first
    #[arg(long)]
    move_volumes: bool,
    /// Delete the volumes, hostPath data and backups that remain on it
    #[arg(long)]
    delete_volumes: bool,
    /// Also delete Pods that have no controller, and go on if the drain fails or times out
    #[arg(long)]
    force: bool,
    /// How long the drain may take
    #[arg(long, value_name = "SECONDS", default_value_t = 300, value_parser = value_parser!(u64).range(1..=86_400))]
    timeout: u64,
}

#[derive(Subcommand, Debug)]
pub enum Snapshot {
    /// Save all nodes as of one instant; a running lab is paused meanwhile
    #[command(after_help = "Example:\n  trellis-lab snapshot save before-upgrade")]
    Save {
        /// Name of the snapshot
        #[arg(value_name = "NAME")]
        snapshot: String,
        /// Replace the snapshot of that name
        #[arg(long)]
        replace: bool,
    },
    /// Return the lab to a snapshot and start it; all later changes are lost
    #[command(after_help = "Example:\n  trellis-lab snapshot restore before-upgrade")]
    Restore {
        /// Name of the snapshot
        #[arg(value_name = "NAME")]
        snapshot: String,
    },
    /// List the lab's snapshots
    #[command(alias = "ls", after_help = "Example:\n  trellis-lab snapshot list")]
    List(Output),
    /// Delete a snapshot
    #[command(after_help = "Example:\n  trellis-lab snapshot delete before-upgrade")]
    Delete {
        /// Name of the snapshot
        #[arg(value_name = "NAME")]
        snapshot: String,
    },
}

#[derive(Args, Debug)]
pub struct Output {
    /// Output format
    #[arg(short, long, value_enum, default_value = "table")]
    output: Format,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    Table,
    Json,
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    text.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned())).ok_or("expected KEY=VALUE")
}

impl Command {
    pub fn run(&self, name: &str) -> Result<()> {
        match self {
            Self::List(output) => print_labs(&list::all(&own_exe()?)?, output),
            Self::Add(add) => add.run(&open(name)?),
            Self::Remove(remove) => remove.run(&open(name)?),
            _ => self.run_on(&open(name)?),
        }
    }

    /// The commands that every backend has.
    pub fn run_on(&self, lab: &dyn Lifecycle) -> Result<()> {
        match self {
            Self::Shutdown { nodes, grace_period } => shut_down(lab, nodes, Duration::from_secs(*grace_period)),
            Self::Stop { grace_period } => stop(lab, Duration::from_secs(*grace_period)),
            Self::List(output) => print_labs(&[list::summarize(lab)?], output),
            Self::Snapshot(command) => command.run(lab),
            Self::ResumeOnExit { nodes } => snapshot::resume_on_exit(lab, nodes),
            Self::Storage { storage, class } => set_storage(lab, *storage, class),
            Self::Add(_) | Self::Remove(_) => Err(Error::lacking(
                "add and remove are not available with --vagrant",
                "change TRELLIS_WORKERS or the topology file, and use `vagrant up` or `vagrant destroy`",
            )),
        }
    }
}

fn shut_down(lab: &dyn Lifecycle, nodes: &[String], grace: Duration) -> Result<()> {
    lab.shut_down_all(nodes, grace).inspect_err(|_| {
        for node in nodes.iter().filter(|node| matches!(lab.power(node), Ok(trellis_lab_core::backend::Power::Off))) {
            eprintln!("{node} is off, despite the error below");
        }
    })
}

/// Runs the operation, and returns its result with the seconds that it took.
fn timed<T>(operation: impl FnOnce(&Progress) -> Result<T>) -> Result<(T, f64)> {
    let progress = Progress::new();
    Ok((operation(&progress)?, progress.elapsed().as_secs_f64()))
}

fn stop(lab: &dyn Lifecycle, grace: Duration) -> Result<()> {
    let (was_on, seconds) = timed(|progress| lifecycle::stop(lab, grace, progress))?;
    let state = if was_on { format!("stopped after {seconds:.1} s") } else { "is already stopped".to_owned() };
    println!("lab {} {state}; `{} start --all` starts it", lab.topology().name, lab.command());
    Ok(())
}

pub(crate) fn start_all(lab: &dyn Lifecycle) -> Result<()> {
    let ((), seconds) = timed(|progress| lifecycle::start_all(lab, progress))?;
    println!("lab {} is up again after {seconds:.1} s", lab.topology().name);
    Ok(())
}

pub(crate) fn set_storage(lab: &dyn Lifecycle, storage: Storage, classes: &[String]) -> Result<()> {
    let (lines, _) = timed(|progress| lifecycle::set_storage(lab, storage, classes, progress))?;
    lines.iter().for_each(|line| println!("{line}"));
    Ok(())
}

impl Add {
    fn run(&self, lab: &Namespaces) -> Result<()> {
        let new = NewNode {
            name: self.node.clone(),
            control_plane: self.control_plane,
            nat: self.nat,
            labels: self.label.iter().cloned().collect(),
            limits: Limits { cpus: self.cpus, memory_mib: self.memory },
        };
        let (node, seconds) = timed(|progress| lifecycle::add_node(lab, &new, progress))?;
        println!("node {} ({}) added after {seconds:.1} s", node.name, node.address);
        if self.control_plane { note_even_members(lab) } else { Ok(()) }
    }
}

impl Remove {
    fn run(&self, lab: &Namespaces) -> Result<()> {
        let Self { ref node, move_volumes, delete_volumes, force, timeout } = *self;
        let removal = Removal { move_volumes, delete_volumes, force, timeout: Duration::from_secs(timeout) };
        let was_member = lab.topology().node(node)?.is_control_plane();
        let (deleted, seconds) = timed(|progress| lifecycle::remove_node(lab, node, removal, progress))?;
        println!("node {node} removed after {seconds:.1} s");
        if !deleted.is_empty() {
            println!("deleted the data of {}", deleted.join(", "));
            println!("`trellis volume abandon CLAIM` gives a claim an empty volume on another node");
        }
        if was_member { note_even_members(lab) } else { Ok(()) }
    }
}

fn note_even_members(lab: &Namespaces) -> Result<()> {
    let members = lab.reload()?.topology().control_planes().count();
    if members.is_multiple_of(2) {
        println!("note: {members} control-plane nodes survive no more failures than {}", members - 1);
    }
    Ok(())
}

impl Snapshot {
    fn run(&self, lab: &dyn Lifecycle) -> Result<()> {
        match self {
            Self::Save { snapshot: name, replace } => {
                let if_exists = if *replace { IfExists::Replace } else { IfExists::Refuse };
                let ((), seconds) = timed(|progress| snapshot::save(lab, name, if_exists, progress))?;
                println!("snapshot {name} saved after {seconds:.1} s");
            }
            Self::Restore { snapshot: name } => {
                let (_, seconds) = timed(|progress| snapshot::restore(lab, name, progress))?;
                println!("snapshot {name} restored after {seconds:.1} s");
            }
            Self::Delete { snapshot: name } => {
                timed(|progress| snapshot::delete(lab, name, progress))?;
                println!("snapshot {name} deleted");
            }
            Self::List(output) => return print_snapshots(&snapshot::list(lab.lab_layout()), output),
        }
        Ok(())
    }
}

fn print_labs(labs: &[list::Summary], output: &Output) -> Result<()> {
    let header = ["NAME", "STATE", "NODES", "CONTROL-PLANES", "SNAPSHOTS", "CONTEXT"];
    output.print(labs, "labs", header, |lab| {
        [
            lab.name.escape_debug().to_string(),
            format!("{:?}", lab.state).to_lowercase(),
            format!("{}/{}", lab.nodes_running, lab.nodes),
            lab.control_planes.to_string(),
            lab.snapshots.to_string(),
            lab.context.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    })
}

fn print_snapshots(snapshots: &[snapshot::Summary], output: &Output) -> Result<()> {
    output.print(snapshots, "snapshots", ["NAME", "CREATED", "NODES", "SIZE"], |snapshot| {
        [
            snapshot.name.clone(),
            snapshot.created.map_or_else(|| "unreadable".to_owned(), |created| format!("{created:.0}")),
            snapshot.nodes.len().to_string(),
            snapshot.size_bytes.map_or_else(|| "-".to_owned(), |bytes| format!("{}Mi", bytes.div_ceil(1 << 20))),
        ]
    })
}

impl Output {
    fn print<T: Serialize, const N: usize>(
        &self,
        items: &[T],
        plural: &str,
        header: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<()> {
        let text = match self.output {
            Format::Json => {
                serde_json::to_string_pretty(items).map_err(|error| Error::format(format!("the {plural}"), error))?
            }
            Format::Table if items.is_empty() => {
                eprintln!("No {plural} found.");
                return Ok(());
            }
            Format::Table => {
                let rows: Vec<_> = std::iter::once(header.map(str::to_owned)).chain(items.iter().map(row)).collect();
                table(&rows)
            }
        };
        // The reader may have gone.
        let _ = writeln!(std::io::stdout(), "{text}");
        Ok(())
    }
}

fn table<const N: usize>(rows: &[[String; N]]) -> String {
    let widths: [usize; N] = std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells: Vec<String> = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        cells.join("   ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}
