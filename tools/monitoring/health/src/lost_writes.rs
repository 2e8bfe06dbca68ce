//! The files that are marked as damaged, as the daemon lists them in an attribute of the volume's root directory.

use crate::kinds::Kind;
use crate::verdict::{Health, Problem};
use luna_control::paste;
use luna_format::attribute::{FILES_WITH_LOST_WRITES, LOST_WRITES, UNLISTED_FILES};
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// The kernel's limit for the value of an attribute.
const XATTR_SIZE_MAX: usize = 64 << 10;
const CAUSE: &str = "the LUN rejected data whose write had already succeeded, or a repair has found it damaged";

/// A file that lacks data whose write had succeeded.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct IncompleteFile {
    inode: u64,
    /// `None` if the daemon has not found its name.
    path: Option<PathBuf>,
}

/// What is known about the files with lost writes.
#[derive(Debug, Default)]
pub enum LostWrites {
    /// They were not listed, and the daemon knows of none.
    #[default]
    Unknown,
    /// They could not be listed, but the daemon knows that there were some.
    Unlisted,
    /// The first few of them.
    Listed(Vec<IncompleteFile>),
}

impl LostWrites {
    pub(crate) fn count(&self) -> Option<usize> {
        match self {
            Self::Unknown => None,
            Self::Unlisted => Some(1),
            Self::Listed(files) => Some(files.len()),
        }
    }

    pub(crate) fn problems(&self, dir: &Path) -> Vec<Problem> {
        match self {
            Self::Unknown => Vec::new(),
            Self::Unlisted => {
                let why = format!("a file is incomplete, because {CAUSE}; the volume cannot be read now to find its name");
                let action = "keep the sources of recent copies and imports, and run this command again later".to_owned();
                vec![Problem::new(Kind::LostWrites, Health::Degraded, why, action)]
            }
            Self::Listed(files) => files.iter().map(|file| file.problem(dir)).collect(),
        }
    }
}

/// Asks the daemon of the volume whose root directory is `root`. This can block.
pub(crate) fn read(root: &Path) -> std::io::Result<Vec<IncompleteFile>> {
    let mut value = vec![0; XATTR_SIZE_MAX];
    match rustix::fs::getxattr(root, FILES_WITH_LOST_WRITES, &mut value[..]) {
        Ok(len) => Ok(parse(&String::from_utf8_lossy(&value[..len]), root)),
        Err(errno) => Err(errno.into()),
    }
}

fn parse(value: &str, root: &Path) -> Vec<IncompleteFile> {
    let file = |entry: &str| {
        let (inode, path) = entry.split_once(':')?;
        Some(IncompleteFile { inode: inode.parse().ok()?, path: (!path.is_empty()).then(|| root.join(path)) })
    };
    value.split('\0').filter_map(file).collect()
}

impl IncompleteFile {
    fn problem(&self, dir: &Path) -> Problem {
        if self.inode == UNLISTED_FILES {
            let why = format!("more files may be incomplete, because {CAUSE}");
            let action = format!(
                "deal with the named files, and run this command again until it names no more. To list them all, run: getfattr -R -P \
                 --absolute-names -n {LOST_WRITES} {} 2>/dev/null",
                paste::path(dir)
            );
            return Problem::new(Kind::LostWrites, Health::Degraded, why, action);
        }
        let (subject, argument) = match &self.path {
            Some(path) => (paste::path(path), paste::path(path)),
            None => (format!("the file with inode {}", self.inode), format!("\"$(find {} -inum {})\"", paste::path(dir), self.inode)),
        };
        let why = format!("{subject} is incomplete, because {CAUSE}");
        let remedy = if argument.contains("@before-") {
            "it is the content that a rollback or a restore has replaced, so delete it"
        } else {
            "copy or restore it again, or delete it"
        };
        let action = format!("{remedy}. To use it as it is, run: setfattr -x {LOST_WRITES} {argument}");
        Problem::new(Kind::LostWrites, Health::Degraded, why, action)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_named_as_a_shell_needs_it() {
        let root = Path::new("/srv/vms");
        let problems: Vec<Problem> = parse("7:a:b c.raw\x009:\0", root).iter().map(|file| file.problem(root)).collect();
        assert!(problems.len() == 2 && problems.iter().all(|problem| problem.why.contains(problem.kind.words())), "{problems:?}");
        assert!(problems[0].action.ends_with("setfattr -x user.luna.lost_writes '/srv/vms/a:b c.raw'"), "{problems:?}");
        assert!(problems[1].action.ends_with(r#""$(find /srv/vms -inum 9)""#), "{problems:?}");
    }
}
