//! Checks the relative links of all pages in the repository, and the pages of the manual that messages name.

use std::path::Path;

use super::{files_below, pages, read, read_page, repository};

/// Returns the parts of a page that are outside of code blocks.
fn prose(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Returns the anchor that code hosts give to a heading.
fn anchor_of(heading: &str) -> String {
    let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    heading.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).collect()
}

/// Returns whether `link` leads from the file `from` to a file that exists, and to a heading in it.
fn resolves(from: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    let has_anchor = || prose(&read(&target)).lines().any(|line| line.starts_with('#') && anchor_of(line) == anchor);
    target.exists() && (anchor.is_empty() || has_anchor())
}

#[test]
fn all_links_lead_to_a_file_and_its_heading() {
    let mut broken = Vec::new();
    for path in files_below(&repository(""), "md") {
        let text: String = prose(&read(&path)).split('`').step_by(2).collect();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        let links = links.filter(|link| !link.contains("://") && !resolves(&path, link));
        broken.extend(links.map(|link| format!("{}: {link}", path.display())));
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn messages_name_only_pages_that_exist() {
    let (index, mut broken) = (repository("config/manual/README.md"), Vec::new());
    for (dir, extension) in [("src", "rs"), ("src", "mjs"), ("dashboards", "yml")] {
        for path in files_below(&repository(dir), extension) {
            for rest in read(&path).split("config/manual/").skip(1) {
                let link = rest.split(|c: char| !c.is_alphanumeric() && !"-_.#".contains(c)).next().unwrap_or_default();
                if !resolves(&index, link.trim_end_matches('.')) {
                    broken.push(format!("{}: {link}", path.display()));
                }
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn the_index_lists_each_page() {
    let index = read_page("README.md");
    for (name, _) in pages().iter().filter(|(name, _)| name != "README.md") {
        assert!(index.contains(&format!("]({name})")), "config/manual/README.md does not link {name}");
    }
}

#[test]
fn missing_files_and_headings_are_found() {
    let index = repository("config/manual/README.md");
    assert!(resolves(&index, "disasters.md#replace-a-member") && resolves(&index, "../helm"));
    assert!(!resolves(&index, "disasters.md#a-member-is-found") && !resolves(&index, "miracles.md"));
}
