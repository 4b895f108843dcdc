//! Tells the user what `cluster recover --salvage` left out.

use std::path::Path;

use jiff::Timestamp;
use trellis_proto::file;
use trellis_proto::recovery::{LOSS_FILE, Loss, Rebuilt, VERSION};

use crate::error::CliError;

const MAX_SHOWN_WRITES: usize = 40;

/// Prints the account that the control plane left with the damaged files.
pub(crate) fn report(rebuilt: &Rebuilt) -> Result<(), CliError> {
    let path = Path::new(rebuilt.previous_data.as_deref().unwrap_or_default()).join(LOSS_FILE);
    match file::read::<Loss>(&path, VERSION).map_err(CliError::local)? {
        Some(loss) => describe(&loss, &path).iter().for_each(|line| eprintln!("{line}")),
        None => eprintln!("This member's files were not damaged, so all its writes were kept."),
    }
    Ok(())
}

fn describe(loss: &Loss, path: &Path) -> Vec<String> {
    let mut lines: Vec<String> = loss.damage.iter().map(|place| format!("Damage: {place}")).collect();
    if loss.readable_entries + loss.unreadable_entries == 0 && !loss.ends_in_damage {
        lines.push("The damage affected no write; nothing was lost.".to_owned());
        return lines;
    }
    let seconds = i64::try_from(loss.kept_until_unix_millis / 1_000).unwrap_or_default();
    lines.push(format!("The cluster was put back to {}.", Timestamp::from_second(seconds).unwrap_or_default()));
    lines.push(format!("Lost log entries that cannot be read: {}", loss.unreadable_entries));
    if loss.ends_in_damage {
        lines.push("The end of the log is damaged, and may have held more.".to_owned());
    }
    lines.push(format!("Lost log entries after the damage: {}", loss.readable_entries));
    lines.extend(loss.writes.iter().take(MAX_SHOWN_WRITES).map(|write| format!("  {write}")));
    let hidden = loss.writes.len().saturating_sub(MAX_SHOWN_WRITES) as u64 + loss.unlisted_writes;
    if hidden > 0 {
        lines.push(format!("  and {hidden} more"));
    }
    lines.push(format!("This list is in {}.", path.display()));
    lines
}
