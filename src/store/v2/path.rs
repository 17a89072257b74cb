//! Paths of v2 keys and directories.

use std::{cmp::Ordering, sync::Arc};

/// An absolute path without a slash at the end. The root directory is an empty text. In sorted order, a directory is
/// directly followed by its content.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Path(Arc<str>);

impl Path {
    pub(crate) const SEPARATOR: char = '/';

    /// Creates a path from any text. Removes empty components and `.`, and resolves `..`.
    pub fn new(text: &str) -> Self {
        let mut components = Vec::new();
        for component in text.split(Self::SEPARATOR) {
            match component {
                "" | "." => {}
                ".." => _ = components.pop(),
                component => components.push(component),
            }
        }
        Self(components.iter().flat_map(|component| ["/", component]).collect::<String>().into())
    }

    /// Creates a path from a text that is already in normal form, for example from a stored path.
    pub(super) fn from_normal_form(text: &str) -> Self {
        Self(text.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the listing of a directory omits this path, because its name begins with `_`.
    pub(crate) fn is_hidden(&self) -> bool {
        self.0.rsplit(Self::SEPARATOR).next().is_some_and(|name| name.starts_with('_'))
    }

    /// Returns whether this path is inside the directory `dir`, at any depth.
    pub(crate) fn is_below(&self, dir: &Path) -> bool {
        is_below(&self.0, &dir.0)
    }

    /// Returns the directories that contain this path, starting at the top. The root is not included.
    pub(crate) fn parents(&self) -> impl Iterator<Item = Path> + '_ {
        self.0.match_indices(Self::SEPARATOR).skip(1).map(|(end, _)| Self::from_normal_form(&self.0[..end]))
    }

    /// Returns a path that is sorted directly after this path and everything inside it. A range search that begins
    /// there skips the whole subtree.
    pub(super) fn subtree_end(&self) -> Path {
        Self(format!("{}\0", self.0).into())
    }

    pub(super) fn child(&self, name: &str) -> Path {
        Self(format!("{}/{name}", self.0).into())
    }
}

/// [`Path::is_below`] for paths that are texts in normal form.
pub(super) fn is_below(path: &str, dir: &str) -> bool {
    path.strip_prefix(dir).is_some_and(|rest| rest.starts_with(Path::SEPARATOR))
}

impl Ord for Path {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.split(Self::SEPARATOR).cmp(other.0.split(Self::SEPARATOR))
    }
}

impl PartialOrd for Path {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
