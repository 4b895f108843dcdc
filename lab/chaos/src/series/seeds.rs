//! `chaos run --seeds N`.

use std::io::Write;

use super::Venue;
use crate::{
    Options, Result, Verdict, interrupt,
    output::report_directory::ReportDirectory,
    report::{SeedResult, printable},
    scenario::Scenario,
};

/// Runs the scenario with `count` consecutive seeds, each with a report in `seed-N`, and prints the results to `out`.
pub fn run_seeds(
    venue: &Venue<'_>,
    scenario: &Scenario,
    options: &Options,
    count: u32,
    out: &mut dyn Write,
) -> Result<Verdict> {
    let directory = ReportDirectory::create(&options.report)?;
    let first = options.seed.or(scenario.seed).unwrap_or(1);
    let mut results = Vec::new();
    for seed in (0..count).map(|offset| first.wrapping_add(offset.into())) {
        let subdirectory = format!("seed-{seed}");
        let run = Options { seed: Some(seed), report: options.report.join(&subdirectory), ..options.clone() };
        match venue.run(scenario, &run) {
            Ok(report) => {
                let _ = writeln!(out, "{}Report: {}\n", report.summary(), run.report.join("index.html").display());
                let (verdict, line) = (report.verdict(), report.verdict_line());
                results.push(SeedResult { seed, verdict, line, subdirectory: Some(subdirectory) });
            }
            // It failed before its first fault, and so would the next seed.
            Err(error) => {
                let line = printable(&format!("INCOMPLETE: {}, seed {seed}: {error}", scenario.name));
                results.push(SeedResult { seed, verdict: Verdict::Incomplete, line, subdirectory: None });
                break;
            }
        }
        if interrupt::received() {
            break;
        }
    }
    let verdicts: Vec<Verdict> = results.iter().map(|result| result.verdict).collect();
    let (verdict, tally) = tally(&verdicts, count as usize);
    directory.write_seeds(&scenario.name, verdict, &tally, &results)?;
    for result in &results {
        let _ = writeln!(out, "  {}", result.line);
    }
    let page = options.report.join("index.html");
    let _ = writeln!(out, "{}: {}, {tally}\nReport: {}", verdict.word(), printable(&scenario.name), page.display());
    Ok(verdict)
}

/// One failed seed fails the series. It passes only if every planned seed has.
fn tally(verdicts: &[Verdict], planned: usize) -> (Verdict, String) {
    let count = |wanted: Verdict| verdicts.iter().filter(|verdict| **verdict == wanted).count();
    let (passed, failed) = (count(Verdict::Passed), count(Verdict::Failed));
    let open = planned - passed - failed;
    let verdict = match (failed, open) {
        (0, 0) => Verdict::Passed,
        (0, _) => Verdict::Incomplete,
        _ => Verdict::Failed,
    };
    let unfinished = if open > 0 { format!(", {open} did not finish") } else { String::new() };
    (verdict, format!("{failed} of {planned} seeds failed, {passed} passed{unfinished}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Verdict::{Failed, Incomplete, Passed};

    #[test]
    fn a_series_passes_only_if_every_seed_ran_and_passed() {
        assert_eq!(tally(&[Passed, Passed], 2), (Passed, "0 of 2 seeds failed, 2 passed".to_owned()));
        assert_eq!(tally(&[Passed], 2).0, Incomplete);
        assert_eq!(tally(&[Passed, Incomplete], 2).0, Incomplete);
        assert_eq!(
            tally(&[Failed, Incomplete], 3),
            (Failed, "1 of 3 seeds failed, 0 passed, 2 did not finish".to_owned())
        );
    }
}
