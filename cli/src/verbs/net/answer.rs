//! The output of `net can-reach`, from its answer in each address family.

use trellis_model::dual_stack::IpFamily;

pub(super) struct Answer {
    pub family: IpFamily,
    pub is_reached: bool,
    pub to: String,
    /// What a yes depends on, each clause after a comma.
    pub conditions: String,
    pub details: Vec<String>,
}

impl Answer {
    /// `lacking` is the end that has no address in the family.
    pub(super) fn without_family(family: IpFamily, to: String, lacking: &str) -> Self {
        let details = vec![format!("{lacking} has no {family} address")];
        Self { family, is_reached: false, to, conditions: String::new(), details }
    }
}

/// The connection is possible if it is in any family, so a no holds for both.
pub(super) fn render(from: &str, answers: &[Answer]) -> String {
    let Some(best) = answers.iter().find(|answer| answer.is_reached).or(answers.first()) else { return String::new() };
    let (word, verb) = if best.is_reached { ("yes", "can") } else { ("no", "cannot") };
    let is_mixed = answers.iter().any(|answer| answer.is_reached != best.is_reached);
    let only = if is_mixed { format!(", but only over {}", best.family) } else { String::new() };
    let mut text = format!("{word}: {from} {verb} reach {}{only}{}\n", best.to, best.conditions);
    for Answer { family, is_reached, details, .. } in answers {
        let details = details.join("\n  ");
        if answers.len() == 1 {
            text += &format!("  {details}\n");
        } else {
            let word = if *is_reached { "yes" } else { "no" };
            text += &format!("  {family}: {word}\n    {}\n", details.replace('\n', "\n  "));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_families_are_listed_and_a_difference_is_in_the_first_line() {
        let details = vec!["egress".to_owned(), "ingress".to_owned()];
        let allowed =
            Answer { family: IpFamily::V6, is_reached: true, to: "b".into(), conditions: String::new(), details };
        let both = [Answer::without_family(IpFamily::V4, "b".into(), "a"), allowed];
        assert_eq!(render("a", &both[1..]), "yes: a can reach b\n  egress\n  ingress\n");
        assert_eq!(render("a", &both[..1]), "no: a cannot reach b\n  a has no IPv4 address\n");
        assert_eq!(
            render("a", &both),
            "yes: a can reach b, but only over IPv6\n  IPv4: no\n    a has no IPv4 address\n  IPv6: yes\n    egress\n    ingress\n"
        );
    }
}
