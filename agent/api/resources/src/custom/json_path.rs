//! JSONPath as in printer columns: fields, indices, slices, `[*]`, `..` and simple filters.
//!
//! The crate `jsonpath-rust` does not read the dialect of Kubernetes.

use serde_json::Value;

const MAX_PATH_STEPS: usize = 64;
/// Maximum number of values that a path selects.
const MAX_SELECTED_VALUES: usize = 1000;

/// A parsed JSONPath expression.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath(Vec<JsonPathStep>);

#[derive(Clone, Debug, PartialEq)]
enum JsonPathStep {
    Field(String),
    /// `[start:end:step]`. Negative positions count from the end of the list.
    Slice(i64, Option<i64>, usize),
    /// `[a,b]`: the results of all steps.
    Union(Vec<JsonPathStep>),
    Wildcard,
    /// `..`: the value itself and everything inside it.
    RecursiveDescent,
    FilterByComparison {
        path: JsonPath,
        operator: ComparisonOperator,
        value: Value,
    },
    FilterByExistence(JsonPath),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ComparisonOperator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

impl JsonPath {
    /// Parses a path such as `.status.conditions[?(@.type=="Ready")].status`. `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let mut steps = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            if steps.len() == MAX_PATH_STEPS {
                return None;
            }
            let (step, next_rest) = if let Some(tail) = rest.strip_prefix('.') {
                if tail.is_empty() || tail.starts_with('[') {
                    rest = tail;
                    continue;
                }
                if tail.starts_with('.') {
                    (JsonPathStep::RecursiveDescent, tail)
                } else {
                    parse_field(tail)?
                }
            } else {
                parse_brackets(rest.strip_prefix('[')?)?
            };
            steps.push(step);
            rest = next_rest;
        }
        Some(Self(steps))
    }

    /// Returns all values that the path selects.
    pub fn select_values<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        let mut values = vec![value];
        for step in &self.0 {
            values = values
                .into_iter()
                .flat_map(|value| step.select_values(value))
                .take(MAX_SELECTED_VALUES)
                .collect();
        }
        values
    }
}

impl JsonPathStep {
    fn select_values<'a>(&self, value: &'a Value) -> Vec<&'a Value> {
        let items = || value.as_array().map(Vec::as_slice).unwrap_or_default();
        match self {
            Self::Field(name) => value.get(name).into_iter().collect(),
            Self::Slice(start, end, step) => {
                let length = i64::try_from(items().len()).unwrap_or(0);
                let clamp_index = |index: i64| {
                    if index < 0 { index.saturating_add(length) } else { index }.clamp(0, length)
                };
                let to_list_index = |index: i64| usize::try_from(clamp_index(index)).unwrap_or(0);
                let range = to_list_index(*start)..end.map_or(items().len(), to_list_index);
                items().get(range).unwrap_or_default().iter().step_by(*step).collect()
            }
            Self::Union(steps) => steps.iter().flat_map(|step| step.select_values(value)).collect(),
            Self::RecursiveDescent => collect_descendants(value),
            Self::Wildcard => match value {
                Value::Object(fields) => fields.values().collect(),
                _ => items().iter().collect(),
            },
            Self::FilterByExistence(path) => {
                items().iter().filter(|item| !path.select_values(item).is_empty()).collect()
            }
            Self::FilterByComparison { path, operator, value } => items()
                .iter()
                .filter(|item| path.select_values(item).first().is_some_and(|v| operator.matches(v, value)))
                .collect(),
        }
    }
}

impl ComparisonOperator {
    fn matches(self, a: &Value, b: &Value) -> bool {
        use std::cmp::Ordering;
        let order = match (a, b) {
            (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
            (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
            _ => match (a.as_f64(), b.as_f64()) {
                (Some(a), Some(b)) => a.partial_cmp(&b),
                _ => None,
            },
        };
        match (self, order) {
            (Self::NotEqual, order) => order != Some(Ordering::Equal),
            (_, None) => false,
            (Self::Equal, Some(order)) => order == Ordering::Equal,
            (Self::Less, Some(order)) => order == Ordering::Less,
            (Self::LessOrEqual, Some(order)) => order != Ordering::Greater,
            (Self::Greater, Some(order)) => order == Ordering::Greater,
            (Self::GreaterOrEqual, Some(order)) => order != Ordering::Less,
        }
    }
}

/// Returns a value and everything inside it, parents before children.
fn collect_descendants(value: &Value) -> Vec<&Value> {
    let (mut descendants, mut pending) = (Vec::new(), vec![value]);
    while let Some(value) = pending.pop().filter(|_| descendants.len() < MAX_SELECTED_VALUES) {
        descendants.push(value);
        match value {
            Value::Array(items) => pending.extend(items.iter().rev()),
            Value::Object(fields) => pending.extend(fields.values().rev()),
            _ => {}
        }
    }
    descendants
}

/// Parses a field name after a dot. A backslash escapes the next character.
fn parse_field(text: &str) -> Option<(JsonPathStep, &str)> {
    let mut name = String::new();
    let mut chars = text.char_indices();
    let mut end = text.len();
    while let Some((offset, c)) = chars.next() {
        match c {
            '\\' => name.extend(chars.next().map(|(_, c)| c)),
            '.' | '[' => {
                end = offset;
                break;
            }
            '*' if name.is_empty() => return Some((JsonPathStep::Wildcard, &text[offset + 1..])),
            c if c.is_whitespace() || "]()@?{}'\"=<>!,|&".contains(c) => return None,
            c => name.push(c),
        }
    }
    Some((JsonPathStep::Field(name), &text[end..]))
}

/// Parses what follows an opening bracket: a filter, a quoted name, a slice or indices.
fn parse_brackets(text: &str) -> Option<(JsonPathStep, &str)> {
    if let Some(filter) = text.strip_prefix("?(") {
        let end = filter.find(")]")?;
        return Some((parse_filter(filter[..end].trim())?, &filter[end + 2..]));
    }
    if let Some(quote) = text.chars().next().filter(|c| matches!(c, '\'' | '"')) {
        let quoted_text = &text[1..];
        let end = quoted_text.find(&format!("{quote}]"))?;
        let name = quoted_text[..end].replace('\\', "");
        return Some((JsonPathStep::Field(name), &quoted_text[end + 2..]));
    }
    let end = text.find(']')?;
    let (content, rest) = (text[..end].trim(), &text[end + 1..]);
    if content == "*" {
        return Some((JsonPathStep::Wildcard, rest));
    }
    let mut steps = content.split(',').map(parse_slice).collect::<Option<Vec<_>>>()?;
    Some((if steps.len() == 1 { steps.remove(0) } else { JsonPathStep::Union(steps) }, rest))
}

/// Parses an index or slice: `1`, `-1`, `1:3`, `-2:`, `::2`.
fn parse_slice(text: &str) -> Option<JsonPathStep> {
    let mut parts = text.split(':').map(|part| match part.trim() {
        "" => Some(None),
        part => part.parse::<i64>().ok().map(Some),
    });
    let start = parts.next()??;
    let Some(end) = parts.next() else {
        let index = start?;
        return Some(JsonPathStep::Slice(index, index.checked_add(1).filter(|next| *next != 0), 1));
    };
    let step = parts.next().unwrap_or(Some(None))?.unwrap_or(1);
    let step = usize::try_from(step).ok().filter(|step| *step > 0 && parts.next().is_none());
    Some(JsonPathStep::Slice(start.unwrap_or(0), end?, step?))
}

fn parse_filter(text: &str) -> Option<JsonPathStep> {
    const OPERATORS: [(&str, ComparisonOperator); 6] = [
        ("==", ComparisonOperator::Equal),
        ("!=", ComparisonOperator::NotEqual),
        ("<=", ComparisonOperator::LessOrEqual),
        (">=", ComparisonOperator::GreaterOrEqual),
        ("<", ComparisonOperator::Less),
        (">", ComparisonOperator::Greater),
    ];
    let operators =
        OPERATORS.iter().filter_map(|(symbol, operator)| Some((text.find(symbol)?, *symbol, *operator)));
    // The leftmost operator. `<=` is preferred to `<` at the same position.
    let first_operator =
        operators.min_by_key(|(offset, symbol, _)| (*offset, std::cmp::Reverse(symbol.len())));
    let path = |text: &str| JsonPath::parse(text.trim().strip_prefix('@')?);
    let Some((offset, symbol, operator)) = first_operator else {
        return Some(JsonPathStep::FilterByExistence(path(text)?));
    };
    let value = text[offset + symbol.len()..].trim();
    let unquote = |quote: char| value.strip_prefix(quote).and_then(|v| v.strip_suffix(quote));
    let value = match unquote('"').or_else(|| unquote('\'')) {
        Some(text) => Value::from(text),
        None => serde_json::from_str(value).ok()?,
    };
    Some(JsonPathStep::FilterByComparison { path: path(&text[..offset])?, operator, value })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn find_values(path: &str) -> Vec<Value> {
        let object = json!({"spec": {"list": [1, 2, 3], "a.b": "dotted", "labels": {"x.y/z": "label"}},
            "status": {"conditions": [{"type": "Ready", "status": "True", "n": 3}, {"type": "Other"}]}});
        JsonPath::parse(path).expect(path).select_values(&object).into_iter().cloned().collect()
    }

    #[test]
    fn paths_select_expected_values() {
        assert_eq!(find_values(".spec.list"), [json!([1, 2, 3])]);
        assert_eq!(find_values(".spec.list[1]"), [json!(2)]);
        assert_eq!(find_values(".spec.list[-1]"), [json!(3)]);
        assert_eq!(find_values(".spec.list[*]"), [json!(1), json!(2), json!(3)]);
        assert_eq!(find_values(r".spec.a\.b"), [json!("dotted")]);
        assert_eq!(find_values(r".spec.labels.x\.y/z"), [json!("label")]);
        assert_eq!(find_values(".spec.labels['x.y/z']"), [json!("label")]);
        assert_eq!(find_values(r#".status.conditions[?(@.type=="Ready")].status"#), [json!("True")]);
        assert_eq!(find_values(".status.conditions[?(@.n >= 3)].type"), [json!("Ready")]);
        assert_eq!(find_values(".status.conditions[?(@.status)].type"), [json!("Ready")]);
        assert_eq!(find_values(".status.nothing.here"), [json!(null); 0]);
        assert_eq!(find_values(".status.conditions[-1:].type"), [json!("Other")]);
        assert_eq!(find_values(".spec.list[0:2]"), [json!(1), json!(2)]);
        assert_eq!(find_values(".spec.list[::2]"), [json!(1), json!(3)]);
        assert_eq!(find_values(".spec.list[0,-1]"), [json!(1), json!(3)]);
        assert_eq!(find_values(".spec.list[3]"), [json!(null); 0]);
        assert_eq!(find_values(".spec.list[-4]"), [json!(null); 0]);
        assert_eq!(find_values(".spec.list.[1]"), [json!(2)]);
        assert_eq!(find_values("..type"), [json!("Ready"), json!("Other")]);
        assert_eq!(find_values(".").len(), 1);
    }

    #[test]
    fn invalid_paths_are_refused() {
        for path in ["spec", ".spec[", ".spec[x]", ".spec[?(@.a", ".a b", ".a[]", ".a[1:2:0]", ".a[1:2:3:4]"]
        {
            assert!(JsonPath::parse(path).is_none(), "{path}");
        }
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_paths_do_not_panic(text in r#"[.\[\]a-c@?()*="'\\0-9 é-]{0,24}"#) {
            if let Some(path) = JsonPath::parse(&text) {
                path.select_values(&json!({"a": [{"b": 1}, {"c": "x"}]}));
            }
        }
    }
}
