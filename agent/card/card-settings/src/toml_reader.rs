//! Reads values from the text of a `bramble.toml`, and collects all problems with their lines instead of
//! stopping at the first.
//!
//! The crate `toml` parses the text. Its support for `serde` is not used, because it reports only one problem.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use serde::Serialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::text_decoding::is_typographic;
use crate::{CardNodeSettings, ParsedSettings};

/// All valid keys differ by more edits from the keys of secrets.
pub(crate) const MAX_TYPOS: usize = 2;

/// A problem in a settings file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SettingsProblem {
    /// The number of the line, counted from 1. 0 if the problem has no line.
    pub line: usize,
    /// The full key, such as `wifi.password`. Empty if the text is not valid TOML.
    pub field: String,
    /// What is wrong, and what to write instead.
    pub what: String,
    /// The same without any text from the file, because a secret can be in the wrong place.
    #[serde(skip)]
    pub public_text: String,
}

impl std::fmt::Display for SettingsProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "line {}: ", self.line)?;
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        f.write_str(&self.what)
    }
}

/// Collects problems and secrets while a settings file is read.
#[derive(Debug)]
pub struct Diagnostics<'t> {
    text: &'t str,
    pub problems: Vec<SettingsProblem>,
    /// Byte ranges of passwords and other secrets in the text, quotes included.
    pub secret_spans: Vec<Range<usize>>,
    /// The secrets by field, such as `wifi.password`. One that is blank in the text has its value from
    /// `earlier_secrets`.
    secret_values: BTreeMap<String, String>,
    earlier_secrets: &'t BTreeMap<String, String>,
}

/// A value with its position in the text and its full key.
#[derive(Clone, Debug)]
pub struct SettingValue<T> {
    pub value: T,
    span: Range<usize>,
    field: String,
}

/// A table of the file. It remembers which keys were read, so that [`TableReader::report_unknown_keys`] can
/// report the others.
#[derive(Debug)]
pub struct TableReader<'a, 't> {
    name: String,
    header_span: Range<usize>,
    table: &'a DeTable<'t>,
    known_keys: Vec<&'static str>,
}

impl<'t> Diagnostics<'t> {
    /// Parses the text. Invalid TOML is reported as a problem, and the rest of the file can still be read.
    pub fn parse(
        text: &'t str,
        earlier_secrets: &'t BTreeMap<String, String>,
    ) -> (Self, Spanned<DeTable<'t>>) {
        let (table, errors) = DeTable::parse_recoverable(text);
        let mut diagnostics = Self {
            text,
            problems: Vec::new(),
            secret_spans: Vec::new(),
            secret_values: BTreeMap::new(),
            earlier_secrets,
        };
        for error in errors {
            let span = error.span().unwrap_or(0..0);
            let first = text.get(span.start..).and_then(|rest| rest.chars().next());
            let message = match first.filter(|first| is_typographic(*first)) {
                Some(first) => format!("{first} is a typographic character: write plain quotes and spaces"),
                None => error.message().replace('\n', "; "),
            };
            let public_text = "the line is not valid TOML: check its quotes and brackets";
            diagnostics.add_problem(&span, "", message, public_text.to_owned());
        }
        (diagnostics, table)
    }

    fn add_problem(&mut self, span: &Range<usize>, field: &str, what: String, public_text: String) {
        let before = self.text.get(..span.start).unwrap_or(self.text);
        let line = before.bytes().filter(|byte| *byte == b'\n').count() + 1;
        self.problems.push(SettingsProblem { line, field: field.to_owned(), what, public_text });
    }

    /// Only a constant message becomes public, because a formatted message can quote the value.
    fn report_at(&mut self, span: &Range<usize>, field: &str, message: Cow<'static, str>) {
        let explanation =
            if let Cow::Borrowed(text) = message { text } else { "has a value that is not valid" };
        self.add_problem(
            span,
            field,
            message.into_owned(),
            format!("{}: {explanation}", public_field(field)),
        );
    }

    pub fn report<T>(&mut self, value: &SettingValue<T>, message: impl Into<Cow<'static, str>>) {
        self.report_at(&value.span, &value.field, message.into());
    }

    pub fn into_parsed_settings(self, settings: CardNodeSettings) -> ParsedSettings {
        let Self { mut problems, secret_spans, secret_values, .. } = self;
        problems.sort_by_key(|problem| problem.line);
        ParsedSettings { settings, problems, secret_spans, secret_values }
    }

    /// Records that a value is secret. A blank one, which first boot removed from the file, gets its earlier
    /// value.
    pub fn record_secret(&mut self, mut secret: SettingValue<String>) -> SettingValue<String> {
        if !secret.value.is_empty() {
            self.secret_spans.push(secret.span.clone());
        } else if let Some(earlier_value) = self.earlier_secrets.get(&secret.field) {
            secret.value.clone_from(earlier_value);
        }
        if !secret.value.is_empty() {
            self.secret_values.insert(secret.field.clone(), secret.value.clone());
        }
        secret
    }
}

impl<'a, 't> TableReader<'a, 't> {
    /// Returns the top-level table of the file.
    pub fn root(table: &'a Spanned<DeTable<'t>>) -> Self {
        Self { name: String::new(), header_span: 0..0, table: table.get_ref(), known_keys: Vec::new() }
    }

    fn full_key(&self, key: &str) -> String {
        if self.name.is_empty() { key.to_owned() } else { format!("{}.{key}", self.name) }
    }

    fn read_known_key<T>(
        &mut self,
        diagnostics: &mut Diagnostics<'_>,
        key: &'static str,
        expected_type: &str,
        read: impl Fn(&'a DeValue<'t>) -> Option<T>,
    ) -> Option<SettingValue<T>> {
        self.known_keys.push(key);
        self.read_key(diagnostics, key, expected_type, read)
    }

    fn read_key<T>(
        &self,
        diagnostics: &mut Diagnostics<'_>,
        key: &str,
        expected_type: &str,
        read: impl Fn(&'a DeValue<'t>) -> Option<T>,
    ) -> Option<SettingValue<T>> {
        let value = self.table.get(key)?;
        let (span, field) = (value.span(), self.full_key(key));
        match read(value.get_ref()) {
            Some(value) => Some(SettingValue { value, span, field }),
            None => {
                let message = format!("must be {expected_type}, not {}", value.get_ref().type_str());
                let public_text = format!("{}: {message}", public_field(&field));
                diagnostics.add_problem(&span, &field, message, public_text);
                None
            }
        }
    }

    pub fn read_string(
        &mut self,
        diagnostics: &mut Diagnostics<'_>,
        key: &'static str,
    ) -> Option<SettingValue<String>> {
        self.read_known_key(diagnostics, key, "a text in quotes", |value| value.as_str().map(str::to_owned))
    }

    /// Like [`Self::read_string`], but also finds a misspelt key, so that its secret can leave the file.
    pub fn read_secret_string(
        &mut self,
        diagnostics: &mut Diagnostics<'_>,
        key: &'static str,
    ) -> Option<SettingValue<String>> {
        let typed_key = self.find_spelling(key)?;
        let secret = self.read_string_of_user_key(diagnostics, typed_key)?;
        Some(SettingValue { field: self.full_key(key), ..secret })
    }

    /// Like [`Self::read_table`], but also finds a misspelt key, so that the table's secrets can leave the file.
    pub fn read_table_with_secrets(
        &mut self,
        diagnostics: &mut Diagnostics<'_>,
        key: &'static str,
    ) -> Option<Self> {
        let typed_key = self.find_spelling(key)?;
        let table = self.read_table_of_user_key(diagnostics, typed_key)?;
        Some(Self { name: self.full_key(key), ..table })
    }

    /// Returns the key as the file spells it. [`Self::report_unknown_keys`] still reports a misspelt one.
    fn find_spelling(&mut self, key: &'static str) -> Option<&'a str> {
        self.known_keys.push(key);
        let typos = |typed: &str| strsim::damerau_levenshtein(key, &typed.to_lowercase());
        let typed_keys = self.table.keys().map(|typed| typed.get_ref().as_ref());
        typed_keys.filter(|typed| typos(typed) <= MAX_TYPOS).min_by_key(|typed| (*typed != key, typos(typed)))
    }

    /// Reads a string whose key is up to the user, such as a label.
    pub fn read_string_of_user_key(
        &self,
        diagnostics: &mut Diagnostics<'_>,
        key: &str,
    ) -> Option<SettingValue<String>> {
        self.read_key(diagnostics, key, "a text in quotes", |value| value.as_str().map(str::to_owned))
    }

    pub fn read_bool(
        &mut self,
        diagnostics: &mut Diagnostics<'_>,
        key: &'static str,
    ) -> Option<SettingValue<bool>> {
        self.read_known_key(diagnostics, key, "true or false", DeValue::as_bool)
    }

    /// Reads a list of strings. A single string counts as a list.
    pub fn read_strings(
        &mut self,
        diagnostics: &mut Diagnostics<'_>,
        key: &'static str,
    ) -> Vec<SettingValue<String>> {
        let list = self.read_known_key(diagnostics, key, "a list of texts in quotes", |value| match value {
            DeValue::String(text) => Some(vec![(text.to_string(), None)]),
            DeValue::Array(array) => array
                .iter()
                .map(|item| Some((item.get_ref().as_str()?.to_owned(), Some(item.span()))))
                .collect(),
            _ => None,
        });
        let Some(SettingValue { value, span, field }) = list else { return Vec::new() };
        value
            .into_iter()
            .map(|(value, item_span)| SettingValue {
                value,
                span: item_span.unwrap_or_else(|| span.clone()),
                field: field.clone(),
            })
            .collect()
    }

    /// Reads a list of whole numbers. A single number counts as a list.
    pub fn read_integers(
        &mut self,
        diagnostics: &mut Diagnostics<'_>,
        key: &'static str,
    ) -> Option<SettingValue<Vec<i64>>> {
        let to_integer = |value: &DeValue<'_>| {
            let integer = value.as_integer()?;
            i64::from_str_radix(integer.as_str(), integer.radix()).ok()
        };
        self.read_known_key(diagnostics, key, "a list of numbers", |value| match value {
            DeValue::Array(array) => array.iter().map(|item| to_integer(item.get_ref())).collect(),
            _ => to_integer(value).map(|number| vec![number]),
        })
    }

    pub fn read_table(&mut self, diagnostics: &mut Diagnostics<'_>, key: &'static str) -> Option<Self> {
        self.known_keys.push(key);
        self.read_table_of_user_key(diagnostics, key)
    }

    /// Reads a table whose key is up to the user, such as a registry.
    pub fn read_table_of_user_key(&self, diagnostics: &mut Diagnostics<'_>, key: &str) -> Option<Self> {
        let table_value = self.read_key(diagnostics, key, "a table", DeValue::as_table)?;
        let header = self.table.get_key_value(key).map_or(table_value.span.clone(), |(key, _)| key.span());
        Some(Self {
            name: table_value.field,
            header_span: header,
            table: table_value.value,
            known_keys: Vec::new(),
        })
    }

    pub fn has_key(&self, key: &str) -> bool {
        self.table.get(key).is_some()
    }

    pub fn keys(&self) -> impl Iterator<Item = SettingValue<String>> {
        self.table.keys().map(|key| SettingValue {
            value: key.get_ref().to_string(),
            span: key.span(),
            field: self.full_key(key.get_ref()),
        })
    }

    pub fn report_missing_key(&self, diagnostics: &mut Diagnostics<'_>, key: &str, message: &'static str) {
        diagnostics.report_at(&self.header_span, &self.full_key(key), message.into());
    }

    /// Reports the keys of this table that were not read.
    pub fn report_unknown_keys(self, diagnostics: &mut Diagnostics<'_>) {
        let unknown_keys: Vec<_> =
            self.keys().filter(|key| !self.known_keys.contains(&key.value.as_str())).collect();
        for key in unknown_keys {
            let message = format!("is not a valid key; valid keys: {}", self.known_keys.join(", "));
            let public_text = format!("the name {message}");
            diagnostics.add_problem(&key.span, &key.field, message, public_text);
        }
    }
}

/// Leaves out the keys that the user chooses.
fn public_field(field: &str) -> &str {
    ["labels", "registries"].into_iter().find(|table| field.starts_with(table)).unwrap_or(field)
}

/// Replaces each secret in the text by an empty string and spaces. The length stays the same, so that the
/// file can be overwritten in place and no copy of a secret remains in free blocks of the card.
#[must_use]
pub fn blank_secrets(text: &str, secret_spans: &[Range<usize>]) -> String {
    let mut bytes = text.as_bytes().to_vec();
    for span in secret_spans {
        let Some(value) = bytes.get_mut(span.clone()).filter(|value| value.len() >= 2) else { continue };
        value.fill(b' ');
        value[..2].copy_from_slice(b"\"\"");
    }
    // Spans cover whole values, so the result is valid UTF-8.
    String::from_utf8(bytes).unwrap_or_default()
}

/// Reports a problem with a value and returns `None`.
pub(crate) fn reject_value<T, U>(
    diagnostics: &mut Diagnostics<'_>,
    value: &SettingValue<T>,
    message: impl Into<Cow<'static, str>>,
) -> Option<U> {
    diagnostics.report(value, message);
    None
}
