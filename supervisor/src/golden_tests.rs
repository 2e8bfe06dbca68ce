//! Reads the messages that the processes of a mount have exchanged in the previous release (`tests/golden/restart`).

use serde::{Serialize, de::DeserializeOwned};

/// The lines of this file, for all releases.
pub(crate) fn lines(file: &str) -> Vec<String> {
    let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/restart")).expect("golden files");
    let dirs = releases.flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    let text: String = dirs.map(|dir| std::fs::read_to_string(dir.join(file)).expect(file)).collect();
    assert!(!text.is_empty(), "no release has {file}");
    text.lines().map(str::to_owned).collect()
}

/// Decodes the lines, and checks that this release would send the same bytes.
pub(crate) fn unchanged_messages<T: DeserializeOwned + Serialize>(file: &str) -> Vec<T> {
    let decode = |line: &String| {
        let message: T = serde_json::from_str(line).expect(line);
        assert_eq!(&serde_json::to_string(&message).expect(line), line);
        message
    };
    lines(file).iter().map(decode).collect()
}
