//! A progress bar on stderr. It is drawn only on a terminal.

use std::io::{IsTerminal as _, Write as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

pub(crate) const REDRAW_PERIOD: Duration = Duration::from_millis(100);
const BAR_WIDTH: usize = 24;
/// Keeps the line within 80 columns, because a wrapped line cannot be erased.
const LABEL_WIDTH: usize = 24;
const ERASE_LINE: &str = "\r\x1b[K";

/// Clones draw the same bar. The last one erases it.
#[derive(Debug, Clone)]
pub(crate) struct Progress(Arc<Mutex<Bar>>);

#[derive(Debug)]
struct Bar {
    label: String,
    /// An estimate; 0 if unknown.
    total_bytes: u64,
    done_bytes: u64,
    drawn_at: Option<Instant>,
    terminal: bool,
}

impl Progress {
    pub fn new(label: &str, total_bytes: u64) -> Self {
        let label = label.chars().filter(|c| !c.is_control()).take(LABEL_WIDTH).collect();
        let terminal = std::io::stderr().is_terminal();
        Self(Arc::new(Mutex::new(Bar { label, total_bytes, done_bytes: 0, drawn_at: None, terminal })))
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.with(|bar| bar.draw(bar.done_bytes + bytes));
    }

    pub(crate) fn set(&self, done_bytes: u64) {
        self.with(|bar| bar.draw(done_bytes));
    }

    /// Makes room for other output.
    pub(crate) fn clear(&self) {
        self.with(Bar::erase);
    }

    fn with(&self, action: impl FnOnce(&mut Bar)) {
        action(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

impl Bar {
    fn draw(&mut self, done_bytes: u64) {
        self.done_bytes = done_bytes;
        if self.terminal && self.drawn_at.is_none_or(|at| at.elapsed() >= REDRAW_PERIOD) {
            self.drawn_at = Some(Instant::now());
            write(&format!("{ERASE_LINE}{}", line(&self.label, done_bytes, self.total_bytes)));
        }
    }

    fn erase(&mut self) {
        if self.drawn_at.take().is_some() {
            write(ERASE_LINE);
        }
    }
}

impl Drop for Bar {
    fn drop(&mut self) {
        self.erase();
    }
}

fn write(text: &str) {
    // The transfer goes on without a terminal.
    let _ = std::io::stderr().write_all(text.as_bytes());
}

fn line(label: &str, done_bytes: u64, total_bytes: u64) -> String {
    if total_bytes == 0 {
        return format!("{label} {}", size(done_bytes));
    }
    let total_bytes = total_bytes.max(done_bytes);
    let share = |whole: usize| (u128::from(done_bytes) * whole as u128 / u128::from(total_bytes)) as usize;
    let bar = "#".repeat(share(BAR_WIDTH));
    format!("{label} [{bar:-<BAR_WIDTH$}] {:>3}% {}/{}", share(100), size(done_bytes), size(total_bytes))
}

/// In binary units, as the size of a claim is written.
pub(crate) fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bar_copes_with_a_wrong_or_missing_estimate() {
        assert_eq!(line("db", 1 << 29, 2 << 30), "db [######------------------]  25% 512.0 MiB/2.0 GiB");
        assert_eq!(line("db", 2048, 100), "db [########################] 100% 2.0 KiB/2.0 KiB");
        assert_eq!(line("db", 17, 0), "db 17 B");
    }
}
