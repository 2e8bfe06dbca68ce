//! Adds a directory to `shared_filesystems` in libvirt's `qemu.conf`.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

pub(crate) const KEY: &str = "shared_filesystems";

/// The words, punctuation and quoted strings of the file, each with its end. libvirt knows no escapes in strings.
fn tokens(text: &[u8]) -> Option<Vec<(&[u8], usize)>> {
    let mut tokens = Vec::new();
    let mut start = 0;
    while let Some(first) = text.get(start) {
        let rest = &text[start + 1..];
        let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-.".contains(byte);
        let length = match first {
            b'#' => rest.iter().take_while(|byte| !b"\r\n".contains(byte)).count(),
            b'"' | b'\'' => rest.iter().position(|byte| byte == first)? + 1,
            _ if is_in_word(first) => rest.iter().take_while(|byte| is_in_word(byte)).count(),
            _ => 0,
        };
        let end = start + 1 + length;
        if *first != b'#' && !first.is_ascii_whitespace() {
            tokens.push((&text[start..end], end));
        }
        start = end;
    }
    Some(tokens)
}

/// The file with `dir` in the list. `None` if the file is not understood, or no quotes fit around the name.
pub(crate) fn with_directory(text: &[u8], dir: &str) -> Option<Vec<u8>> {
    let quote = ['"', '\''].into_iter().find(|quote| !dir.contains([*quote, '\n', '\r']))?;
    let tokens = tokens(text)?;
    let Some(start) = tokens.iter().position(|(token, _)| *token == KEY.as_bytes()) else {
        let separator = if text.is_empty() || text.ends_with(b"\n") { "" } else { "\n" };
        return Some([text, format!("{separator}{KEY} = [ {quote}{dir}{quote} ]\n").as_bytes()].concat());
    };
    let [(b"=", _), (b"[", bracket_end), rest @ ..] = &tokens[start + 1..] else { return None };
    let list = &rest[..rest.iter().position(|(token, _)| *token == b"]")?];
    let covers = |quoted: &[u8]| quoted.len() > 2 && Path::new(dir).starts_with(OsStr::from_bytes(&quoted[1..quoted.len() - 1]));
    if list.iter().any(|(token, _)| covers(token)) {
        return Some(text.to_vec());
    }
    let entry = format!(" {quote}{dir}{quote}{}", if list.is_empty() { "" } else { "," });
    Some([&text[..*bracket_end], entry.as_bytes(), &text[*bracket_end..]].concat())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_directory_joins_the_list_as_people_write_it() {
        for (before, after) in [
            ("", Some("KEY = [ \"/srv/vms\" ]\n")),
            (
                "#KEY = [\n#  \"/a\"\n#]\n# it's off\nuser = \"KEY\"",
                Some("#KEY = [\n#  \"/a\"\n#]\n# it's off\nuser = \"KEY\"\nKEY = [ \"/srv/vms\" ]\n"),
            ),
            ("KEY=[]", Some("KEY=[ \"/srv/vms\"]")),
            (
                " KEY = [ # \"/srv/vms\" ]\r\n '/srv/vms2',\r\n]\r\n",
                Some(" KEY = [ \"/srv/vms\", # \"/srv/vms\" ]\r\n '/srv/vms2',\r\n]\r\n"),
            ),
            ("KEY = [ \"/a]\", \"/srv/\" ]", Some("KEY = [ \"/a]\", \"/srv/\" ]")),
            ("KEY = \"/a\"", None),
            ("KEY = [ \"/a\"", None),
            ("user = \"root", None),
        ] {
            let edited = with_directory(before.replace("KEY", KEY).as_bytes(), "/srv/vms");
            assert_eq!(edited, after.map(|after| after.replace("KEY", KEY).into_bytes()), "{before}");
            assert_eq!(edited.as_ref().and_then(|text| with_directory(text, "/srv/vms")), edited, "{before}");
        }
        assert!(with_directory(b"", "/5\" disks").unwrap().ends_with(b"[ '/5\" disks' ]\n"));
        assert_eq!(with_directory(b"", "/\"'"), None);
    }
}
