//! Builds JSON values from the events of the YAML parser: expands aliases and merge keys within the limits.

use std::borrow::Cow;
use std::collections::HashMap;
use std::mem;

use serde_json::{Map, Value};
use serde_saphyr::granit_parser::{Event, Marker, Options, Parser, ScanError, StrInput};

use super::lenient_syntax::rewrite_lenient_form;
use super::scalar::{is_ambiguous_scalar, resolve_scalar};
use super::{DuplicateKey, YamlDocument, YamlError, YamlLimits};

/// The estimated memory of a value without its text. Growing vectors and maps allocate up to twice what they use.
const NODE_BYTES: usize = 2 * size_of::<Value>();
/// Limits the length of messages.
const MAX_DUPLICATE_KEYS: usize = 16;
/// A text is parsed again after each rewrite of a lenient form, until this many bytes were parsed.
const MAX_REPARSED_BYTES: usize = 4 << 20;
const MERGE_KEY: &str = "<<";

/// Whether a block scalar ends with a line feed if the text ends without one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FinalLineFeed {
    /// As kubectl reads files.
    Added,
    /// As the API server and the kubelet read them.
    AsWritten,
}

/// What values such as `yes` and `0644` become, which are strings in YAML 1.2. Keys are the same in both cases.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AmbiguousScalars {
    Typed,
    AsWritten,
}

/// A value with the size that each alias of it adds.
#[derive(Clone)]
struct AnchoredValue {
    value: Value,
    memory_bytes: usize,
    depth: usize,
}

/// Returns the documents of a text. Nothing follows an error.
pub(super) fn compose_documents(
    text: &str,
    limits: YamlLimits,
    final_line_feed: FinalLineFeed,
    ambiguous_scalars: AmbiguousScalars,
) -> Vec<Result<YamlDocument, YamlError>> {
    let (mut text, mut reparsed_bytes) = (Cow::Borrowed(text), 0);
    loop {
        let mut composer = Composer::new(&text, limits, final_line_feed, ambiguous_scalars);
        let documents = composer.by_ref().collect();
        let syntax_error = composer.syntax_error.take().filter(|_| reparsed_bytes < MAX_REPARSED_BYTES);
        drop(composer);
        match syntax_error.and_then(|error| rewrite_lenient_form(&text, &error)) {
            Some(new_text) => text = Cow::Owned(new_text),
            None => return documents,
        }
        reparsed_bytes += text.len();
    }
}

/// Yields the documents of a text. Ends after an error.
struct Composer<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// The start of the last event.
    position: Marker,
    limits: YamlLimits,
    used_bytes: usize,
    anchors: HashMap<usize, AnchoredValue>,
    duplicate_keys: Vec<DuplicateKey>,
    ambiguous_scalars: AmbiguousScalars,
    has_ambiguous_scalars: bool,
    has_failed: bool,
    syntax_error: Option<ScanError>,
}

impl<'a> Composer<'a> {
    fn new(
        text: &'a str,
        limits: YamlLimits,
        final_line_feed: FinalLineFeed,
        ambiguous_scalars: AmbiguousScalars,
    ) -> Self {
        let mut options = Options::default();
        options.block_scalar_eof_without_line_feed = final_line_feed == FinalLineFeed::AsWritten;
        Self {
            parser: Parser::new_from_str_with_options(text, options),
            position: Marker::new(0, 1, 0),
            limits,
            used_bytes: 0,
            anchors: HashMap::new(),
            duplicate_keys: Vec::new(),
            ambiguous_scalars,
            has_ambiguous_scalars: false,
            has_failed: false,
            syntax_error: None,
        }
    }

    fn error(&self, problem: impl ToString) -> YamlError {
        error_at(&self.position, problem.to_string())
    }

    fn next_event(&mut self) -> Result<Option<Event<'a>>, YamlError> {
        let event = self.parser.next_event().transpose();
        let event = event
            .inspect_err(|error| self.syntax_error = Some(error.clone()))
            .map_err(|error| error_at(error.marker(), error.info()))?;
        Ok(event.map(|(event, span)| {
            self.position = span.start;
            event
        }))
    }

    /// Returns the start of the next node in a sequence or mapping, or `None` at its end.
    fn next_child(&mut self) -> Result<Option<Event<'a>>, YamlError> {
        Ok(self.next_event()?.filter(Event::is_node))
    }

    fn next_document(&mut self) -> Result<Option<YamlDocument>, YamlError> {
        while let Some(event) = self.next_event()? {
            if event.is_node() {
                let value = self.compose_node(event, 0)?;
                self.anchors.clear();
                return Ok(Some(YamlDocument {
                    value,
                    duplicate_keys: mem::take(&mut self.duplicate_keys),
                    value_as_written: Value::Null,
                    has_ambiguous_scalars: mem::take(&mut self.has_ambiguous_scalars),
                }));
            }
        }
        Ok(None)
    }

    fn reserve_memory(&mut self, bytes: usize) -> Result<(), YamlError> {
        self.used_bytes = self.used_bytes.saturating_add(bytes);
        if self.used_bytes > self.limits.memory_bytes {
            return Err(self.error("the document is too large"));
        }
        Ok(())
    }

    fn check_depth(&self, depth: usize) -> Result<(), YamlError> {
        if depth > self.limits.depth {
            return Err(self.error(format!("the document nests deeper than {} levels", self.limits.depth)));
        }
        Ok(())
    }

    /// Builds the node that begins with `event`. `depth` is the number of sequences and mappings around it.
    fn compose_node(&mut self, event: Event<'a>, depth: usize) -> Result<Value, YamlError> {
        let (anchor_id, used_bytes_before) = (event.anchor_id(), self.used_bytes);
        self.reserve_memory(NODE_BYTES)?;
        let value = match event {
            Event::Scalar { value, style, tag, .. } => {
                self.reserve_memory(value.len())?;
                let tag = tag.map(|tag| {
                    tag.suffix_in_namespace("tag:yaml.org,2002:").unwrap_or_default().into_owned()
                });
                let resolved = resolve_scalar(&value, style.is_plain(), tag.as_deref());
                let resolved = resolved.map_err(|error| self.error(error))?;
                let is_ambiguous = tag.is_none() && is_ambiguous_scalar(&value, &resolved);
                self.has_ambiguous_scalars |= is_ambiguous;
                if is_ambiguous && self.ambiguous_scalars == AmbiguousScalars::AsWritten {
                    Value::String(value.to_string())
                } else {
                    resolved
                }
            }
            Event::SequenceStart { .. } => self.compose_sequence(depth + 1)?,
            Event::MappingStart { .. } => self.compose_mapping(depth + 1)?,
            Event::Alias { anchor_id, .. } => self.expand_alias(anchor_id, depth)?,
            _ => return Err(self.error("expected a value")),
        };
        if let Some(id) = anchor_id {
            let memory_bytes = self.used_bytes - used_bytes_before;
            self.reserve_memory(memory_bytes)?;
            self.anchors
                .insert(id, AnchoredValue { value: value.clone(), memory_bytes, depth: depth_of(&value) });
        }
        Ok(value)
    }

    fn expand_alias(&mut self, anchor_id: usize, depth: usize) -> Result<Value, YamlError> {
        let anchored = self.anchors.get(&anchor_id).cloned();
        let anchored = anchored.ok_or_else(|| self.error("the value of an anchor contains itself"))?;
        self.check_depth(depth + anchored.depth)?;
        self.reserve_memory(anchored.memory_bytes)?;
        Ok(anchored.value)
    }

    fn compose_sequence(&mut self, depth: usize) -> Result<Value, YamlError> {
        self.check_depth(depth)?;
        let mut items = Vec::new();
        while let Some(event) = self.next_child()? {
            items.push(self.compose_node(event, depth)?);
        }
        Ok(items.into())
    }

    fn compose_mapping(&mut self, depth: usize) -> Result<Value, YamlError> {
        self.check_depth(depth)?;
        let mut fields = Map::new();
        // The keys that a merge has set. To override one is not a mistake.
        let mut merged_fields = Map::new();
        while let Some(key_event) = self.next_child()? {
            let line = self.position.line();
            let is_merge = is_merge_key(&key_event);
            let name = self.compose_key(key_event, depth)?;
            let value_event = self.next_child()?.ok_or_else(|| self.error("expected a value"))?;
            let value = self.compose_node(value_event, depth)?;
            if is_merge {
                // Unlike in the specification, a merge also replaces the keys before it.
                for (name, value) in self.fields_to_merge(value)? {
                    fields.remove(&name);
                    merged_fields.insert(name, value);
                }
                continue;
            }
            if fields.contains_key(&name) && self.duplicate_keys.len() < MAX_DUPLICATE_KEYS {
                self.duplicate_keys.push(DuplicateKey { line, name: name.clone() });
            }
            fields.insert(name, value);
        }
        if merged_fields.is_empty() {
            return Ok(fields.into());
        }
        merged_fields.extend(fields);
        Ok(merged_fields.into())
    }

    fn compose_key(&mut self, event: Event<'a>, depth: usize) -> Result<String, YamlError> {
        let mode_of_values = mem::replace(&mut self.ambiguous_scalars, AmbiguousScalars::Typed);
        let key = self.compose_node(event, depth);
        self.ambiguous_scalars = mode_of_values;
        match key? {
            Value::String(name) => Ok(name),
            key @ (Value::Bool(_) | Value::Number(_)) => Ok(key.to_string()),
            _ => Err(self.error("a key must be a string, a number or a boolean")),
        }
    }

    /// Returns the fields of a mapping, or of a sequence of mappings, in which the first value of a key counts.
    fn fields_to_merge(&self, value: Value) -> Result<Map<String, Value>, YamlError> {
        let mappings = match value {
            Value::Array(items) => items,
            other => vec![other],
        };
        let mut all_fields = Map::new();
        for mapping in mappings.into_iter().rev() {
            let Value::Object(fields) = mapping else {
                return Err(self.error("the value of << must be a mapping or a sequence of mappings"));
            };
            all_fields.extend(fields);
        }
        Ok(all_fields)
    }
}

impl Iterator for Composer<'_> {
    type Item = Result<YamlDocument, YamlError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_failed {
            return None;
        }
        let result = self.next_document();
        self.has_failed = result.is_err();
        result.transpose()
    }
}

fn error_at(position: &Marker, problem: String) -> YamlError {
    YamlError::Invalid { line: position.line(), column: position.col() + 1, problem }
}

fn is_merge_key(event: &Event<'_>) -> bool {
    let Event::Scalar { value, style, tag, .. } = event else { return false };
    value == MERGE_KEY && tag.as_ref().map_or(style.is_plain(), |tag| tag.suffix().ends_with("merge"))
}

/// Returns the levels of sequences and mappings in a value.
fn depth_of(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth_of).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth_of).max().unwrap_or(0),
        _ => 0,
    }
}
