//! The JSON file of a run.

use std::{
    fs::{self, OpenOptions},
    path::Path,
};

use crate::{Error, Report, Result};

/// Fails if the file cannot be written, so that no run is wasted. Earlier results stay.
pub(crate) fn check(path: &Path) -> Result<()> {
    let probe = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        match fs::symlink_metadata(path) {
            Err(_) => fs::File::create_new(path).and_then(|_| fs::remove_file(path)),
            // Opening a pipe would end its reader's input.
            Ok(_) if !path.is_file() && !path.is_dir() => Ok(()),
            Ok(_) => OpenOptions::new().append(true).open(path).map(drop),
        }
    };
    probe().map_err(Error::io(format!("write {}", path.display())))
}

/// A report without any figure does not replace an earlier one. Returns whether it was written.
pub(crate) fn write(path: &Path, report: &Report) -> Result<bool> {
    if report.is_empty() && path.is_file() {
        return Ok(false);
    }
    fs::write(path, report.json()?).map(|()| true).map_err(Error::io(format!("write {}", path.display())))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Figure;

    #[test]
    fn earlier_results_stay_until_there_is_a_figure() {
        let directory = tempfile::tempdir().unwrap();
        assert!(check(directory.path()).is_err());
        let path = directory.path().join("new/results.json");
        check(&path).unwrap();
        assert!(!path.exists());

        fs::write(&path, "earlier").unwrap();
        let mut report = Report::default();
        check(&path).unwrap();
        assert!(!write(&path, &report).unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap(), "earlier");

        report.add(Figure::plain("time", "s", vec![1.0]));
        assert!(write(&path, &report).unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap(), report.json().unwrap());
    }
}
