//! Folds the findings about many objects into one problem for each root cause.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::report::{Finding, NO_FAILURE, NO_PROBLEM, Reason, Report, Role, write_checks, write_line};
use crate::text::some_of;

const MAX_PROBLEMS: usize = 100;
/// The most affected objects that a problem names, and the most notes on what was not checked.
const MAX_NAMED: usize = 20;

/// One root cause, with all that it affects.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// Empty for a cluster-scoped object.
    pub namespace: String,
    /// The object that is closest to the cause.
    pub object: String,
    /// That object's state in a few words.
    pub symptom: String,
    /// The cause as seen from that object.
    #[serde(flatten)]
    pub finding: Finding,
    /// Other objects that suffer from the same cause.
    pub affects: Vec<String>,
    /// Includes those beyond the limit of `affects`.
    pub affected_count: usize,
}

/// The diagnosis of a namespace or of the cluster.
#[derive(Debug, Default, Serialize)]
pub struct Survey {
    /// `None` for the whole cluster.
    pub namespace: Option<String>,
    /// The cluster's own first, then those that affect the most objects.
    pub problems: Vec<Problem>,
    /// Problems beyond the limit.
    pub omitted: usize,
    /// Objects that were left when the time ran out.
    pub unexamined: usize,
    /// Risks for objects that work now, each after its object's name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// The kinds that were examined, with their counts.
    pub checked: Vec<String>,
    /// What could not be checked, and why.
    pub skipped: Vec<String>,
}

/// Findings with the same root are one problem.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Root<'a> {
    /// A namespace, or the UID of an object; empty if the cause is the same throughout the cluster.
    place: &'a str,
    cause: &'a str,
}

impl<'a> Root<'a> {
    fn of(finding: &'a Finding) -> Self {
        let place = match finding.reason {
            Reason::NodeLost | Reason::NodeUnhealthy => "",
            // These causes name what is at fault, whichever object has met it.
            Reason::MissingObject
            | Reason::MissingKey
            | Reason::ImagePull
            | Reason::BlockedByPolicy
            | Reason::Quota
            | Reason::WebhookDenied
            | Reason::WebhookFailing
            | Reason::PolicyDenied => &finding.origin.namespace,
            _ => &finding.origin.uid,
        };
        Self { place, cause: &finding.cause }
    }
}

impl Survey {
    pub(crate) fn finish(&mut self, mut reports: Vec<Report>, skipped: BTreeSet<String>) {
        reports.sort_by(|a, b| (&a.namespace, &a.object).cmp(&(&b.namespace, &b.object)));
        self.problems = self.fold(&reports);
        let warnings = reports.iter().flat_map(|report| report.warnings.iter().map(move |warning| (report, warning)));
        let named =
            warnings.map(|(report, warning)| format!("{}: {warning}", self.name(&report.namespace, &report.object)));
        self.warnings = named.take(MAX_PROBLEMS).collect();
        self.problems.sort_by_key(|problem| {
            let is_transient = problem.finding.is_transient();
            let is_namespaced = !problem.namespace.is_empty();
            (problem.finding.is_warning(), is_transient, is_namespaced, std::cmp::Reverse(problem.affected_count))
        });
        self.omitted = self.problems.len().saturating_sub(MAX_PROBLEMS);
        self.problems.truncate(MAX_PROBLEMS);
        let notes: Vec<String> = skipped.into_iter().filter(|note| !self.skipped.contains(note)).collect();
        self.skipped.extend(notes.into_iter().take(MAX_NAMED));
    }

    fn fold(&self, reports: &[Report]) -> Vec<Problem> {
        let findings = || reports.iter().flat_map(|report| report.findings.iter().map(move |found| (report, found)));
        let node_causes: BTreeMap<&str, &Finding> = findings()
            .filter(|(_, found)| matches!(found.reason, Reason::NodeLost | Reason::NodeUnhealthy))
            .rev()
            .map(|(_, found)| (found.origin.name.as_str(), found))
            .collect();
        let mut groups: BTreeMap<Root<'_>, Vec<(&Report, &Finding)>> = BTreeMap::new();
        for (report, finding) in findings() {
            let root = match &finding.role {
                Role::Symptom if report.findings.iter().any(|other| other.role != Role::Symptom) => continue,
                Role::OnDownNode(node) => node_causes.get(node.as_str()).copied().unwrap_or(finding),
                Role::Symptom | Role::Cause => finding,
            };
            groups.entry(Root::of(root)).or_default().push((report, finding));
        }
        let mut problems: Vec<Problem> = groups.values().filter_map(|group| self.problem(group)).collect();
        problems.sort_by(|a, b| (&a.namespace, &a.object).cmp(&(&b.namespace, &b.object)));
        problems
    }

    fn problem(&self, group: &[(&Report, &Finding)]) -> Option<Problem> {
        let (closest, finding) = group.iter().min_by_key(|(report, finding)| {
            (finding.latent, finding.role != Role::Cause, finding.path.len(), report.object.starts_with("service/"))
        })?;
        let others = group.iter().map(|(report, _)| self.name(&report.namespace, &report.object));
        let mut affects: BTreeSet<String> = others.collect();
        affects.remove(&self.name(&closest.namespace, &closest.object));
        let mut finding = (*finding).clone();
        let volumes = group.iter().filter(|(_, other)| other.role != Role::Cause && other.reason != finding.reason);
        let claims: BTreeSet<&str> = volumes.map(|(_, other)| other.origin.name.as_str()).collect();
        if !claims.is_empty() {
            finding.details.push(format!("it has the only copy of the data of these claims: {}", some_of(claims)));
        }
        Some(Problem {
            namespace: closest.namespace.clone(),
            object: closest.object.clone(),
            symptom: closest.symptom.clone(),
            finding,
            affected_count: affects.len(),
            affects: affects.into_iter().take(MAX_NAMED).collect(),
        })
    }

    fn name(&self, namespace: &str, object: &str) -> String {
        if self.namespace.is_some() || namespace.is_empty() {
            object.to_owned()
        } else {
            format!("{namespace}/{object}")
        }
    }
}

impl fmt::Display for Survey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.namespace.as_ref().map_or("the cluster".to_owned(), |name| format!("namespace {name}"));
        for problem in &self.problems {
            write_line(f, &format!("{}: {}", self.name(&problem.namespace, &problem.object), problem.symptom))?;
            write!(f, "{}", problem.finding)?;
            match problem.affected_count - problem.affects.len() {
                _ if problem.affects.is_empty() => {}
                0 => write_line(f, &format!("  Also affects: {}", problem.affects.join(", ")))?,
                more => write_line(f, &format!("  Also affects: {} and {more} more", problem.affects.join(", ")))?,
            }
            writeln!(f)?;
        }
        let checked = if self.problems.is_empty() { &self.checked[..] } else { &[] };
        write_checks(f, checked, &self.skipped)?;
        self.warnings.iter().try_for_each(|warning| write_line(f, &format!("Warning: {warning}")))?;
        if self.unexamined > 0 {
            writeln!(f, "The time ran out before {} objects were examined; name one, or use -n.", self.unexamined)?;
        }
        match self.problems.len() + self.omitted {
            0 if !self.warnings.is_empty() => writeln!(f, "{NO_FAILURE} in {place}."),
            0 if self.checked.is_empty() => writeln!(f, "{NO_PROBLEM}: {place} has nothing to examine."),
            0 => writeln!(f, "{NO_PROBLEM}."),
            _ if self.problems.iter().all(|problem| problem.finding.is_warning()) => {
                writeln!(f, "{NO_FAILURE} in {place}.")
            }
            1 => writeln!(f, "1 problem in {place}."),
            all if self.omitted > 0 => writeln!(f, "{all} problems in {place}; {} are not shown.", self.omitted),
            all => writeln!(f, "{all} problems in {place}."),
        }
    }
}

#[cfg(test)]
mod tests {
    use trellis_model::Resource;
    use trellis_model::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

    use super::*;

    /// `object` is `NAMESPACE/KIND/NAME`.
    fn report(object: &str, findings: impl IntoIterator<Item = Finding>) -> Report {
        let parts: Vec<&str> = object.split('/').collect();
        let [namespace, name, uid] = [parts[0], parts[2], object].map(|text| Some(text.to_owned()));
        let meta = ObjectMeta { namespace, name, uid, ..ObjectMeta::default() };
        let kind = Resource::from_resource_name(parts[1]).expect("a built-in kind");
        Report::about(kind, &meta, "broken".to_owned(), findings.into_iter().collect())
    }

    fn finding(reason: Reason) -> Finding {
        Finding::new(reason, format!("{reason:?}"), "fix it")
    }

    fn fold(reports: Vec<Report>) -> Survey {
        let mut survey = Survey::default();
        survey.finish(reports, BTreeSet::new());
        survey
    }

    fn outline(survey: &Survey) -> Vec<String> {
        let line = |p: &Problem| format!("{}/{} {}", p.namespace, p.object, p.affects.join(","));
        survey.problems.iter().map(line).collect()
    }

    #[test]
    fn equal_words_are_one_problem_only_if_they_name_the_same_thing() {
        let crash = || report("a/pod/web", [finding(Reason::Crash)]);
        let survey = fold(vec![
            crash(),
            report("a/service/web", crash().into_causes()),
            report("a/pod/other", [finding(Reason::Crash)]),
            report("a/pod/x", [finding(Reason::MissingObject)]),
            report("a/pod/y", [finding(Reason::MissingObject), finding(Reason::InitNotFinished).into_symptom()]),
            report("b/pod/x", [finding(Reason::MissingObject)]),
        ]);
        assert_eq!(outline(&survey), ["a/pod/web a/service/web", "a/pod/x a/pod/y", "a/pod/other ", "b/pod/x "]);
    }

    #[test]
    fn a_report_knows_the_other_namespaces_that_it_quotes() {
        let causes = |object| report(object, [finding(Reason::Crash)]).into_causes();
        let service = report("b/service/db", causes("b/pod/db")).into_causes();
        let client = report("a/pod/web", [service, causes("a/pod/cache"), causes("/node/n1")].concat());
        assert_eq!(Vec::from_iter(client.other_namespaces()), ["b"]);
    }

    #[test]
    fn a_lost_node_takes_in_its_pods_and_volumes() {
        let node = || report("/node/n4", [finding(Reason::NodeLost)]);
        let volume = Finding { role: Role::OnDownNode("n4".into()), ..finding(Reason::VolumeLost) };
        let survey = fold(vec![report("a/pvc/data", [volume]), report("b/pod/web", node().into_causes()), node()]);
        assert_eq!(outline(&survey), ["/node/n4 a/persistentvolumeclaim/data,b/pod/web"]);
        assert!(survey.to_string().contains("the data of these claims: data"), "{survey}");
    }

    #[test]
    fn no_problem_found_never_follows_a_warning() {
        let clean = report("a/pod/web", []);
        let warned = Report { warnings: vec!["a risk".to_owned()], ..clean.clone() };
        for text in [clean.to_string(), fold(vec![clean]).to_string()] {
            assert!(text.contains(NO_PROBLEM), "{text}");
        }
        for text in [warned.to_string(), fold(vec![warned]).to_string()] {
            assert!(text.contains("a risk") && !text.contains(NO_PROBLEM), "{text}");
            assert!(!crate::shows_failure(&text), "{text}");
        }
    }

    #[test]
    fn the_output_is_bounded_and_says_what_it_leaves_out() {
        let pods =
            |name: &'static str, reason| (0..500).map(move |i| report(&format!("a/pod/{name}{i}"), [finding(reason)]));
        let survey = fold(pods("crash", Reason::Crash).chain(pods("pull", Reason::ImagePull)).collect());
        assert_eq!((survey.problems.len(), survey.problems[0].affects.len()), (MAX_PROBLEMS, MAX_NAMED));
        let text = survey.to_string();
        assert!(text.contains("and 479 more") && text.ends_with("501 problems in the cluster; 401 are not shown.\n"));
    }
}
