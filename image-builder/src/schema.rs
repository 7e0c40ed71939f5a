//! The input files that people write in TOML: board configs, recipes, layouts and suites. Errors name the
//! file, the line and the field.

mod board;
mod layer;
mod layout;
mod recipe;
mod suite;

pub use board::{Arch, BoardConfig, BoardFirmware, DeviceTree, DriverCheck, QemuConfig};
pub use layer::{LayerConfig, LayerKernel};
pub use layout::{CardLayout, PartitionConfig, PartitionRole};
pub use recipe::{
    CratePatch, DirectoryEntry, FileEntry, PreloadedImage, Recipe, RecipeCondition, RecipeInitramfs,
    RecipeKernel, RecipeOverlay, RecipeUnits, SymlinkEntry,
};
pub use suite::{DebianSuite, PackageSource, PublishedKey};

use serde::de::DeserializeOwned;
use std::ops::Range;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, DeValue};

const MAX_INPUT_FILE_SIZE: u64 = 1024 * 1024;

/// Why an input file cannot be read or is invalid.
#[derive(Debug, thiserror::Error)]
pub enum SchemaError {
    #[error("{}: cannot be read", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{}:{line}: {field}: {message}", path.display())]
    Invalid {
        path: PathBuf,
        /// The first line is 1.
        line: usize,
        /// Full name of the field, such as `files[2].mode`, or `file` if the error concerns the whole file.
        field: String,
        message: String,
    },
}

/// Why a value in an input file is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValueError {
    #[error("{0:?} is not absolute: begin it with /")]
    NotAbsolute(String),
    #[error("{0:?} is not a plain path: it must not have empty parts, `.` or `..`")]
    NotPlainPath(String),
    #[error("{0:?} is not a plain file name")]
    NotFileName(String),
    #[error("{0:?} is not a valid name of an overlay: use at most 60 letters, digits, `-` and `_`")]
    InvalidOverlayName(String),
    #[error("{0:?} is not a mode: write it in octal, as in \"0644\"")]
    InvalidMode(String),
    #[error("{0:?} must be one line and not empty")]
    NotSingleLine(String),
    #[error(transparent)]
    InvalidGlob(#[from] globset::Error),
    #[error("there is no input {0:?}; the only one is \"agent\"")]
    UnknownInput(String),
    #[error("a node overwrites /{0} during its setup: use `settings` instead")]
    OverwrittenAtFirstBoot(String),
    #[error(
        "/{0} of a node is on its data partition and hides the files of the image: install them in /usr, and add a \
         line in /usr/lib/tmpfiles.d that copies or creates them"
    )]
    HiddenByDataPartition(&'static str),
    #[error("only the builder can write {0}: use `config_txt` or `cmdline`")]
    ReservedBootFile(String),
    #[error("{0:?} is not a valid name in a FAT file system")]
    InvalidFatName(String),
    #[error("{0} selects the slot to boot: only the builder and updates can set it")]
    SelectsSlot(String),
    #[error(
        "the firmware would ignore it: Debian's device trees do not have the parameters of Raspberry Pi OS"
    )]
    IgnoredByFirmware,
}

/// The text of an input file. It is kept to find the line and the field of an error.
#[derive(Clone, Debug)]
pub struct TomlDocument {
    pub path: PathBuf,
    text: String,
}

impl TomlDocument {
    pub fn read(path: &Path) -> Result<Self, SchemaError> {
        let read = || {
            let size = std::fs::metadata(path)?.len();
            if size > MAX_INPUT_FILE_SIZE {
                return Err(std::io::Error::other(format!("{size} bytes: more than {MAX_INPUT_FILE_SIZE}")));
            }
            text_file::read_text(path)
        };
        let text = read().map_err(|source| SchemaError::Read { path: path.to_owned(), source })?;
        Ok(Self { path: path.to_owned(), text })
    }

    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, SchemaError> {
        toml::from_str(&self.text)
            .map_err(|e| self.error(e.span().unwrap_or(0..0), e.message().trim().replace('\n', ", ")))
    }

    /// Validates the table `settings` in the same way as a node validates `bramble.toml`. `is_time_zone`
    /// returns whether a time zone exists.
    pub fn validate_settings(&self, is_time_zone: &dyn Fn(&str) -> bool) -> Result<(), SchemaError> {
        let problems = card_settings::parse_settings_table(&self.text, "settings", is_time_zone).problems;
        problems.into_iter().next().map_or(Ok(()), |problem| {
            let card_settings::SettingsProblem { line, field, what: message, .. } = problem;
            Err(SchemaError::Invalid { path: self.path.clone(), line, field, message })
        })
    }

    /// Creates an error about the field at `span`.
    pub fn error(&self, span: Range<usize>, message: impl std::fmt::Display) -> SchemaError {
        let line = self.text.as_bytes().iter().take(span.start).filter(|b| **b == b'\n').count() + 1;
        let field = field_name_at(&self.text, span.start).unwrap_or_else(|| "file".to_owned());
        SchemaError::Invalid { path: self.path.clone(), line, field, message: message.to_string() }
    }
}

/// Returns the full name of the field whose key or value contains the byte at `offset`.
fn field_name_at(text: &str, offset: usize) -> Option<String> {
    let (table, _) = DeTable::parse_recoverable(text);
    let mut name = String::new();
    append_table_field_name(table.get_ref(), offset, &mut name);
    (!name.is_empty()).then_some(name)
}

fn append_table_field_name(table: &DeTable<'_>, offset: usize, name: &mut String) {
    // The span of a `[header]` table is only its header, so its entries are searched as well.
    let contains_offset = |(key, value): &(&toml::Spanned<_>, &toml::Spanned<DeValue<'_>>)| {
        key.span().contains(&offset) || value_contains(value, offset)
    };
    if let Some((key, value)) = table.iter().find(contains_offset) {
        if !name.is_empty() {
            name.push('.');
        }
        name.push_str(key.get_ref());
        append_value_field_name(value.get_ref(), offset, name);
    }
}

fn value_contains(value: &toml::Spanned<DeValue<'_>>, offset: usize) -> bool {
    value.span().contains(&offset)
        || match value.get_ref() {
            DeValue::Table(table) => {
                table.iter().any(|(k, v)| k.span().contains(&offset) || value_contains(v, offset))
            }
            DeValue::Array(items) => items.iter().any(|v| value_contains(v, offset)),
            _ => false,
        }
}

fn append_value_field_name(value: &DeValue<'_>, offset: usize, name: &mut String) {
    match value {
        DeValue::Table(table) => append_table_field_name(table, offset, name),
        DeValue::Array(items) => {
            if let Some((index, item)) =
                items.iter().enumerate().find(|(_, item)| value_contains(item, offset))
            {
                name.push_str(&format!("[{index}]"));
                append_value_field_name(item.get_ref(), offset, name);
            }
        }
        _ => {}
    }
}

/// Validates an absolute path in the image. Returns it without the leading `/`, as `FileTree` stores it.
pub fn parse_image_path(path: &str) -> Result<&str, InvalidValueError> {
    let relative = path.strip_prefix('/').ok_or_else(|| InvalidValueError::NotAbsolute(path.to_owned()))?;
    validate_relative_path(relative)
}

/// Checks that a path is relative and has no `.`, `..`, empty parts or control characters.
pub fn validate_relative_path(path: &str) -> Result<&str, InvalidValueError> {
    let is_invalid =
        |part: &str| part.is_empty() || part == "." || part == ".." || part.chars().any(char::is_control);
    if path.len() > 1024 || path.split('/').any(is_invalid) {
        return Err(InvalidValueError::NotPlainPath(path.to_owned()));
    }
    Ok(path)
}

/// Parses permissions such as "0644".
pub fn parse_octal_mode(mode: &str) -> Result<u16, InvalidValueError> {
    let is_octal = (3..=4).contains(&mode.len()) && mode.bytes().all(|b| (b'0'..=b'7').contains(&b));
    is_octal
        .then(|| u16::from_str_radix(mode, 8).ok())
        .flatten()
        .ok_or_else(|| InvalidValueError::InvalidMode(mode.to_owned()))
}

#[cfg(test)]
mod tests;
