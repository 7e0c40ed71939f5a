//! The files of a source, and mistakes in them.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestFile {
    /// The path in the source.
    pub path: String,
    pub content: FileContent,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileContent {
    Text(String),
    /// Changes of the file have no effect for now. Its objects stay as they are.
    Ignored,
    /// The path cannot be read. The objects of the file, or of all files below the path, stay as they are.
    Unreadable {
        message: String,
        is_temporary: bool,
    },
}

/// Why a file, or one of its objects, was not applied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManifestProblem {
    pub file: String,
    /// Names the document, the object and the field.
    pub message: String,
    /// Whether another attempt can succeed although the file does not change.
    pub is_temporary: bool,
}

impl fmt::Display for ManifestProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.file, self.message)
    }
}
