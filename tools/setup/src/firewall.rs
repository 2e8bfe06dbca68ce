//! Opens ports in an active firewalld or ufw.
//!
//! Invariants:
//! - The ports for migrations have no authentication, so they are opened only to the addresses of members.
//! - A firewall is changed only if it treats all networks alike, apart from those rules. Otherwise the administrator gets the commands.
//! - firewalld is never reloaded, which would drop the rules that others have added only for now.

use crate::action::Action;
use crate::gap::Gap;
use crate::host::Host;
use crate::libvirt::MIGRATION_PORTS;
use luna_control::names::PORTS;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The zones that libvirt, Docker and NetworkManager create for the bridges of local guests.
const GUEST_ZONES: [&str; 4] = ["libvirt", "libvirt-routed", "docker", "nm-shared"];

/// TCP ports on which other hosts must reach this one.
pub(crate) struct Ports {
    pub(crate) range: RangeInclusive<u16>,
    /// What happens while they are closed.
    pub(crate) why: &'static str,
    /// The only addresses to admit, for a service that would serve anybody.
    pub(crate) only_from: Option<Vec<IpAddr>>,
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

/// What a firewall needs.
#[derive(Debug, Default)]
pub(crate) struct Needs {
    pub(crate) gaps: Vec<Gap>,
    pub(crate) todo: Vec<String>,
}

impl Needs {
    /// The rule may be the administrator's, for hosts that are no members, so it is not removed.
    fn add_open_to_all(&mut self, firewall: &str, range: &str, commands: &str) {
        self.todo
            .push(format!("{firewall} admits everybody to the migration ports {range}. Run this, and then luna setup again: {commands}"));
    }

    /// No rule can be the one for the other hosts. Its commands must be in `todo`.
    fn add_blocked(&mut self, found: String, ports: &Ports) {
        let advice = "setup cannot tell which network the other hosts are on, so use the commands under 'Left to do'";
        self.gaps.push(Gap::conflict("firewall", found, ports.why, advice));
    }
}

/// One zone, as `firewall-cmd --list-all` prints it.
#[derive(Clone, Copy)]
struct Zone<'a>(&'a str);

impl<'a> Zone<'a> {
    /// The zones that traffic from other hosts can reach. `listing` is the output of `--list-all-zones`.
    fn in_use(listing: &'a str, default: &str) -> Vec<Self> {
        let is_bound = |zone: &Self| zone.values("interfaces:").chain(zone.values("sources:")).next().is_some();
        let zones = listing.split("\n\n").map(Self).filter(|zone| !GUEST_ZONES.contains(&zone.name()));
        zones.filter(|zone| zone.name() == default || is_bound(zone)).collect()
    }

    fn name(self) -> &'a str {
        self.0.split_whitespace().next().unwrap_or_default()
    }

    fn values(self, key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        self.0.lines().find_map(|line| line.trim().strip_prefix(key)).unwrap_or_default().split_whitespace()
    }

    fn allows(self, ports: &Ports) -> bool {
        let mut open = Vec::from_iter(self.values("ports:").flat_map(ranges));
        open.extend(self.values("services:").any(|service| service == "luna").then_some(PORTS));
        self.values("target:").any(|target| target == "ACCEPT") || ports.are_within(&open)
    }

    /// The rich rules that admit only some addresses. A ban, as by fail2ban, says nothing about the network of the hosts.
    fn selective_rules(self) -> impl Iterator<Item = &'a str> {
        let rules = self.0.lines().map(str::trim).filter(|line| line.starts_with("rule "));
        rules.filter(|rule| rule.contains(" accept") && (rule.contains(" source ") || rule.contains(" destination ")))
    }

    fn treats_all_alike(self) -> bool {
        let source_of = |rule| quoted(rule, " source address=")?.parse().ok();
        self.selective_rules().all(|rule| source_of(rule).is_some_and(|source| rule == rich_rule(source)))
    }

    fn admits(self, source: IpAddr, ports: &Ports) -> bool {
        self.allows(ports) || self.selective_rules().any(|rule| rule == rich_rule(source))
    }

    fn allows_somebody(self, ports: &Ports) -> bool {
        let covers = |rule: &str| match (quoted(rule, " port port="), quoted(rule, " service name=")) {
            (Some(range), _) => ports.are_within(&ranges(range)),
            (None, Some(service)) => service == "luna" && ports.are_within(&[PORTS]),
            (None, None) => quoted(rule, " protocol value=").is_none_or(|protocol| protocol == "tcp") && !rule.contains(" icmp-type "),
        };
        self.allows(ports) || self.selective_rules().any(covers)
    }
}

fn quoted<'a>(rule: &'a str, key: &str) -> Option<&'a str> {
    rule.split_once(key)?.1.split('"').nth(1)
}

/// The rule that admits a member to the ports for migrations, as firewalld prints it.
fn rich_rule(source: IpAddr) -> String {
    let family = if source.is_ipv4() { "ipv4" } else { "ipv6" };
    let (first, last) = MIGRATION_PORTS.into_inner();
    format!(r#"rule family="{family}" source address="{source}" port port="{first}-{last}" protocol="tcp" accept"#)
}

fn admit_in_firewalld(now: Zone<'_>, saved: Zone<'_>, sources: &[IpAddr], ports: &Ports, needs: &mut Needs) {
    let range = ports.written('-');
    if now.values("ports:").chain(saved.values("ports:")).any(|open| open == range) {
        let remove = format!("--remove-port={range}");
        needs.add_open_to_all("firewalld", &range, &format!("firewall-cmd {remove}; firewall-cmd --permanent {remove}"));
    }
    for source in sources {
        let add = format!("--add-rich-rule={}", rich_rule(*source));
        let mut actions =
            Vec::from_iter((!saved.admits(*source, ports)).then(|| Action::run(&["firewall-cmd", "--quiet", "--permanent", &add])));
        actions.extend((!now.admits(*source, ports)).then(|| Action::run(&["firewall-cmd", "--quiet", &add])));
        let found = format!("firewalld blocks {range} for the member at {source}");
        needs.gaps.extend((!actions.is_empty()).then(|| Gap::new("firewall", found, ports.why, actions)));
    }
}

fn firewalld(runtime: &[Zone<'_>], permanent: &[Zone<'_>], ports: &Ports, needs: &mut Needs) {
    let range = ports.written('-');
    let add = format!("--add-port={range}");
    if let ([now], [saved]) = (runtime, permanent)
        && now.treats_all_alike()
        && saved.treats_all_alike()
    {
        if let Some(sources) = &ports.only_from {
            return admit_in_firewalld(*now, *saved, sources, ports, needs);
        }
        let mut actions = Vec::from_iter((!saved.allows(ports)).then(|| Action::run(&["firewall-cmd", "--quiet", "--permanent", &add])));
        actions.extend((!now.allows(ports)).then(|| Action::run(&["firewall-cmd", "--quiet", &add])));
        let found = format!("firewalld blocks {range} in its only zone, {}", now.name());
        needs.gaps.extend((!actions.is_empty()).then(|| Gap::new("firewall", found, ports.why, actions)));
        return;
    }
    let closed = BTreeSet::from_iter(runtime.iter().chain(permanent).filter(|zone| !zone.allows_somebody(ports)).map(|zone| zone.name()));
    if closed.is_empty() {
        return;
    }
    let add = match ports.only_from {
        Some(_) => format!(
            "--add-rich-rule='rule family=ipv4 source address=MEMBER port port={} protocol=tcp accept'",
            range.trim_end_matches("/tcp")
        ),
        None => add,
    };
    needs.todo.push(format!(
        "firewalld closes {range} in these zones: {}. If the other hosts are in one of them, run: firewall-cmd --zone=ZONE {add}; \
         firewall-cmd --permanent --zone=ZONE {add}",
        Vec::from_iter(closed).join(", ")
    ));
    if !runtime.iter().any(|zone| zone.allows_somebody(ports)) {
        needs.add_blocked(format!("firewalld blocks {range} in every zone"), ports);
    }
}

fn ask_firewalld(host: &Host, wanted: &[Ports], needs: &mut Needs) -> Option<()> {
    let list = |words: &[&str]| host.ask(&[&["firewall-cmd"], words].concat()).filter(|listing| listing.contains("target:"));
    let runtime = list(&["--list-all-zones"])?;
    let permanent = list(&["--permanent", "--list-all-zones"])?;
    let default = host.ask(&["firewall-cmd", "--get-default-zone"])?;
    for ports in wanted {
        firewalld(&Zone::in_use(&runtime, &default), &Zone::in_use(&permanent, &default), ports, needs);
    }
    Some(())
}

/// An incoming rule in the output of `ufw status verbose`.
struct Rule<'a> {
    to: &'a str,
    allows: bool,
    from: &'a str,
}

impl<'a> Rule<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (head, from) = line.split_once(" IN ")?;
        let (to, action) = head.rsplit_once(' ')?;
        Some(Self { to: to.trim(), allows: ["ALLOW", "LIMIT"].contains(&action), from: from.split('#').next()?.trim() })
    }

    fn is_for_ipv4(&self) -> bool {
        !self.to.contains("(v6)") && !self.from.contains(':')
    }

    /// The ports may follow an address.
    fn names(&self, port: u16) -> bool {
        self.to.split_whitespace().take(2).flat_map(ranges).any(|range| range.contains(&port))
    }

    fn has_address(&self) -> bool {
        self.to.split([' ', '/']).next().is_some_and(|first| first.parse::<IpAddr>().is_ok())
    }

    /// A ban of single sources, as by fail2ban, says nothing about the network of the hosts.
    fn is_selective(&self) -> bool {
        let has_source = self.allows && !self.from.starts_with("Anywhere");
        has_source || self.has_address() || self.to.contains(" on ")
    }

    /// The address that this rule admits to the ports for migrations, if it has the form that setup gives it.
    fn member(&self) -> Option<IpAddr> {
        let (first, last) = MIGRATION_PORTS.into_inner();
        let is_own = self.allows && self.to.trim_end_matches(" (v6)") == format!("{first}:{last}/tcp");
        if is_own { self.from.parse().ok() } else { None }
    }

    fn allows_every_port(&self) -> bool {
        let has_only_address = self.has_address() && self.to.split_whitespace().nth(1).is_none_or(|next| next == "on");
        self.allows && (self.to.starts_with("Anywhere") || has_only_address)
    }
}

/// The first rule for a port decides. A rule for only some sources counts, because somebody has chosen those. Only IPv4 is examined.
fn ufw(status: &str, ports: &Ports, needs: &mut Needs) {
    let mut rules = Vec::from_iter(status.lines().filter(|line| !line.contains(" on lo ")).filter_map(Rule::parse));
    let admitted = Vec::from_iter(rules.iter().filter_map(Rule::member));
    rules.retain(|rule| rule.member().is_none());
    let strangers = ports.only_from.as_ref().map(|sources| Vec::from_iter(sources.iter().filter(|source| !admitted.contains(source))));
    let verdict = |port| rules.iter().find(|rule| rule.is_for_ipv4() && rule.names(port)).map(|rule| rule.allows);
    let verdicts = Vec::from_iter(ports.range.clone().map(verdict));
    let range = ports.written(':');
    let found = format!("ufw has no rule that allows {range}");
    if strangers.is_some() && rules.iter().any(|rule| rule.allows && rule.to == range && rule.from == "Anywhere") {
        needs.add_open_to_all("ufw", &range, &format!("ufw delete allow {range}"));
    } else if strangers.as_ref().is_some_and(Vec::is_empty) && !admitted.is_empty() {
        // Each member has its rule.
    } else if verdicts.contains(&Some(false)) {
        needs.gaps.push(Gap::conflict("firewall", found, ports.why, "delete the rule that denies these ports; see 'ufw status numbered'"));
    } else if status.contains("allow (incoming)") || !verdicts.contains(&None) {
        // They are open.
    } else if rules.iter().any(Rule::is_selective) {
        needs.todo.push(format!(
            "ufw treats networks differently. Unless it admits the other hosts to all ports, run: ufw insert 1 allow from NETWORK to any \
             port {} proto tcp",
            range.trim_end_matches("/tcp")
        ));
        if !rules.iter().any(Rule::allows_every_port) {
            needs.add_blocked(found, ports);
        }
    } else if let Some(strangers) = strangers {
        for source in strangers.iter().map(ToString::to_string) {
            let allow =
                Action::run(&["ufw", "allow", "from", &source, "to", "any", "port", range.trim_end_matches("/tcp"), "proto", "tcp"]);
            needs.gaps.push(Gap::new("firewall", format!("{found} for the member at {source}"), ports.why, vec![allow]));
        }
    } else {
        needs.gaps.push(Gap::new("firewall", found, ports.why, vec![Action::run(&["ufw", "allow", &range])]));
    }
}

pub(crate) fn needs(host: &Host, wanted: &[Ports]) -> Needs {
    let mut needs = Needs::default();
    ask_firewalld(host, wanted, &mut needs);
    if let Some(status) = host.ask(&["ufw", "status", "verbose"]).filter(|status| status.starts_with("Status: active")) {
        for ports in wanted {
            ufw(&status, ports, &mut needs);
        }
    }
    needs
}

#[cfg(test)]
mod tests {
    use super::*;

    const LUNA: Ports = Ports { range: PORTS, why: "", only_from: None };

    #[derive(Debug, PartialEq, Eq)]
    enum Outcome {
        Open,
        Changed,
        /// The ports may be open for the right hosts.
        Listed,
        ListedAndBlocked,
        Denied,
    }

    fn outcome(needs: &Needs) -> Outcome {
        match (needs.gaps.first().map(|gap| gap.actions().is_empty()), needs.todo.is_empty()) {
            (None, true) => Outcome::Open,
            (None, false) => Outcome::Listed,
            (Some(false), _) => Outcome::Changed,
            (Some(true), false) => Outcome::ListedAndBlocked,
            (Some(true), true) => Outcome::Denied,
        }
    }

    #[test]
    fn firewalld_is_changed_only_if_it_has_one_zone() {
        let rich = |rest: &str| format!("rich rules: \n\trule family=\"ipv4\" source address=\"192.0.2.0/24\" {rest}");
        for (lines, expected) in [
            ("services: ssh luna", Outcome::Open),
            ("services: lunatic\n  source-ports: 1-9999/tcp", Outcome::Changed),
            ("ports: 22/tcp 7000-7455/tcp 7456-8000/tcp", Outcome::Open),
            ("ports: 7450-7469/udp 7450/tcp", Outcome::Changed),
            ("target: ACCEPT", Outcome::Open),
            ("\n\nlibvirt (active)\n  target: ACCEPT\n  interfaces: virbr0\n\nwork\n  interfaces: \n  sources: ", Outcome::Changed),
            ("interfaces: uplink\n\ninternal (active)\n  interfaces: eth0", Outcome::ListedAndBlocked),
            ("\n\ntrusted (active)\n  target: ACCEPT\n  sources: 192.0.2.0/24", Outcome::Listed),
            (&rich("reject"), Outcome::Changed),
            (&rich("service name=\"ssh\" accept"), Outcome::ListedAndBlocked),
            (&rich("protocol value=\"icmp\" accept"), Outcome::ListedAndBlocked),
            (&rich("port port=\"7450-7469\" protocol=\"tcp\" accept"), Outcome::Open),
        ] {
            let listing = format!("public (default, active)\n  {lines}\n");
            let zones = Zone::in_use(&listing, "public");
            let mut needs = Needs::default();
            firewalld(&zones, &zones, &LUNA, &mut needs);
            assert_eq!(outcome(&needs), expected, "{lines}");
        }
    }

    #[test]
    fn ufw_is_changed_only_if_it_treats_all_networks_alike() {
        for (rules, expected) in [
            ("22/tcp   LIMIT IN   Anywhere   # a: b\n7450:7469/tcp   ALLOW OUT   Anywhere", Outcome::Changed),
            ("7450:7469/tcp (Luna)   ALLOW IN   10.0.0.0/24", Outcome::Open),
            ("7455   DENY IN   Anywhere", Outcome::Denied),
            ("7450:7469/tcp   ALLOW IN   10.0.0.0/24\n7450:7469/tcp   DENY IN   Anywhere", Outcome::Open),
            ("Anywhere   ALLOW IN   10.0.0.0/24", Outcome::Listed),
            ("Anywhere on eth1   ALLOW IN   Anywhere", Outcome::Listed),
            ("22/tcp   ALLOW IN   10.0.0.0/24", Outcome::ListedAndBlocked),
            ("22/tcp   ALLOW IN   2001:db8::/32", Outcome::ListedAndBlocked),
            ("22/tcp on eth1   ALLOW IN   Anywhere", Outcome::ListedAndBlocked),
            ("10.0.0.1 22/tcp   ALLOW IN   Anywhere", Outcome::ListedAndBlocked),
            ("7450:7469/tcp (v6)   ALLOW IN   Anywhere (v6)\nAnywhere   REJECT IN   10.0.0.9", Outcome::Changed),
        ] {
            let mut needs = Needs::default();
            ufw(&format!("Default: deny (incoming), allow (outgoing)\n{rules}"), &LUNA, &mut needs);
            assert_eq!(outcome(&needs), expected, "{rules}");
        }
    }

    fn migration() -> Ports {
        Ports { range: MIGRATION_PORTS, why: "", only_from: Some(vec![[192, 0, 2, 1].into(), [192, 0, 2, 2].into()]) }
    }

    fn commands(needs: &Needs) -> Vec<String> {
        needs.gaps.iter().flat_map(Gap::actions).flat_map(Action::lines).collect()
    }

    #[test]
    fn firewalld_admits_only_members_to_migrations() {
        let needs_of = |lines: &str, ports: &Ports| {
            let listing = format!("public (default, active)\n  {lines}\n");
            let zones = Zone::in_use(&listing, "public");
            let mut needs = Needs::default();
            firewalld(&zones, &zones, ports, &mut needs);
            needs
        };
        let first = "rich rules: \n\trule family=\"ipv4\" source address=\"192.0.2.1\" port port=\"49152-49215\" protocol=\"tcp\" accept";
        let added = commands(&needs_of(first, &migration()));
        assert!(added.len() == 2 && added.iter().all(|line| line.contains("source address=\"192.0.2.2\"")), "{added:?}");
        assert_eq!(outcome(&needs_of(first, &LUNA)), Outcome::Changed, "the rule of an earlier run is no policy of the administrator");
        assert_eq!(outcome(&needs_of("ports: ", &Ports { only_from: Some(Vec::new()), ..migration() })), Outcome::Open);
        assert!(needs_of("ports: 49152-49215/tcp", &migration()).todo[0].contains("--remove-port=49152-49215/tcp"));
    }

    #[test]
    fn ufw_admits_only_members_to_migrations() {
        let needs_of = |rules: &str, ports: &Ports| {
            let mut needs = Needs::default();
            ufw(&format!("Default: deny (incoming), allow (outgoing)\n{rules}"), ports, &mut needs);
            needs
        };
        let first = "49152:49215/tcp   ALLOW IN   192.0.2.1";
        let added = commands(&needs_of(first, &migration()));
        assert!(added.len() == 1 && added[0].contains("ufw allow from 192.0.2.2 to any port 49152:49215 proto tcp"), "{added:?}");
        assert_eq!(outcome(&needs_of(first, &LUNA)), Outcome::Changed);
        assert_eq!(outcome(&needs_of(&format!("{first}\n49152:49215/tcp   ALLOW IN   192.0.2.2"), &migration())), Outcome::Open);
        assert!(needs_of("49152:49215/tcp   ALLOW IN   Anywhere", &migration()).todo[0].contains("ufw delete allow 49152:49215/tcp"));
    }

    #[test]
    fn the_profiles_open_the_default_ports() {
        assert!(include_str!("../../../integrations/firewall/luna.xml").contains(&format!("port=\"{}-{}\"", PORTS.start(), PORTS.end())));
        assert!(include_str!("../../../integrations/firewall/luna.ufw").contains(&format!("ports={}\n", LUNA.written(':'))));
    }
}
