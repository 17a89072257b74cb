//! Keeps the manual in `config/manual` true: generates its references, runs its examples, and checks its links and
//! names.
//!
//! `cargo update-pages` writes all generated parts.

mod admin_api;
mod commands;
mod differences;
mod examples;
mod flags;
mod links;
mod metrics;
#[cfg(feature = "all-tests")]
mod readme;
mod runbook;

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

/// The line before the generated part of a page, which reaches to the end of the page.
const GENERATED: &str = "<!-- The rest is generated: cargo update-pages -->\n";

/// Returns the path of a file of the repository.
fn repository(path: &str) -> PathBuf {
    common::repository().join(path)
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|e| panic!("cannot read {}: {e}", path.display()))
}

fn read_page(name: &str) -> String {
    read(&repository("config/manual").join(name))
}

/// Returns all files below `dir` with this extension, in alphabetical order. Skips the files of other projects.
fn files_below(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("read the directory") {
        let path = entry.expect("an entry").path();
        let is_skipped = ["target", "node_modules", ".git", "tests/data"].iter().any(|name| path.ends_with(name));
        if path.is_dir() && !path.is_symlink() && !is_skipped {
            found.extend(files_below(&path, extension));
        } else if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Returns the name and the text of each page of the manual.
fn pages() -> Vec<(String, String)> {
    let page = |path: PathBuf| (path.file_name().expect("a name").to_string_lossy().into_owned(), read(&path));
    files_below(&repository("config/manual"), "md").into_iter().map(page).collect()
}

/// Returns the pages of the manual and the README, without their generated references.
fn written_pages() -> Vec<(String, String)> {
    let mut pages = pages();
    for (_, text) in pages.iter_mut().filter(|(name, _)| name != "runbook.md") {
        text.truncate(text.find(GENERATED).unwrap_or(text.len()));
    }
    pages.push(("../../README.md".to_owned(), read(&repository("README.md"))));
    pages
}

/// Returns the code of a page without the marks around it: commands in blocks, and code within the text.
fn code_of(page: &str) -> Vec<String> {
    let mut code = Vec::new();
    for (n, part) in page.replace("\\\n", " ").split("```").enumerate() {
        match part.split_once('\n') {
            _ if n % 2 == 0 => code.extend(part.split('`').skip(1).step_by(2).map(str::to_owned)),
            Some(("sh", lines)) => code.extend(lines.lines().map(str::to_owned)),
            Some(("console", lines)) => {
                code.extend(lines.lines().filter_map(|line| line.strip_prefix("$ ")).map(str::to_owned));
            }
            _ => {}
        }
    }
    code
}

/// Escapes plain text for a cell of a table.
fn cell(text: &str) -> String {
    let escape = |(n, part): (usize, &str)| match n % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => part.to_owned(),
    };
    text.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`").replace('|', "\\|")
}

/// Checks that the generated part of a page is `generated`. With `UPDATE_EXPECTED`, writes it instead.
pub(crate) fn check_generated(name: &str, generated: &str) {
    check_generated_file(&format!("config/manual/{name}"), GENERATED, generated);
}

/// Like [`check_generated`], for any file of the repository whose generated part follows `marker`.
fn check_generated_file(name: &str, marker: &str, generated: &str) {
    let page = read(&repository(name));
    let (written, current) = page.split_once(marker).expect("the file marks its generated part");
    let generated = format!("\n{}\n", generated.trim_start_matches('\n').trim_end());
    if current == generated {
        return;
    }
    if std::env::var_os("UPDATE_EXPECTED").is_some() {
        return fs::write(repository(name), [written, marker, &generated].concat()).expect("write the page");
    }
    let (old, new): (BTreeSet<_>, BTreeSet<_>) = (current.lines().collect(), generated.lines().collect());
    panic!(
        "{name} is out of date. Run: cargo update-pages\n\
         only in the page: {:#?}\nmissing in the page: {:#?}",
        old.difference(&new).collect::<Vec<_>>(),
        new.difference(&old).collect::<Vec<_>>()
    );
}
