//! The commands that users run every day, on one node of Trellis and one of Kubernetes. `table.yaml` lists them.

mod shell;
mod table;

use self::{
    shell::{Shell, Timing},
    table::{Row, Sequence, Size, Table},
};
use crate::{Aim, Bench, Error, Figure, Result, backend::Namespaces, memory, workload, workloads::kubelet::Kubelet};

pub(crate) const GROUP: &str = "everyday";
/// In `--only`, the start of a sequence's name follows this.
const SEQUENCE_PREFIX: &str = "everyday/";
const PEER: &str = "Kubernetes";
const TARGET: Aim = Aim::RatioAtMost(0.5);

/// A client and the cluster that it talks to.
struct Side<'a> {
    shell: &'a Shell,
    client: &'a str,
    system: &'static str,
    /// Follows a row's name in its figures. `scripts/bench-tables` joins the figures of a row by these endings.
    suffix: &'static str,
}

/// Whether this word of `--only` selects some of the group's sequences.
pub(crate) fn has_sequence(word: &str) -> bool {
    Table::read().is_ok_and(|table| table.sequences.iter().any(|sequence| names(word, sequence)))
}

fn names(word: &str, sequence: &Sequence) -> bool {
    word.strip_prefix(SEQUENCE_PREFIX).is_some_and(|start| sequence.name.starts_with(start))
}

fn is_selected(only: &[String], sequence: &Sequence) -> bool {
    only.is_empty() || only.iter().any(|word| GROUP.contains(word.as_str()) || names(word, sequence))
}

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let (name, exe, programs) = (&bench.request.name, bench.exe, bench.programs);
    memory::with_new_cluster(name, exe, programs, (1, 0), |lab| compare(bench, lab))
}

fn compare(bench: &mut Bench<'_>, lab: &Namespaces) -> Result<()> {
    let table = Table::read()?;
    bench.progress.now("starting the kubelet");
    let kubelet = Kubelet::start(lab, bench.exe)?;
    workload::provide(lab.layout(), lab.bin_dir())?;
    let shells = Shell::both(lab, &kubelet)?;
    shells.iter().try_for_each(|shell| shell.prepare(&table.setup, 0))?;
    for sequence in &table.sequences {
        if !is_selected(&bench.request.only, sequence) {
            continue;
        }
        let measured = sequence.sizes.iter().try_for_each(|size| measure(bench, &shells, sequence, size));
        if let Err(error) = measured {
            bench.report.failed(&format!("{SEQUENCE_PREFIX}{}", sequence.name), &error);
        }
    }
    Ok(())
}

/// Kubernetes is the last.
fn sides<'a>([ours, theirs]: &'a [Shell; 2], sequence: &'a Sequence) -> Vec<Side<'a>> {
    let program = sequence.program.as_deref();
    let mut sides = vec![Side { shell: ours, client: program.unwrap_or("trellis"), system: "Trellis", suffix: "" }];
    if program.is_none() {
        sides.push(Side { shell: ours, client: "kubectl", system: "Trellis", suffix: ", with kubectl" });
    }
    sides.push(Side { shell: theirs, client: program.unwrap_or("kubectl"), system: PEER, suffix: "" });
    sides
}

fn measure(bench: &mut Bench<'_>, shells: &[Shell; 2], sequence: &Sequence, size: &Size) -> Result<()> {
    shells.iter().try_for_each(|shell| shell.prepare(&sequence.setup, size.count))?;
    let sides = sides(shells, sequence);
    // By row, side and round.
    let mut timings = vec![vec![Vec::new(); sides.len()]; sequence.rows.len()];
    let rounds = bench.rounds(size.rounds);
    for round in 0..rounds {
        // Each round begins with another side.
        for (index, side) in sides.iter().enumerate().cycle().skip(round).take(sides.len()) {
            for (row, of_row) in sequence.rows.iter().zip(&mut timings) {
                bench.progress.now(&format!("{}, round {} of {rounds}", row.name(size), round + 1));
                of_row[index].push(time(side, row, size)?);
            }
        }
    }
    for (row, of_row) in sequence.rows.iter().zip(&timings) {
        let Some((theirs, ours)) = of_row.split_last() else { continue };
        for (side, ours) in sides.iter().zip(ours) {
            let name = format!("{}{}", row.name(size), side.suffix);
            bench.report.add(figure(&name, ours, theirs, |timing| timing.elapsed, TARGET));
            let name = format!("{name}, client's CPU");
            bench.report.add(figure(&name, ours, theirs, |timing| timing.client_cpu, Aim::None));
        }
    }
    bench.progress.done(&format!("{SEQUENCE_PREFIX}{}, {}", sequence.name, size.label));
    Ok(())
}

fn time(side: &Side<'_>, row: &Row, size: &Size) -> Result<Timing> {
    let timing = side.shell.time(side.client, size.count, &row.run, &row.then);
    timing.map_err(|error| Error::format(format!("{} on {}", row.name(size), side.system), error))
}

fn figure(name: &str, ours: &[Timing], theirs: &[Timing], seconds: fn(&Timing) -> f64, aim: Aim) -> Figure {
    let [ours, theirs] = [ours, theirs].map(|rounds| rounds.iter().map(seconds).collect::<Vec<_>>());
    Figure::beside(name, "s", ours, PEER, theirs, aim)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(words: &[&str]) -> Vec<String> {
        let only: Vec<String> = words.iter().map(ToString::to_string).collect();
        let sequences = Table::read().expect("the table").sequences;
        sequences.into_iter().filter(|sequence| is_selected(&only, sequence)).map(|sequence| sequence.name).collect()
    }

    #[test]
    fn the_start_of_a_name_selects_sequences() {
        assert_eq!(selected(&["dns", "everyday/cp", "everyday/helm"]), ["cp", "cp-files", "helm"]);
        assert_eq!(selected(&["everyday"]), selected(&[]));
    }
}
