//! Parses `storage.cfg`, in which Proxmox VE defines the storages of a cluster.

use std::collections::BTreeMap;

/// The definition of one storage: a line `TYPE: ID`, and the indented options below it.
#[derive(Debug)]
pub struct Section<'a> {
    /// The type, such as `luna` or `dir`.
    pub kind: &'a str,
    /// The name of the storage.
    pub id: &'a str,
    options: BTreeMap<&'a str, &'a str>,
}

impl<'a> Section<'a> {
    /// The value of an option. It is empty for a flag such as `disable` that stands alone on its line.
    pub fn get(&self, key: &str) -> Option<&'a str> {
        self.options.get(key).copied()
    }

    /// Whether a boolean option is set.
    pub fn is_set(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| value != "0")
    }
}

/// The sections, in the order of the file. Like Proxmox VE, this skips the lines that it does not understand.
pub fn parse(text: &str) -> Vec<Section<'_>> {
    let mut sections = Vec::new();
    for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
        if !line.starts_with(char::is_whitespace) {
            sections.extend(line.split_once(':').map(|(kind, id)| Section { kind, id: id.trim(), options: BTreeMap::new() }));
        } else if let Some(section) = sections.last_mut() {
            let (key, value) = line.trim().split_once(char::is_whitespace).unwrap_or((line.trim(), ""));
            section.options.insert(key, value.trim());
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_belong_to_the_section_above_them() {
        let sections =
            parse("dir: local\r\n\tpath /var/lib/vz\r\n\tshared 0\n\n# luna: old\nluna:vms\n  disable\n\t# path /a\n\tpath  /b c\n");
        let found = Vec::from_iter(sections.iter().map(|section| (section.kind, section.id, section.get("path"))));
        assert_eq!(found, [("dir", "local", Some("/var/lib/vz")), ("luna", "vms", Some("/b c"))]);
        assert!(sections[1].is_set("disable") && !sections[0].is_set("shared") && !sections[0].is_set("disable"));
    }
}
