//! Parses and evaluates label selectors, from the text of a query parameter or from a `LabelSelector` object.
//!
//! The syntax and the error messages have to be upstream's. `kube_core` builds selectors, but does not parse them.

use std::fmt;

use serde_json::Value;

use crate::validation::names;

/// The maximum number of requirements in a selector, and of values in a requirement.
const MAX_SELECTOR_TERMS: usize = 1000;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseLabelSelectorError {
    /// The text does not follow the syntax of label selectors.
    #[error("unable to parse requirement: found '{found}', expected: {expected}")]
    InvalidSyntax {
        /// The literal text that was found instead.
        found: String,
        /// The tokens that are allowed at this position.
        expected: &'static str,
    },
    /// A label key or value is malformed.
    #[error("unable to parse requirement: {field}: Invalid value: {value:?}: {message}")]
    InvalidKeyOrValue {
        /// The part of the requirement: `key`, or `values[0][x]` for the label `x`.
        field: String,
        value: String,
        message: String,
    },
    /// The operator in a `matchExpressions` item is unknown.
    #[error("{0:?} is not a valid label selector operator")]
    UnknownOperator(String),
    /// The selector has more than `MAX_SELECTOR_TERMS` requirements or values.
    #[error("label selector has too many requirements or values")]
    TooLong,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SelectorOperator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
    GreaterThan,
    LessThan,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct LabelRequirement {
    key: String,
    operator: SelectorOperator,
    values: Vec<String>,
}

impl LabelRequirement {
    fn new(
        key: &str,
        operator: SelectorOperator,
        mut values: Vec<String>,
    ) -> Result<Self, ParseLabelSelectorError> {
        first_message_as_error("key", key, names::validate_qualified_name(key))?;
        if values.len() > MAX_SELECTOR_TERMS {
            return Err(ParseLabelSelectorError::TooLong);
        }
        for (i, value) in values.iter().enumerate() {
            first_message_as_error(
                &format!("values[{i}][{key}]"),
                value,
                names::validate_label_value(value),
            )?;
        }
        if matches!(operator, SelectorOperator::GreaterThan | SelectorOperator::LessThan)
            && values.iter().any(|v| v.parse::<i64>().is_err())
        {
            let value = values.first().cloned().unwrap_or_default();
            let message = "for 'Gt', 'Lt' operators, the value must be an integer".to_owned();
            return Err(ParseLabelSelectorError::InvalidKeyOrValue {
                field: "values[0]".to_owned(),
                value,
                message,
            });
        }
        values.sort();
        values.dedup();
        Ok(Self { key: key.to_owned(), operator, values })
    }

    fn matches(&self, labels: Option<&Value>) -> bool {
        let actual_value = labels.and_then(|l| l.get(&self.key)).and_then(Value::as_str);
        let number = |label_value: &str| {
            Some((label_value.parse::<i64>().ok()?, self.values.first()?.parse::<i64>().ok()?))
        };
        match self.operator {
            SelectorOperator::In => actual_value.is_some_and(|f| self.values.iter().any(|v| v == f)),
            SelectorOperator::NotIn => !actual_value.is_some_and(|f| self.values.iter().any(|v| v == f)),
            SelectorOperator::Exists => actual_value.is_some(),
            SelectorOperator::DoesNotExist => actual_value.is_none(),
            SelectorOperator::GreaterThan => actual_value.and_then(number).is_some_and(|(a, b)| a > b),
            SelectorOperator::LessThan => actual_value.and_then(number).is_some_and(|(a, b)| a < b),
        }
    }
}

fn first_message_as_error(
    field: &str,
    value: &str,
    messages: Vec<String>,
) -> Result<(), ParseLabelSelectorError> {
    match messages.into_iter().next() {
        None => Ok(()),
        Some(message) => Err(ParseLabelSelectorError::InvalidKeyOrValue {
            field: field.to_owned(),
            value: value.to_owned(),
            message,
        }),
    }
}

impl fmt::Display for LabelRequirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { key, operator, values } = self;
        let single_value = values.first().map(String::as_str).unwrap_or_default();
        match operator {
            SelectorOperator::Exists => write!(f, "{key}"),
            SelectorOperator::DoesNotExist => write!(f, "!{key}"),
            SelectorOperator::In if values.len() == 1 => write!(f, "{key}={single_value}"),
            SelectorOperator::NotIn if values.len() == 1 => write!(f, "{key}!={single_value}"),
            SelectorOperator::In => write!(f, "{key} in ({})", values.join(",")),
            SelectorOperator::NotIn => write!(f, "{key} notin ({})", values.join(",")),
            SelectorOperator::GreaterThan => write!(f, "{key}>{single_value}"),
            SelectorOperator::LessThan => write!(f, "{key}<{single_value}"),
        }
    }
}

/// A parsed label selector: an object matches if its labels meet all requirements.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector {
    /// Nothing matches, as with a `LabelSelector` that is null.
    matches_nothing: bool,
    requirements: Vec<LabelRequirement>,
}

impl Selector {
    /// Parses the text form, such as `a=b,c!=d,e in (f,g),h notin (i),j,!k`.
    pub fn parse(text: &str) -> Result<Self, ParseLabelSelectorError> {
        let tokens = tokenize_selector(text)?;
        let mut parser = SelectorParser { tokens: &tokens, position: 0 };
        Ok(Self::from_requirements(parser.parse_requirements()?))
    }

    /// Selects objects that have all these labels. An empty map or null selects every object.
    pub fn from_labels(labels: &Value) -> Self {
        let entries = labels.as_object().into_iter().flatten();
        let requirement = |(key, value): (&String, &Value)| LabelRequirement {
            key: key.clone(),
            operator: SelectorOperator::In,
            values: vec![value.as_str().unwrap_or_default().to_owned()],
        };
        Self::from_requirements(entries.map(requirement).collect())
    }

    /// Converts a `LabelSelector` with `matchLabels` and `matchExpressions`. As upstream, null matches
    /// nothing and `{}` everything.
    pub fn from_label_selector(selector: &Value) -> Result<Self, ParseLabelSelectorError> {
        if selector.is_null() {
            return Ok(Self { matches_nothing: true, requirements: Vec::new() });
        }
        let mut requirements = Vec::new();
        for (key, value) in selector.get("matchLabels").and_then(Value::as_object).into_iter().flatten() {
            let value = value.as_str().unwrap_or_default().to_owned();
            requirements.push(LabelRequirement::new(key, SelectorOperator::In, vec![value])?);
        }
        for expression in crate::encoding::json::array_at(selector, "/matchExpressions") {
            let operator = match crate::encoding::json::str_at(expression, "/operator") {
                "In" => SelectorOperator::In,
                "NotIn" => SelectorOperator::NotIn,
                "Exists" => SelectorOperator::Exists,
                "DoesNotExist" => SelectorOperator::DoesNotExist,
                other => return Err(ParseLabelSelectorError::UnknownOperator(other.to_owned())),
            };
            let values =
                crate::encoding::json::array_at(expression, "/values").iter().filter_map(Value::as_str);
            let values: Vec<String> = values.map(str::to_owned).collect();
            requirements.push(LabelRequirement::new(
                crate::encoding::json::str_at(expression, "/key"),
                operator,
                values,
            )?);
        }
        if requirements.len() > MAX_SELECTOR_TERMS {
            return Err(ParseLabelSelectorError::TooLong);
        }
        Ok(Self::from_requirements(requirements))
    }

    fn from_requirements(mut requirements: Vec<LabelRequirement>) -> Self {
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        Self { matches_nothing: false, requirements }
    }

    /// Whether the selector has no requirements and so matches every object.
    pub fn is_empty(&self) -> bool {
        !self.matches_nothing && self.requirements.is_empty()
    }

    /// Whether an object with these `metadata.labels` is selected.
    pub fn matches(&self, labels: Option<&Value>) -> bool {
        !self.matches_nothing && self.requirements.iter().all(|r| r.matches(labels))
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, requirement) in self.requirements.iter().enumerate() {
            write!(f, "{}{requirement}", if i == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SelectorToken<'a> {
    Word(&'a str),
    Symbol(&'a str),
}

impl<'a> SelectorToken<'a> {
    fn as_str(self) -> &'a str {
        match self {
            Self::Word(s) | Self::Symbol(s) => s,
        }
    }
}

fn tokenize_selector(text: &str) -> Result<Vec<SelectorToken<'_>>, ParseLabelSelectorError> {
    let is_special = |c: char| "=!(),<>".contains(c);
    let mut rest = text.trim_start();
    let mut tokens = Vec::new();
    while let Some(first_char) = rest.chars().next() {
        let end = if is_special(first_char) {
            if rest.starts_with("==") || rest.starts_with("!=") { 2 } else { 1 }
        } else {
            rest.find(|c: char| is_special(c) || c.is_whitespace()).unwrap_or(rest.len())
        };
        let (token, remaining_text) = rest.split_at(end);
        tokens.push(if is_special(first_char) {
            SelectorToken::Symbol(token)
        } else {
            SelectorToken::Word(token)
        });
        rest = remaining_text.trim_start();
        if tokens.len() > 4 * MAX_SELECTOR_TERMS {
            return Err(ParseLabelSelectorError::TooLong);
        }
    }
    Ok(tokens)
}

struct SelectorParser<'t, 'a> {
    tokens: &'t [SelectorToken<'a>],
    position: usize,
}

impl<'a> SelectorParser<'_, 'a> {
    fn peek(&self) -> Option<SelectorToken<'a>> {
        self.tokens.get(self.position).copied()
    }

    fn consume_symbol(&mut self, symbol: &str) -> bool {
        let is_next = self.peek() == Some(SelectorToken::Symbol(symbol));
        self.position += usize::from(is_next);
        is_next
    }

    fn next_word(&mut self) -> Option<&'a str> {
        match self.peek() {
            Some(SelectorToken::Word(word)) => {
                self.position += 1;
                Some(word)
            }
            _ => None,
        }
    }

    fn syntax_error<T>(&self, expected: &'static str) -> Result<T, ParseLabelSelectorError> {
        let found = self.peek().map(SelectorToken::as_str).unwrap_or_default().to_owned();
        Err(ParseLabelSelectorError::InvalidSyntax { found, expected })
    }

    fn parse_requirements(&mut self) -> Result<Vec<LabelRequirement>, ParseLabelSelectorError> {
        let mut requirements = Vec::new();
        if self.peek().is_none() {
            return Ok(requirements);
        }
        loop {
            requirements.push(self.parse_requirement()?);
            if self.peek().is_none() {
                return Ok(requirements);
            }
            if !self.consume_symbol(",") {
                return self.syntax_error("',' or 'end of string'");
            }
            if self.peek().is_none() {
                return self.syntax_error("identifier after ','");
            }
            if requirements.len() >= MAX_SELECTOR_TERMS {
                return Err(ParseLabelSelectorError::TooLong);
            }
        }
    }

    fn parse_requirement(&mut self) -> Result<LabelRequirement, ParseLabelSelectorError> {
        let must_be_absent = self.consume_symbol("!");
        let Some(key) = self.next_word() else {
            return self.syntax_error("!, identifier, or 'end of string'");
        };
        if must_be_absent {
            return LabelRequirement::new(key, SelectorOperator::DoesNotExist, Vec::new());
        }
        let next = self.peek();
        match next {
            None | Some(SelectorToken::Symbol(",")) => {
                return LabelRequirement::new(key, SelectorOperator::Exists, Vec::new());
            }
            Some(_) => self.position += 1,
        }
        match next.map(SelectorToken::as_str) {
            Some("in") => LabelRequirement::new(key, SelectorOperator::In, self.parse_value_set()?),
            Some("notin") => LabelRequirement::new(key, SelectorOperator::NotIn, self.parse_value_set()?),
            Some("=" | "==") => LabelRequirement::new(key, SelectorOperator::In, self.parse_single_value()?),
            Some("!=") => LabelRequirement::new(key, SelectorOperator::NotIn, self.parse_single_value()?),
            Some(">") => {
                LabelRequirement::new(key, SelectorOperator::GreaterThan, self.parse_single_value()?)
            }
            Some("<") => LabelRequirement::new(key, SelectorOperator::LessThan, self.parse_single_value()?),
            _ => {
                self.position -= 1;
                self.syntax_error("in, notin, =, ==, !=, gt, lt")
            }
        }
    }

    /// Parses the value after `=`, `!=`, `<` or `>`. It may be empty.
    fn parse_single_value(&mut self) -> Result<Vec<String>, ParseLabelSelectorError> {
        match self.peek() {
            None | Some(SelectorToken::Symbol(",")) => Ok(vec![String::new()]),
            Some(SelectorToken::Word(_)) => Ok(self.next_word().map(str::to_owned).into_iter().collect()),
            Some(SelectorToken::Symbol(_)) => self.syntax_error("identifier"),
        }
    }

    /// Parses the values in parentheses after `in` or `notin`. Each may be empty.
    fn parse_value_set(&mut self) -> Result<Vec<String>, ParseLabelSelectorError> {
        if !self.consume_symbol("(") {
            return self.syntax_error("'('");
        }
        let mut values = Vec::new();
        loop {
            values.push(self.next_word().unwrap_or_default().to_owned());
            if self.consume_symbol(")") {
                return Ok(values);
            }
            if !self.consume_symbol(",") {
                return self.syntax_error("',' or ')'");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn label_selectors_match_labels() {
        let labels = json!({"app": "web", "tier": "front", "n": "5"});
        for (text, expected) in [
            ("", true),
            ("app=web", true),
            ("app==web,tier!=back", true),
            ("app in (web, api)", true),
            ("app notin (web)", false),
            ("missing notin (x)", true),
            ("missing!=x", true),
            ("app", true),
            ("!app", false),
            ("!missing", true),
            ("n>4,n<6", true),
            ("n>5", false),
            ("app in (,web)", true),
            ("app=", false),
        ] {
            let selector = Selector::parse(text).expect(text);
            assert_eq!(selector.matches(Some(&labels)), expected, "{text}");
        }
        assert!(Selector::parse("!x").expect("selector").matches(None));
    }

    #[test]
    fn malformed_label_selectors_are_rejected() {
        for text in ["a=b=c", "a in b", ",", "a,", "=x", "a in (b", "a b", "-=x", "a=_", "a>b"] {
            assert!(Selector::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn label_selector_objects_are_converted() {
        let selector = json!({"matchLabels": {"app": "web"}, "matchExpressions": [
            {"key": "tier", "operator": "In", "values": ["front", "back"]},
            {"key": "old", "operator": "DoesNotExist"}]});
        let selector = Selector::from_label_selector(&selector).expect("selector");
        assert!(selector.matches(Some(&json!({"app": "web", "tier": "back"}))));
        assert!(!selector.matches(Some(&json!({"app": "web", "tier": "back", "old": ""}))));
        assert_eq!(selector.to_string(), "app=web,!old,tier in (back,front)");
        let null_selector = Selector::from_label_selector(&Value::Null).expect("null");
        assert!(!null_selector.matches(Some(&json!({"app": "web"}))));
        assert!(Selector::from_label_selector(&json!({})).expect("empty").matches(None));
        assert!(Selector::from_labels(&json!({"a": "b"})).matches(Some(&json!({"a": "b", "c": "d"}))));
    }

    proptest! {
        #[test]
        fn parsing_a_label_selector_never_panics(text in ".{0,80}") {
            let _ = Selector::parse(&text);
        }

        #[test]
        fn formatted_selectors_parse_to_the_same_selector(text in "[!]?[a-c]{1,2}(=|!=|==| in | notin |>|<|,)?[(]?[a-c0-9]{0,2}[,]?[a-c]{0,2}[)]?") {
            if let Ok(selector) = Selector::parse(&text) {
                prop_assert_eq!(Selector::parse(&selector.to_string()).expect("canonical form"), selector);
            }
        }
    }
}
