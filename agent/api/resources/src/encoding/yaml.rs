//! Reads and writes YAML as Kubernetes does. It is YAML 1.1: `yes` is a boolean, `0644` is octal, and `<<` merges
//! mappings. JSON is read as well.
//!
//! The syntax is parsed by `serde-saphyr`. Its deserializer is not used, because it gives other types to scalars
//! such as `yEs` and `089` than kubectl, merges in another order, and cannot both accept and report duplicate keys.

mod composer;
mod lenient_syntax;
mod scalar;
#[cfg(test)]
mod tests;
mod unquoted_strings;

use std::borrow::Cow;
use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;

use composer::{AmbiguousScalars, FinalLineFeed, compose_documents};
pub use unquoted_strings::{UnquotedString, restore_unquoted_strings};

/// Bounds the values that a text becomes, because aliases can make a small text huge.
#[derive(Clone, Copy, Debug)]
pub struct YamlLimits {
    /// The estimated memory of all values.
    pub memory_bytes: usize,
    /// The levels of sequences and mappings.
    pub depth: usize,
}

impl YamlLimits {
    fn for_file(text: &str) -> Self {
        Self { memory_bytes: text.len().saturating_mul(8).saturating_add(8 << 20), depth: 128 }
    }
}

/// Why a text cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum YamlError {
    /// Lines and columns are counted from 1.
    #[error("line {line} column {column}: {problem}")]
    Invalid { line: usize, column: usize, problem: String },
    #[error("invalid JSON: {0}")]
    Json(serde_json::Error),
    #[error("expected one document, but found several")]
    SeveralDocuments,
    /// The document does not have the expected fields. The message begins with the path of the field.
    #[error(transparent)]
    Field(serde_path_to_error::Error<serde_json::Error>),
}

/// A key that a mapping has twice. The last value counts.
#[derive(Debug, PartialEq, Eq)]
pub struct DuplicateKey {
    pub line: usize,
    pub name: String,
}

impl fmt::Display for DuplicateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: key {:?} already set in map", self.line, self.name)
    }
}

/// One document of a text. An empty one is null.
#[derive(Debug, Default)]
pub struct YamlDocument {
    pub value: Value,
    /// The first few duplicate keys. Duplicates are not detected in a file that was read as JSON.
    pub duplicate_keys: Vec<DuplicateKey>,
    /// Like `value`, but scalars such as `yes` and `0644` are strings, for [`restore_unquoted_strings`]. Null if a
    /// file has no such scalar, and for the body of a request.
    pub value_as_written: Value,
    has_ambiguous_scalars: bool,
}

impl YamlDocument {
    /// Converts the document to a type. As in Go, a field that is null counts as absent.
    pub fn into_typed<T: DeserializeOwned>(mut self) -> Result<T, YamlError> {
        remove_null_fields(&mut self.value);
        serde_path_to_error::deserialize(self.value).map_err(YamlError::Field)
    }
}

/// Removes the fields that are null, at any depth. Items of arrays that are null stay.
pub fn remove_null_fields(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(remove_null_fields);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_null_fields),
        _ => {}
    }
}

/// Reads the documents of a file as `kubectl apply` does. Nothing follows an error.
pub fn read_documents(text: &str) -> Vec<Result<YamlDocument, YamlError>> {
    read_file(text, FinalLineFeed::Added)
}

/// Reads a file with one document. Empty documents around it are ignored.
pub fn read_document(text: &str) -> Result<YamlDocument, YamlError> {
    only_document(read_file(text, FinalLineFeed::AsWritten))
}

/// Reads the body of a request, which has one document.
pub fn read_request_document(text: &str, limits: YamlLimits) -> Result<YamlDocument, YamlError> {
    only_document(compose_documents(text, limits, FinalLineFeed::AsWritten, AmbiguousScalars::Typed))
}

/// Writes a value. Strings that YAML 1.1 or 1.2 would read as another type are quoted.
pub fn write_document(value: &Value) -> Result<String, serde_saphyr::SerializeError> {
    serde_saphyr::to_string(value)
}

fn read_file(text: &str, final_line_feed: FinalLineFeed) -> Vec<Result<YamlDocument, YamlError>> {
    // JSON values that follow each other are not YAML. But YAML in flow style begins with a brace too.
    let mut json_error = None;
    if let Some(fields) = text.trim_start().strip_prefix('{') {
        let values = serde_json::Deserializer::from_str(text).into_iter();
        match values.collect::<Result<Vec<Value>, _>>() {
            Ok(values) => {
                let document = |value| Ok(YamlDocument { value, ..YamlDocument::default() });
                return values.into_iter().map(document).collect();
            }
            Err(error) => json_error = fields.trim_start().starts_with('"').then_some(error),
        }
    }
    // Each of the files that were joined to this one can have a byte order mark.
    let text: Cow<'_, str> =
        if text.contains("\n\u{feff}") { text.replace("\n\u{feff}", "\n").into() } else { text.into() };
    let compose = |scalars| compose_documents(&text, YamlLimits::for_file(&text), final_line_feed, scalars);
    let mut documents = compose(AmbiguousScalars::Typed);
    if documents.iter().flatten().any(|document| document.has_ambiguous_scalars) {
        let written_documents = compose(AmbiguousScalars::AsWritten).into_iter().flatten();
        for (document, written_document) in documents.iter_mut().flatten().zip(written_documents) {
            document.value_as_written = written_document.value;
        }
    }
    match (json_error, documents.as_slice()) {
        (Some(error), [Err(_)]) => vec![Err(YamlError::Json(error))],
        _ => documents,
    }
}

fn only_document(documents: Vec<Result<YamlDocument, YamlError>>) -> Result<YamlDocument, YamlError> {
    let mut documents = documents
        .into_iter()
        .filter(|result| !result.as_ref().is_ok_and(|document| document.value.is_null()));
    let first = documents.next().transpose()?.unwrap_or_default();
    match documents.next().transpose()? {
        Some(_) => Err(YamlError::SeveralDocuments),
        None => Ok(first),
    }
}
