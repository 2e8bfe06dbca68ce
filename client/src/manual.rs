//! Where the documentation is installed on this host, for messages that name a page.

use std::path::Path;

/// The path of a page, such as `san.md`. Without an installation, it is the one in the source tree.
pub fn page(name: &str) -> String {
    let binary = std::env::current_exe().and_then(|path| path.canonicalize()).unwrap_or_default();
    beside(&binary, name).unwrap_or_else(|| format!("docs/{name}"))
}

/// The page that was installed with `PREFIX/sbin/luna`.
fn beside(binary: &Path, name: &str) -> Option<String> {
    let page = binary.parent()?.parent()?.join("share/doc/luna/docs").join(name);
    page.is_file().then(|| page.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn an_installed_page_is_named_with_its_path() {
        assert_eq!(page("san.md"), "docs/san.md");
        let temporary = tempfile::tempdir().expect("a directory");
        let prefix = temporary.path();
        let docs = prefix.join("share/doc/luna/docs");
        fs::create_dir_all(&docs).expect("a directory");
        fs::write(docs.join("san.md"), "").expect("a page");
        let found = [beside(&prefix.join("sbin/luna"), "san.md"), beside(&prefix.join("sbin/luna"), "none.md")];
        assert_eq!(found, [Some(docs.join("san.md").display().to_string()), None]);
    }
}
