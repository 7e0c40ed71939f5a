//! Parses and evaluates field selectors, such as `metadata.name=x,status.phase!=Running`.
//!
//! The syntax and the error messages have to be upstream's, so no crate is used.

use serde_json::Value;

use crate::KindDescriptor;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseFieldSelectorError {
    /// A term is not `field=value`, `field==value` or `field!=value`.
    #[error("invalid selector: '{selector}'; can't understand '{term}'")]
    InvalidTerm { selector: String, term: String },
    /// Objects of this kind cannot be selected by this field.
    #[error("field label not supported: {0}")]
    UnsupportedField(String),
    /// The value has an invalid escape sequence or an unescaped `=`.
    #[error("invalid field selector: invalid escape sequence in '{0}'")]
    InvalidEscape(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct FieldRequirement {
    field: String,
    /// JSON pointers to the field. The first one that has a value counts.
    pointers: Vec<String>,
    is_equal: bool,
    value: String,
}

/// A field selector: an object matches if it meets all requirements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    requirements: Vec<FieldRequirement>,
}

impl FieldSelector {
    /// Parses a selector for objects of this kind.
    pub fn parse(text: &str, kind: &KindDescriptor) -> Result<Self, ParseFieldSelectorError> {
        let mut terms = Vec::new();
        for term in split_at_unescaped_commas(text).into_iter().filter(|t| !t.is_empty()) {
            let (field, is_equal, value) = split_comparison(term).ok_or_else(|| {
                ParseFieldSelectorError::InvalidTerm { selector: text.to_owned(), term: term.to_owned() }
            })?;
            let value = unescape_value(value)
                .ok_or_else(|| ParseFieldSelectorError::InvalidEscape(value.to_owned()))?;
            let pointers: Vec<String> = field_pointers(field, kind).into_iter().map(str::to_owned).collect();
            if pointers.is_empty() {
                return Err(ParseFieldSelectorError::UnsupportedField(field.to_owned()));
            }
            terms.push(FieldRequirement { field: field.to_owned(), pointers, is_equal, value });
        }
        Ok(Self { requirements: terms })
    }

    /// Whether the selector has no requirements and so matches every object.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty()
    }

    /// Returns the value that a field must equal. A list request with `metadata.name=x` uses it to read only
    /// one object.
    pub fn required_field_value(&self, field: &str) -> Option<&str> {
        self.requirements.iter().find(|t| t.is_equal && t.field == field).map(|t| t.value.as_str())
    }

    /// Returns the JSON pointers of all fields that the selector compares.
    pub fn json_pointers(&self) -> impl Iterator<Item = &str> {
        self.requirements.iter().flat_map(|term| &term.pointers).map(String::as_str)
    }

    pub fn matches(&self, object: &Value) -> bool {
        self.requirements.iter().all(|term| {
            let has_value = |value: &&Value| !value.is_null() && *value != "";
            let field_value =
                match term.pointers.iter().filter_map(|pointer| object.pointer(pointer)).find(has_value) {
                    Some(Value::String(s)) => s.clone(),
                    None => absent_field_value(&term.field).to_owned(),
                    Some(other) => other.to_string(),
                };
            (field_value == term.value) == term.is_equal
        })
    }
}

/// Returns the value that an absent field has in comparisons: upstream's zero value for booleans and
/// counters, otherwise an empty text.
fn absent_field_value(field: &str) -> &'static str {
    match field {
        "spec.unschedulable" | "spec.hostNetwork" => "false",
        "status.replicas" | "status.successful" => "0",
        _ => "",
    }
}

fn field_pointers<'a>(field: &str, kind: &'a KindDescriptor) -> Vec<&'a str> {
    match field {
        "metadata.name" => vec!["/metadata/name"],
        "metadata.namespace" => vec!["/metadata/namespace"],
        _ => kind
            .selectable_fields
            .iter()
            .filter(|(name, _)| *name == field)
            .map(|(_, pointer)| pointer.as_ref())
            .collect(),
    }
}

/// Splits a selector at each comma that is not escaped by a backslash.
fn split_at_unescaped_commas(text: &str) -> Vec<&str> {
    let (mut parts, mut start, mut is_escaped) = (Vec::new(), 0, false);
    for (i, byte) in text.bytes().enumerate() {
        if byte == b',' && !is_escaped {
            parts.push(&text[start..i]);
            start = i + 1;
        }
        is_escaped = byte == b'\\' && !is_escaped;
    }
    parts.push(&text[start..]);
    parts
}

fn split_comparison(term: &str) -> Option<(&str, bool, &str)> {
    let operator_index = term.find('=')?;
    if let Some(field) = term[..operator_index].strip_suffix('!') {
        return Some((field, false, &term[operator_index + 1..]));
    }
    let value = &term[operator_index + 1..];
    Some((&term[..operator_index], true, value.strip_prefix('=').unwrap_or(value)))
}

fn unescape_value(value: &str) -> Option<String> {
    let mut output = String::with_capacity(value.len());
    let mut chars = value.chars();
    while let Some(c) = chars.next() {
        match c {
            '\\' => output.push(chars.next().filter(|c| matches!(c, '\\' | ',' | '='))?),
            ',' | '=' => return None,
            c => output.push(c),
        }
    }
    Some(output)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pod_descriptor() -> &'static KindDescriptor {
        crate::find_builtin_by_resource("", "v1", "pods").expect("pods")
    }

    #[test]
    fn field_selectors_match_objects() {
        let pod = json!({"metadata": {"name": "a", "namespace": "n"}, "spec": {"nodeName": "pi"}});
        for (selector, expected) in [
            ("", true),
            ("metadata.name=a", true),
            ("metadata.name==a,spec.nodeName!=pi", false),
            ("spec.nodeName=pi,status.phase=", true),
            ("spec.hostNetwork=false", true),
            ("metadata.name=b", false),
        ] {
            let field_selector = FieldSelector::parse(selector, pod_descriptor()).expect(selector);
            assert_eq!(field_selector.matches(&pod), expected, "{selector}");
        }
        let field_selector = FieldSelector::parse("metadata.name=a", pod_descriptor()).expect("selector");
        assert_eq!(field_selector.required_field_value("metadata.name"), Some("a"));
    }

    #[test]
    fn unsupported_fields_and_missing_operators_are_rejected() {
        let error = FieldSelector::parse("spec.x=1", pod_descriptor()).expect_err("unsupported");
        assert_eq!(error.to_string(), "field label not supported: spec.x");
        let error = FieldSelector::parse("metadata.name", pod_descriptor()).expect_err("no operator");
        assert_eq!(error.to_string(), "invalid selector: 'metadata.name'; can't understand 'metadata.name'");
    }

    #[test]
    fn escaped_commas_are_part_of_the_value() {
        let selector = FieldSelector::parse(r"metadata.name=a\,b", pod_descriptor()).expect("selector");
        assert_eq!(selector.required_field_value("metadata.name"), Some("a,b"));
        assert!(FieldSelector::parse(r"metadata.name=a\b", pod_descriptor()).is_err());
    }

    proptest::proptest! {
        #[test]
        fn parsing_a_field_selector_never_panics(text in ".{0,60}") {
            let _ = FieldSelector::parse(&text, pod_descriptor());
        }
    }
}
