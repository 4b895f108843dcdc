//! Asks for a backup's passphrase, or for confirmation.

use std::fs::{File, OpenOptions};
use std::io::{BufRead as _, BufReader, IsTerminal, Write as _, stdin};
use std::sync::atomic::{AtomicBool, Ordering};

use trellis_backup::format::PASSPHRASE_BYTES;
use trellis_proto::passphrase::visible;
use zeroize::Zeroizing;

use crate::error::CliError;
use crate::platform;

const VARIABLE: &str = "TRELLIS_BACKUP_PASSPHRASE";

static STDIN_IS_DATA: AtomicBool = AtomicBool::new(false);

pub(crate) type Passphrase = Zeroizing<Vec<u8>>;

/// Reads answers from `/dev/tty` from now on, because standard input carries data.
pub(crate) fn use_controlling_terminal() {
    STDIN_IS_DATA.store(true, Ordering::Relaxed);
}

/// Where answers are read from. A script that merely redirects standard input is never asked.
fn terminal() -> Option<File> {
    let input = if STDIN_IS_DATA.load(Ordering::Relaxed) {
        File::open(platform::terminal::INPUT)
    } else {
        platform::duplicate(stdin())
    };
    input.ok().filter(IsTerminal::is_terminal)
}

/// The passphrase of an existing backup.
pub(crate) fn passphrase() -> Result<Passphrase, CliError> {
    from_environment().map_or_else(|| hidden("Passphrase of the backup: "), Ok)
}

/// The passphrase for a new backup, which is encrypted with its [`visible`] form. On a terminal it is entered twice.
pub(crate) fn new_passphrase() -> Result<Passphrase, CliError> {
    let given = from_environment();
    let typed = given.is_none();
    let passphrase = given.map_or_else(|| hidden("New passphrase for the backup: "), Ok)?;
    if !PASSPHRASE_BYTES.contains(&passphrase.len()) || visible(&passphrase).is_empty() {
        let (min, max) = PASSPHRASE_BYTES.into_inner();
        return Err(CliError::Usage(format!("the passphrase must have {min} to {max} bytes")));
    }
    if typed && hidden("Repeat the passphrase: ")? != passphrase {
        return Err(CliError::Local("the passphrases differ; nothing was written".into()));
    }
    Ok(passphrase)
}

fn from_environment() -> Option<Passphrase> {
    std::env::var_os(VARIABLE).filter(|value| !value.is_empty()).map(|value| Zeroizing::new(value.into_encoded_bytes()))
}

/// Reads a line from the terminal without echo.
fn hidden(question: &str) -> Result<Passphrase, CliError> {
    let Some(terminal) = terminal() else {
        return Err(CliError::Usage(format!("cannot ask for the passphrase without a terminal; set {VARIABLE}")));
    };
    let line = platform::terminal::read_hidden(&terminal, || show(question));
    show("\n");
    line.map_err(CliError::local)?.ok_or_else(|| CliError::Local("cancelled; nothing was changed".into()))
}

/// Writes to the terminal even if stderr is redirected.
fn show(text: &str) {
    let terminal = OpenOptions::new().write(true).open("/dev/tty");
    if terminal.and_then(|mut terminal| terminal.write_all(text.as_bytes())).is_err() {
        eprint!("{text}");
    }
}

/// Asks whether to do what `consequences` describes, unless `--yes` was given.
pub(crate) fn confirm(yes: bool, consequences: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    let Some(terminal) = terminal() else {
        return Err(CliError::Usage(format!("{consequences} Pass --yes to confirm")));
    };
    write!(std::io::stderr(), "{consequences} Continue? [y/N] ").map_err(CliError::local)?;
    let mut answer = String::new();
    BufReader::new(terminal).read_line(&mut answer).map_err(CliError::local)?;
    if matches!(answer.trim(), "y" | "Y" | "yes") { Ok(()) } else { Err(CliError::Local("nothing was changed".into())) }
}
