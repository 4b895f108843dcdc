//! Asks for a backup's passphrase, or for confirmation.

use std::fs::OpenOptions;
use std::io::{BufRead as _, IsTerminal as _, Write as _, stdin};
use std::os::unix::ffi::OsStringExt as _;

use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex};
use trellis_proto::backup::PASSPHRASE_BYTES;
use zeroize::Zeroizing;

use crate::error::CliError;

const VARIABLE: &str = "TRELLIS_BACKUP_PASSPHRASE";

pub type Passphrase = Zeroizing<Vec<u8>>;

/// The passphrase of an existing backup.
pub fn passphrase() -> Result<Passphrase, CliError> {
    from_environment().map_or_else(|| hidden("Passphrase of the backup: "), Ok)
}

/// The passphrase for a new backup. On a terminal it is entered twice.
pub fn new_passphrase() -> Result<Passphrase, CliError> {
    let given = from_environment();
    let typed = given.is_none();
    let passphrase = given.map_or_else(|| hidden("New passphrase for the backup: "), Ok)?;
    if !PASSPHRASE_BYTES.contains(&passphrase.len()) {
        let (min, max) = PASSPHRASE_BYTES.into_inner();
        return Err(CliError::Usage(format!("the passphrase must have {min} to {max} bytes")));
    }
    if typed && hidden("Repeat the passphrase: ")? != passphrase {
        return Err(CliError::Local("the passphrases differ; nothing was written".into()));
    }
    Ok(passphrase)
}

fn from_environment() -> Option<Passphrase> {
    std::env::var_os(VARIABLE).filter(|value| !value.is_empty()).map(|value| Zeroizing::new(value.into_vec()))
}

/// Reads a line from the terminal without echo.
fn hidden(question: &str) -> Result<Passphrase, CliError> {
    let Ok(before) = termios::tcgetattr(stdin()) else {
        return Err(CliError::Usage(format!("cannot ask for the passphrase without a terminal; set {VARIABLE}")));
    };
    // Ctrl-C ends the line instead of the process, so that echo is always turned on again.
    let mut quiet = before.clone();
    quiet.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    quiet.local_modes.insert(LocalModes::ICANON);
    quiet.special_codes[SpecialCodeIndex::VEOL] = before.special_codes[SpecialCodeIndex::VINTR];
    termios::tcsetattr(stdin(), OptionalActions::Now, &quiet).map_err(CliError::local)?;
    show(question);
    // A terminal's longest line.
    let mut line = Zeroizing::new(vec![0; 4096]);
    let length = rustix::io::retry_on_intr(|| rustix::io::read(stdin(), &mut line[..]));
    termios::tcsetattr(stdin(), OptionalActions::Now, &before).map_err(CliError::local)?;
    show("\n");
    line.truncate(length.map_err(CliError::local)?);
    if line.pop() == Some(b'\n') { Ok(line) } else { Err(CliError::Local("cancelled; nothing was changed".into())) }
}

/// Writes to the terminal even if stderr is redirected.
fn show(text: &str) {
    let terminal = OpenOptions::new().write(true).open("/dev/tty");
    if terminal.and_then(|mut terminal| terminal.write_all(text.as_bytes())).is_err() {
        eprint!("{text}");
    }
}

/// Asks whether to do what `consequences` describes, unless `--yes` was given.
pub fn confirm(yes: bool, consequences: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    if !stdin().is_terminal() {
        return Err(CliError::Usage(format!("{consequences} Pass --yes to confirm")));
    }
    eprint!("{consequences} Continue? [y/N] ");
    let mut answer = String::new();
    stdin().lock().read_line(&mut answer).map_err(CliError::local)?;
    if matches!(answer.trim(), "y" | "Y" | "yes") { Ok(()) } else { Err(CliError::Local("nothing was changed".into())) }
}
