//! The files of `chaos judge`, from their text to their verdict.

use trellis_lab_history::file::{self, Claims};
use trellis_lab_history::guarantee::{Isolation, Model};
use trellis_lab_history::jepsen::{self, Syntax};
use trellis_lab_history::outcome::Status;

const BUDGET: u64 = 100_000;

/// An error names a line of the file. What is exported from a Jepsen history can be read again, and a register or
/// transactions keep their anomalies.
pub fn file(data: &[u8]) {
    let mut history = match file::read(data, &Claims::default()) {
        Ok(history) => history,
        Err(error) => return assert!(error.line <= Some(data.split(|byte| *byte == b'\n').count())),
    };
    let result = history.judge_with_budget("fuzz", BUDGET);
    assert_eq!(result.outcome.status == Status::Failed, !result.anomalies.is_empty());
    for syntax in [Syntax::Edn, Syntax::Json] {
        let mut text = Vec::new();
        jepsen::write(&history, syntax, &mut text).unwrap();
        if history.imported.is_none() {
            continue;
        }
        let again = file::read(&text, &Claims { model: Some(history.model), ..Claims::default() }).unwrap();
        if matches!(history.model, Model::Register | Model::ListAppend) {
            assert_eq!(again.judge_with_budget("fuzz", BUDGET).anomalies, result.anomalies);
        }
    }
    if history.model == Model::ListAppend {
        for level in [Isolation::ReadUncommitted, Isolation::StrongSessionSerializable, Isolation::StrictSerializable] {
            history.rules.isolation = level;
            history.judge("fuzz");
        }
    }
}
