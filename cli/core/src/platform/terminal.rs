//! The user's terminal, or the console on Windows.

use std::fs::File;
use std::io::{self, IsTerminal as _};

use futures::stream::{Stream, poll_fn};
#[cfg(unix)]
use tokio::signal::unix::{SignalKind, signal};
use trellis_proto::api::TerminalSize;
use zeroize::Zeroizing;

/// The keyboard, even if standard input is redirected.
pub const INPUT: &str = if cfg!(windows) { "CONIN$" } else { "/dev/tty" };

/// What to tell a user whose input [`is_emulated`].
pub const USE_A_CONSOLE: &str = "this terminal is not a Windows console; in Git Bash, run `winpty trellis ...`";

/// Whether standard input is a pipe that only counts as a terminal, as in Git Bash. It has no raw mode and always echoes.
pub fn is_emulated() -> bool {
    let has_modes = cfg_select! {
        unix => true,
        windows => crossterm_winapi::Handle::input_handle()
            .and_then(|input| crossterm_winapi::ConsoleMode::from(input).mode())
            .is_ok(),
    };
    !has_modes && io::stdin().is_terminal()
}

/// Raw mode, until this is dropped.
#[non_exhaustive]
pub struct RawMode;

impl RawMode {
    pub fn enter() -> io::Result<Self> {
        crossterm::terminal::enable_raw_mode()?;
        #[cfg(windows)]
        let _ = send_keys_as_escape_sequences(true);
        Ok(Self)
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Nothing can be done when the terminal is gone.
        #[cfg(windows)]
        let _ = send_keys_as_escape_sequences(false);
        let _ = crossterm::terminal::disable_raw_mode();
    }
}

/// Otherwise a read of the console skips keys such as the arrows.
#[cfg(windows)]
fn send_keys_as_escape_sequences(is_on: bool) -> io::Result<()> {
    const VIRTUAL_TERMINAL_INPUT: u32 = 0x200;
    let console = crossterm_winapi::ConsoleMode::from(crossterm_winapi::Handle::current_in_handle()?);
    let others = console.mode()? & !VIRTUAL_TERMINAL_INPUT;
    console.set_mode(if is_on { others | VIRTUAL_TERMINAL_INPUT } else { others })
}

pub fn size() -> Option<TerminalSize> {
    let (width, height) = terminal_size::terminal_size_of(io::stdout())?;
    Some(TerminalSize { rows: height.0.into(), columns: width.0.into() })
}

/// Yields whenever the size may have changed. Windows has no signal for that.
pub fn resizes() -> io::Result<impl Stream<Item = ()> + Unpin> {
    cfg_select! {
        unix => signal(SignalKind::window_change()).map(|mut signals| poll_fn(move |cx| signals.poll_recv(cx))),
        windows => {
            let mut ticks = tokio::time::interval(std::time::Duration::from_millis(250));
            Ok(poll_fn(move |cx| ticks.poll_tick(cx).map(|_| Some(()))))
        }
    }
}

/// Catches SIGTERM and SIGHUP, or Ctrl-Break and the closing of the console, and
/// completes with the exit code that a shell reports.
pub fn ending_signal() -> io::Result<impl Future<Output = u8>> {
    let (mut terminate, mut hangup) = cfg_select! {
        unix => (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?),
        windows => (tokio::signal::windows::ctrl_break()?, tokio::signal::windows::ctrl_close()?),
    };
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => 128 + 15,
            _ = hangup.recv() => 128 + 1,
        }
    })
}

/// Calls `ask`, and reads a line without echo. Returns `None` if the user cancels.
#[cfg(unix)]
pub fn read_hidden(terminal: &File, ask: impl FnOnce()) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    use rustix::termios::{self, LocalModes, OptionalActions, SpecialCodeIndex};
    let before = termios::tcgetattr(terminal)?;
    // Ctrl-C ends the line instead of the process, so that echo is always turned on again.
    let mut quiet = before.clone();
    quiet.local_modes.remove(LocalModes::ECHO | LocalModes::ISIG);
    quiet.local_modes.insert(LocalModes::ICANON);
    quiet.special_codes[SpecialCodeIndex::VEOL] = before.special_codes[SpecialCodeIndex::VINTR];
    termios::tcsetattr(terminal, OptionalActions::Now, &quiet)?;
    ask();
    // A terminal's longest line.
    let mut line = Zeroizing::new(vec![0; 4096]);
    let length = rustix::io::retry_on_intr(|| rustix::io::read(terminal, &mut line[..]));
    termios::tcsetattr(terminal, OptionalActions::Now, &before)?;
    line.truncate(length?);
    Ok((line.pop() == Some(b'\n')).then_some(line))
}

#[cfg(windows)]
pub fn read_hidden(_: &File, ask: impl FnOnce()) -> io::Result<Option<Zeroizing<Vec<u8>>>> {
    if is_emulated() {
        return Err(io::Error::other(format!("cannot hide what you type: {USE_A_CONSOLE}")));
    }
    ask();
    Ok(Some(rpassword::read_password()?.into_bytes().into()))
}
