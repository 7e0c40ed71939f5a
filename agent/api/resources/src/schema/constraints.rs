//! The constraints that the schema of a custom resource puts on values: limits, patterns, and compositions
//! such as `anyOf`.

use std::sync::OnceLock;

use regex::{Regex, RegexBuilder};
use serde_json::Value;

use super::{StructuralSchema, go_regex};
use crate::encoding::json::{array_at, str_at};

/// Maximum size in bytes of a compiled regular expression.
const MAX_REGEX_SIZE: usize = 2 << 20;

/// The constraints on a value, such as `minimum`. Ranges have an optional minimum and maximum.
#[derive(Clone, Debug, Default)]
pub(crate) struct ValueConstraints {
    pub(crate) format: String,
    pub(crate) pattern: Option<SchemaPattern>,
    pub(crate) minimum: Option<NumberBound>,
    pub(crate) maximum: Option<NumberBound>,
    pub(crate) multiple_of: Option<f64>,
    pub(crate) string_length: (Option<u64>, Option<u64>),
    pub(crate) item_count: (Option<u64>, Option<u64>),
    pub(crate) property_count: (Option<u64>, Option<u64>),
    pub(crate) required: Vec<String>,
    pub(crate) allowed_values: Vec<Value>,
}
/// `minimum` or `maximum` of a number.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NumberBound {
    pub(crate) limit: f64,
    pub(crate) exclusive: bool,
}

/// The schemas in `allOf`, `anyOf`, `oneOf` and `not`.
#[derive(Clone, Debug, Default)]
pub(crate) struct SchemaComposition {
    pub(crate) all_of: Vec<StructuralSchema>,
    pub(crate) any_of: Vec<StructuralSchema>,
    pub(crate) one_of: Vec<StructuralSchema>,
    pub(crate) not: Option<StructuralSchema>,
}

/// The `pattern` of a schema. It is compiled on first use.
#[derive(Clone, Debug)]
pub(crate) struct SchemaPattern {
    pub(crate) source: String,
    compiled: OnceLock<Option<Regex>>,
}

impl SchemaPattern {
    fn new(text: &str) -> Self {
        Self { source: text.to_owned(), compiled: OnceLock::new() }
    }

    /// Compiles a regular expression of Go, with limits on its size.
    pub(crate) fn compile_regex(text: &str) -> Result<Regex, regex::Error> {
        RegexBuilder::new(&go_regex::translate_go_regex(text))
            .size_limit(MAX_REGEX_SIZE)
            .dfa_size_limit(MAX_REGEX_SIZE)
            .build()
    }

    /// Whether a string matches. An invalid expression matches everything; it was refused when the CRD was
    /// written.
    pub(crate) fn is_match(&self, value: &str) -> bool {
        let compiled_regex = self.compiled.get_or_init(|| Self::compile_regex(&self.source).ok());
        compiled_regex.as_ref().is_none_or(|regex| regex.is_match(value))
    }
}

impl ValueConstraints {
    pub(super) fn from_json(value: &Value) -> Option<Self> {
        let number = |name: &str| value.get(name).and_then(Value::as_f64);
        let count = |name: &str| value.get(name).and_then(Value::as_u64);
        let bound = |name: &str, exclusive: &str| {
            number(name).map(|limit| NumberBound {
                limit,
                exclusive: value.get(exclusive) == Some(&Value::Bool(true)),
            })
        };
        let constraints = Self {
            format: str_at(value, "/format").to_owned(),
            pattern: Some(str_at(value, "/pattern")).filter(|p| !p.is_empty()).map(SchemaPattern::new),
            minimum: bound("minimum", "exclusiveMinimum"),
            maximum: bound("maximum", "exclusiveMaximum"),
            multiple_of: number("multipleOf"),
            string_length: (count("minLength"), count("maxLength")),
            item_count: (count("minItems"), count("maxItems")),
            property_count: (count("minProperties"), count("maxProperties")),
            required: read_strings(value, "/required"),
            allowed_values: array_at(value, "/enum").to_vec(),
        };
        let is_empty = constraints.format.is_empty()
            && constraints.pattern.is_none()
            && constraints.minimum.is_none()
            && constraints.maximum.is_none()
            && constraints.multiple_of.is_none()
            && [constraints.string_length, constraints.item_count, constraints.property_count]
                .iter()
                .all(|range| *range == (None, None))
            && constraints.required.is_empty()
            && constraints.allowed_values.is_empty();
        (!is_empty).then_some(constraints)
    }
}

impl SchemaComposition {
    pub(super) fn from_json(value: &Value) -> Option<Self> {
        let schemas = |pointer: &str| {
            array_at(value, pointer).iter().map(StructuralSchema::from_json).collect::<Vec<_>>()
        };
        let not = value.get("not").filter(|v| v.is_object()).map(StructuralSchema::from_json);
        let composition =
            Self { all_of: schemas("/allOf"), any_of: schemas("/anyOf"), one_of: schemas("/oneOf"), not };
        let is_empty = composition.all_of.is_empty()
            && composition.any_of.is_empty()
            && composition.one_of.is_empty()
            && composition.not.is_none();
        (!is_empty).then_some(composition)
    }
}

fn read_strings(value: &Value, pointer: &str) -> Vec<String> {
    array_at(value, pointer).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}
