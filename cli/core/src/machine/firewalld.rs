//! Extends firewalld's bans to Pods.
//!
//! A zone's rich rules guard only the machine itself, and no zone sees a translated packet. So a rule marks a banned
//! source's packets, which netd then neither translates nor forwards to a Pod.

use std::{fs, process::Command};

use ipnetwork::IpNetwork;
use trellis_model::dual_stack::{IpFamily, POD_PREFIX};

use super::networks::{Network, anyone};

/// netd's `BAN_MARK`.
const MARK: &str = "mark set=0x20001000";

/// The commands for the bans that no rule marks yet, without the reload.
pub(super) fn missing_bans(family: IpFamily) -> Option<Vec<String>> {
    let settings =
        fs::metadata("/run/firewalld").and_then(|_| fs::read_to_string("/etc/firewalld/firewalld.conf")).ok()?;
    let default = settings.lines().find_map(|line| line.strip_prefix("DefaultZone=")).unwrap_or("public");
    Some(commands(&list_zones()?, default, family))
}

pub(super) fn list_zones() -> Option<String> {
    let zones = Command::new("firewall-cmd").args(["--permanent", "--list-all-zones"]).output().ok()?;
    Some(String::from_utf8_lossy(&zones.stdout).into_owned())
}

/// The sources of the zones that admit anything. `None` if neither a zone nor a rich rule admits by source.
pub(super) fn allow_list(zones: &str, pods: IpNetwork) -> Option<Vec<IpNetwork>> {
    let (mut sources, mut has_rule) = (Vec::<&str>::new(), false);
    for (_, text) in sections(zones).filter(|(zone, _)| !matches!(*zone, "drop" | "block")) {
        for line in text.lines().map(str::trim) {
            sources.extend(line.strip_prefix("sources:").into_iter().flat_map(str::split_whitespace));
            has_rule |= line.starts_with("rule ") && line.contains(" source ") && line.contains(" accept");
        }
    }
    // `--open-firewall` has trusted the Pods of both families.
    let is_pods = |range: IpNetwork| range == pods || (range.is_ipv6() && range.prefix() == POD_PREFIX);
    sources.retain(|source| !source.parse().is_ok_and(is_pods));
    let networks = sources.iter().filter_map(|source| source.parse::<IpNetwork>().ok());
    let networks = networks.filter(|network| network.family() == pods.family());
    (has_rule || !sources.is_empty()).then(|| networks.collect())
}

/// A rich rule's `family`.
pub(super) fn family_name(family: IpFamily) -> String {
    family.name().to_ascii_lowercase()
}

/// `family` limits only the zones that refuse everyone. A single source's ban is marked in its own family.
fn commands(zones: &str, default_zone: &str, family: IpFamily) -> Vec<String> {
    let any_source = format!(r#"rule family="{}" source address="{}""#, family_name(family), anyone(family));
    let mut commands = Vec::new();
    for (zone, text) in sections(zones) {
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        let admits_nothing = lines.contains(&"services:") && lines.contains(&"ports:") && !text.contains(" accept");
        let drops = lines.iter().any(|line| matches!(*line, "target: DROP" | "target: REJECT" | "target: %%REJECT%%"));
        // The node's ports are opened in the default zone.
        let everyone = (drops && admits_nothing && zone != default_zone).then_some(&*any_source);
        let rules = lines.into_iter().filter_map(ban).chain(everyone).map(|matches| format!("{matches} {MARK}"));
        for rule in rules.filter(|rule| !text.contains(rule)) {
            // Only a NUL cannot be quoted, and firewalld has none in its rules.
            let Ok(quoted) = shlex::try_quote(&rule) else { continue };
            commands.push(format!("firewall-cmd --permanent --zone={zone} --add-rich-rule={quoted}"));
        }
    }
    commands
}

fn sections(listing: &str) -> impl Iterator<Item = (&str, &str)> {
    let all = listing.split("\n\n").filter_map(|text| text.trim_start().split_once(char::is_whitespace));
    all.filter(|(name, _)| name.chars().all(|c| c.is_ascii_alphanumeric() || "_-/+".contains(c)))
}

/// The matches of a rich rule that refuses a source. One with a positive priority comes after the zone's permissions.
fn ban(rule: &str) -> Option<&str> {
    let end = [" log ", " nflog ", " audit ", " drop", " reject"].iter().filter_map(|word| rule.find(word)).min()?;
    let refuses = rule.split('"').step_by(2).any(|unquoted| unquoted.contains(" drop") || unquoted.contains(" reject"));
    let is_early = !rule.starts_with("rule priority=") || rule.starts_with("rule priority=\"-");
    (refuses && is_early && rule.starts_with("rule ") && rule.contains(" source ")).then_some(&rule[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    const ZONES: &str = r#"drop
  target: DROP
  services:
  ports:

nodes
  target: DROP
  services:
  ports: 6443/tcp

public (default)
  target: default
  rich rules:
    rule family="ipv4" source address="192.0.2.1" log prefix="it's" reject type="icmp-host-prohibited"
    rule family="ipv4" source address="192.0.2.2" log prefix="no drop" accept
    rule priority="9" family="ipv4" source address="0.0.0.0/0" drop
"#;

    #[test]
    fn a_zone_or_a_rule_for_some_sources_is_an_allow_list() -> Result<(), ipnetwork::IpNetworkError> {
        let pods = "10.244.0.0/16".parse()?;
        let default = "drop\n  sources: 192.0.2.9\n\ntrusted\n  sources: 10.244.0.0/16\n\npublic\n  sources:";
        assert_eq!(allow_list(default, pods), None);
        assert_eq!(allow_list(&format!("{default} fd42::/96"), pods), None);
        assert_eq!(allow_list(&format!("{default} 2001:db8::/32"), pods), Some(Vec::new()));
        assert_eq!(allow_list(&format!("{default} 192.0.2.0/28 ipset:x"), pods), Some(vec!["192.0.2.0/28".parse()?]));
        assert_eq!(allow_list(ZONES, pods), Some(Vec::new()));
        Ok(())
    }

    #[test]
    fn only_bans_are_marked_and_only_once() {
        let rules = |more: &str, default| {
            let all = commands(&format!("{ZONES}{more}"), default, IpFamily::V4);
            Vec::from_iter(all.iter().filter_map(|command| Some(command.split('\'').nth(1)?.to_owned())))
        };
        let marks =
            ["0.0.0.0/0", "192.0.2.1"].map(|from| format!(r#"rule family="ipv4" source address="{from}" {MARK}"#));
        assert_eq!(rules("", "public"), marks);
        assert_eq!(rules("", "drop"), marks[1..]);
        assert_eq!(rules(&marks[1], "public"), marks[..1]);
        let for_ipv6 = commands(ZONES, "public", IpFamily::V6);
        assert!(for_ipv6[0].contains(&format!(r#"rule family="ipv6" source address="::/0" {MARK}"#)), "{for_ipv6:?}");
    }
}
