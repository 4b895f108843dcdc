//! Backups and restores of one large file and of many small ones, in turn with restic's of the same volume.

use super::restic::Restic;
use super::{SCRATCH, Times, deploy, seconds, trellis, undeploy, wait_for_pod};
use crate::backend::Backend as _;
use crate::report::Aim;
use crate::storage::input::{Directory, Input};
use crate::storage::volume_move::VOLUMES;
use crate::{Bench, Error, Result, run_command};

/// Of the claim and of its StatefulSet.
const NAME: &str = "bench-restic";
const ROUNDS: usize = 3;
const AIM: Aim = Aim::RatioAtMost(0.5);

pub(crate) fn run(bench: &mut Bench<'_>) -> Result<()> {
    let lab = bench.lab;
    let node = &lab.topology().nodes.last().ok_or_else(|| Error::Topology("a node is needed".to_owned()))?.name;
    let path = format!("{VOLUMES}/{}", deploy(bench, NAME, node)?);
    let measured = measure(bench, &Directory { lab, node, path: &path });
    measured.and(undeploy(bench, NAME))
}

fn measure(bench: &mut Bench<'_>, volume: &Directory<'_>) -> Result<()> {
    let in_volume = |script: &str| volume.run(script).map(drop);
    let restic = Restic::find(&in_volume)?;
    let restored_path = format!("{SCRATCH}/restored");
    let restored = Directory { path: &restored_path, ..*volume };
    let file = bench.lab.layout().root.join("bench.backup");
    let claim = format!("default/{NAME}");
    let restore = ["restore", "--volumes-only", "--yes", "--claim", &claim];
    for input in Input::both(bench.request.backup_mib) {
        let checksum = input.create(volume)?;
        let mut backups = Times::default();
        let mut restores = Times::default();
        for round in 1..=bench.rounds(ROUNDS) {
            bench.progress.now(&format!("backing up and restoring {input}, round {round} of {}", bench.rounds(ROUNDS)));
            wait_for_pod(bench, NAME)?;
            restic.create_repository()?;
            backups.restic.push(restic.back_up()?);
            backups.trellis.push(seconds(|| run_command(&mut trellis(bench, &["backup"], &file)))?);

            input.discard(volume)?;
            restores.restic.push(restic.restore(restored.path)?);
            restored.verify(&checksum)?;
            input.discard(&restored)?;
            restic.remove_all()?;
            restores.trellis.push(seconds(|| run_command(&mut trellis(bench, &restore, &file)))?);
            volume.verify(&checksum)?;
            std::fs::remove_file(&file).map_err(Error::io("remove the backup"))?;
        }
        bench.report.add(backups.compared_with_restic(&format!("backup of {input}"), AIM));
        bench.report.add(restores.compared_with_restic(&format!("restore of {input}"), AIM));
        volume.clear()?;
    }
    Ok(())
}
