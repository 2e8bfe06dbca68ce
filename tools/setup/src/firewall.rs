//! Opens ports in an active firewalld or ufw.
//!
//! Invariant: firewalld is never reloaded, which would drop the rules that others have added only for now.

use crate::action::Action;
use crate::gap::Gap;
use crate::host::Host;
use luna_control::names::PORTS;
use std::ops::RangeInclusive;

/// TCP ports on which other hosts must reach this one.
pub(crate) struct Ports {
    pub(crate) range: RangeInclusive<u16>,
    /// What happens while they are closed.
    pub(crate) why: &'static str,
}

impl Ports {
    fn written(&self, separator: char) -> String {
        let (first, last) = self.range.clone().into_inner();
        if first == last { format!("{first}/tcp") } else { format!("{first}{separator}{last}/tcp") }
    }

    fn are_within(&self, ranges: &[RangeInclusive<u16>]) -> bool {
        self.range.clone().all(|port| ranges.iter().any(|range| range.contains(&port)))
    }
}

/// The TCP ports of a rule, such as `22/tcp`, `7000-7010/tcp` or `80,7000:7010`.
fn ranges(rule: &str) -> Vec<RangeInclusive<u16>> {
    let range = |text: &str| {
        let (first, last) = text.split_once(['-', ':']).unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    if rule.ends_with("/udp") { Vec::new() } else { rule.trim_end_matches("/tcp").split(',').filter_map(range).collect() }
}

/// `zone` is the output of `firewall-cmd --list-all`.
fn zone_allows(zone: &str, ports: &Ports) -> bool {
    let values = |key: &str| zone.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap_or_default().split_whitespace();
    let mut open = Vec::from_iter(values("ports:").flat_map(ranges));
    open.extend(values("services:").any(|service| service == "luna").then_some(PORTS));
    values("target:").any(|target| target == "ACCEPT") || ports.are_within(&open)
}

fn firewalld(host: &Host, wanted: &[Ports]) -> Option<Vec<Gap>> {
    let runtime = host.ask(&["firewall-cmd", "--list-all"]).filter(|zone| zone.contains("target:"))?;
    let permanent = host.ask(&["firewall-cmd", "--permanent", "--list-all"])?;
    let name = runtime.split_whitespace().next()?;
    let gap = |ports: &Ports| {
        let add = format!("--add-port={}", ports.written('-'));
        let commands =
            [(&permanent, &["firewall-cmd", "--quiet", "--permanent", &add][..]), (&runtime, &["firewall-cmd", "--quiet", &add])];
        let actions = Vec::from_iter(commands.iter().filter(|(zone, _)| !zone_allows(zone, ports)).map(|(_, words)| Action::run(words)));
        let found = format!("firewalld blocks {} in its default zone, {name}", ports.written('-'));
        (!actions.is_empty()).then(|| Gap::new("firewall", found, ports.why, actions))
    };
    Some(wanted.iter().filter_map(gap).collect())
}

/// The first rule for a port decides, in `status`, the output of `ufw status verbose`. A rule for only some sources counts, because somebody
/// has chosen those. Only IPv4 is examined.
fn ufw_gap(status: &str, ports: &Ports) -> Option<Gap> {
    let rules = Vec::from_iter(status.lines().filter(|line| line.contains(" IN ") && !line.contains("(v6)") && !line.contains(" on lo ")));
    // The ports may follow an address.
    let names_port = |rule: &str, port: u16| rule.split_whitespace().take(2).flat_map(ranges).any(|range| range.contains(&port));
    let allows = |rule: &&str| rule.contains("ALLOW IN");
    // A ban of single sources, as by fail2ban, says nothing about the network of the hosts.
    let is_for_whole_network = |rule: &&str| if allows(rule) { rule.starts_with("Anywhere") } else { rule.starts_with("Anywhere on ") };
    let verdicts = Vec::from_iter(ports.range.clone().map(|port| rules.iter().find(|rule| names_port(rule, port)).map(allows)));
    let rule = ports.written(':');
    let found = format!("ufw has no rule that allows {rule}");
    let is_open_by_default = status.contains("allow (incoming)");
    if verdicts.contains(&Some(false)) {
        Some(Gap::conflict("firewall", found, ports.why, "delete the rule that denies these ports; see 'ufw status numbered'"))
    } else if is_open_by_default || !verdicts.contains(&None) {
        None
    } else if rules.iter().any(is_for_whole_network) {
        let advice = format!(
            "it treats networks differently, so name that of the hosts: ufw insert 1 allow from NETWORK to any port {} proto tcp",
            rule.trim_end_matches("/tcp")
        );
        Some(Gap::conflict("firewall", found, ports.why, advice))
    } else {
        Some(Gap::new("firewall", found, ports.why, vec![Action::run(&["ufw", "allow", &rule])]))
    }
}

pub(crate) fn gaps(host: &Host, wanted: &[Ports]) -> Vec<Gap> {
    let mut gaps = firewalld(host, wanted).unwrap_or_default();
    if let Some(status) = host.ask(&["ufw", "status", "verbose"]).filter(|status| status.starts_with("Status: active")) {
        gaps.extend(wanted.iter().filter_map(|ports| ufw_gap(&status, ports)));
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    const LUNA: Ports = Ports { range: PORTS, why: "" };

    #[test]
    fn a_zone_must_allow_every_port() {
        for (lines, is_open) in [
            ("services: ssh luna", true),
            ("services: lunatic\n  source-ports: 1-9999/tcp", false),
            ("ports: 22/tcp 7000-7455/tcp 7456-8000/tcp", true),
            ("ports: 7450-7469/udp 7450/tcp", false),
            ("target: ACCEPT", true),
        ] {
            assert_eq!(zone_allows(&format!("public (active)\n  {lines}\n"), &LUNA), is_open, "{lines}");
        }
    }

    #[test]
    fn a_rule_of_ufw_is_respected() {
        let actions =
            |rule: &str| ufw_gap(&format!("Default: deny (incoming), allow (outgoing)\n{rule}"), &LUNA).map(|gap| gap.actions().len());
        assert_eq!(actions("22/tcp   ALLOW IN   Anywhere\n7450:7469/tcp   ALLOW OUT   Anywhere"), Some(1));
        assert_eq!(actions("7450:7469/tcp (Luna)   ALLOW IN   10.0.0.0/24"), None);
        assert_eq!(actions("7455   DENY IN   Anywhere"), Some(0));
        assert_eq!(actions("7450:7469/tcp   ALLOW IN   10.0.0.0/24\n7450:7469/tcp   DENY IN   Anywhere"), None);
        assert_eq!(actions("Anywhere   ALLOW IN   10.0.0.0/24"), Some(0), "the ports must not be opened to everybody");
        assert_eq!(actions("7450:7469/tcp (v6)   ALLOW IN   Anywhere (v6)\nAnywhere   REJECT IN   10.0.0.9"), Some(1));
    }

    #[test]
    fn the_profiles_open_the_default_ports() {
        assert!(include_str!("../../../integrations/firewall/luna.xml").contains(&format!("port=\"{}-{}\"", PORTS.start(), PORTS.end())));
        assert!(include_str!("../../../integrations/firewall/luna.ufw").contains(&format!("ports={}\n", LUNA.written(':'))));
    }
}
