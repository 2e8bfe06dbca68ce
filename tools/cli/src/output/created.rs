//! Reports the files that `luna snapshot` and `luna clone` have created, or would create.

use luna_client::escape::{escaped, json_line};
use std::path::PathBuf;

#[derive(serde::Serialize)]
struct CreatedJson {
    format: u32,
    dry_run: bool,
    created: Vec<String>,
}

/// Prints one JSON document.
pub fn print_json(files: &[PathBuf], dry_run: bool) {
    let created = files.iter().map(|file| file.to_string_lossy().into_owned()).collect();
    println!("{}", json_line(&CreatedJson { format: 1, dry_run, created }));
}

/// Prints one line for each file.
pub fn print_lines(files: &[PathBuf], dry_run: bool) {
    for file in files {
        println!("{}{}", if dry_run { "would create " } else { "" }, escaped(file));
    }
}
