//! CoreDNS's directive `rewrite name`, which answers a question about one name with the records of another.

use regex::Regex;
use resources::schema::compile_go_regex;

use super::directive_error::DirectiveError;
use super::syntax::{Directive, LineError};
use crate::custom_names::{CustomNameError, parse_name};

#[derive(Clone, Debug)]
pub(super) struct RewriteRule {
    pattern: NamePattern,
    replacement: String,
    /// Whether later rules apply to the new name.
    pub(super) continues: bool,
}

/// As in CoreDNS, all texts are in lower case and end with a dot, also prefixes and substrings.
#[derive(Clone, Debug)]
enum NamePattern {
    Exact(String),
    Prefix(String),
    Suffix(String),
    Substring(String),
    Regex(Regex),
}

impl RewriteRule {
    /// Reads a rule from one line or from a block. `errors` gets the parts that have no effect in a rule that works.
    pub(super) fn parse(directive: &Directive, errors: &mut Vec<LineError>) -> Result<Self, LineError> {
        let mut words = directive.words();
        words.extend(directive.block.iter().flat_map(Directive::words));
        let (continues, rule) = match words.get(1..).unwrap_or_default() {
            [mode, rule @ ..] if mode.eq_ignore_ascii_case("continue") => (true, rule),
            [mode, rule @ ..] if mode.eq_ignore_ascii_case("stop") => (false, rule),
            rule => (false, rule),
        };
        let (match_type, from, to, answer_rules) = match rule {
            [field, ..] if !field.eq_ignore_ascii_case("name") => {
                return Err(directive.error(format!("rewrite {field} is not supported, only rewrite name")));
            }
            [_, from, to, answer_rules @ ..] if matches!(answer_rules, [] | ["answer", ..]) => {
                ("exact", *from, *to, answer_rules)
            }
            [_, match_type, from, to, answer_rules @ ..] => (*match_type, *from, *to, answer_rules),
            _ => return Err(directive.error("rewrite name needs the name to replace and its replacement")),
        };
        let pattern = NamePattern::parse(match_type, from, to).map_err(|reason| directive.error(reason))?;
        if has_answer_value_rule(answer_rules).map_err(|reason| directive.error(reason))? {
            errors.push(directive.error("answer value is not supported; the rest of the rule applies"));
        }
        Ok(Self { pattern, replacement: normalize(to), continues })
    }

    pub(super) fn is_exact(&self) -> bool {
        matches!(self.pattern, NamePattern::Exact(_))
    }

    /// Returns the new name if the rule matches. `name` is in lower case and ends with a dot.
    pub(super) fn apply(&self, name: &str) -> Option<String> {
        let replacement = &self.replacement;
        match &self.pattern {
            NamePattern::Exact(from) => (name == from).then(|| replacement.clone()),
            NamePattern::Prefix(from) => name.strip_prefix(from).map(|rest| format!("{replacement}{rest}")),
            NamePattern::Suffix(from) => name.strip_suffix(from).map(|rest| format!("{rest}{replacement}")),
            NamePattern::Substring(from) => name.contains(from).then(|| name.replace(from, replacement)),
            // The replacement is the whole new name, even if the expression matches only a part.
            NamePattern::Regex(regex) => {
                let groups = regex.captures(name)?;
                Some(groups.iter().enumerate().fold(replacement.clone(), |text, (index, group)| {
                    text.replace(&format!("{{{index}}}"), group.map_or("", |group| group.as_str()))
                }))
            }
        }
    }
}

impl NamePattern {
    fn parse(match_type: &str, from: &str, to: &str) -> Result<Self, DirectiveError> {
        Ok(match match_type.to_ascii_lowercase().as_str() {
            "exact" => match [from, to].into_iter().find(|name| parse_name(name).is_none()) {
                Some(name) => return Err(CustomNameError::InvalidName(name.to_owned()).into()),
                None => Self::Exact(normalize(from)),
            },
            "prefix" => Self::Prefix(normalize(from)),
            "suffix" => Self::Suffix(normalize(from)),
            "substring" => Self::Substring(normalize(from)),
            "regex" => {
                let regex = parse_regex(from)?;
                let mut indexes =
                    to.split('{').skip(1).filter_map(|rest| rest.split_once('}')?.0.parse().ok());
                if let Some(index) = indexes.find(|index: &usize| *index >= regex.captures_len()) {
                    return Err(DirectiveError::NoGroup { from: from.to_string(), index: index.to_string() });
                }
                Self::Regex(regex)
            }
            _ => return Err(DirectiveError::UnknownMatchType { match_type: match_type.to_string() }),
        })
    }
}

/// Checks the words after the replacement. `answer auto` and `answer name` need no action: responses always have the
/// name of the question, since most resolvers discard other records.
fn has_answer_value_rule(mut words: &[&str]) -> Result<bool, DirectiveError> {
    if let Some(word) = words.first().filter(|word| **word != "answer") {
        return Err(DirectiveError::UnexpectedWord { word: word.to_string() });
    }
    let mut has_value_rule = false;
    loop {
        words = match words.strip_prefix(&["answer"]).filter(|rest| !rest.is_empty()).unwrap_or(words) {
            [] => return Ok(has_value_rule),
            ["auto", rest @ ..] | ["name", _, _, rest @ ..] => rest,
            ["value", _, _, rest @ ..] => {
                has_value_rule = true;
                rest
            }
            _ => return Err(DirectiveError::InvalidAnswerRule),
        };
    }
}

pub(super) fn parse_regex(text: &str) -> Result<Regex, DirectiveError> {
    // The message of the library has several lines, of which the last has the reason.
    compile_go_regex(text).map_err(|error| {
        let message = error.to_string();
        let reason = message.lines().last().unwrap_or_default().trim_start_matches("error: ");
        DirectiveError::InvalidRegex { text: text.to_string(), reason: reason.to_string() }
    })
}

fn normalize(text: &str) -> String {
    format!("{}.", text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase())
}
