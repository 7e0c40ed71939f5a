//! The text of a record in CoreDNS's directive `template`, such as `{{ .Name }} 60 IN A 192.168.1.2`.
//!
//! It is a Go template. Only actions that print one value are supported, so no template engine is needed.

use hickory_proto::{
    rr::{Name, RData, Record, RecordType},
    serialize::txt::parse_ttl,
};
use regex::{Captures, Regex};

use super::directive_error::DirectiveError;
use crate::custom_names::parse_name;

/// The TTL of a record without one, as in CoreDNS.
const DEFAULT_TTL: u32 = 3600;
const SUPPORTED_TYPES: [RecordType; 9] = [
    RecordType::A,
    RecordType::AAAA,
    RecordType::CNAME,
    RecordType::MX,
    RecordType::NS,
    RecordType::PTR,
    RecordType::SOA,
    RecordType::SRV,
    RecordType::TXT,
];

#[derive(Clone, Debug)]
pub(super) struct RecordTemplate(Vec<TemplatePart>);

#[derive(Clone, Debug)]
enum TemplatePart {
    Text(String),
    QuestionName,
    QuestionType,
    Zone,
    NumberedGroup(usize),
    NamedGroup(String),
}

/// What the actions of a template print.
pub(super) struct TemplateValues<'a> {
    /// In lower case, with a dot at the end.
    pub(super) name: &'a str,
    pub(super) kind: RecordType,
    pub(super) zone: &'a Name,
    /// `None` if the directive has no `match`.
    pub(super) groups: Option<Captures<'a>>,
}

impl RecordTemplate {
    /// `expressions` are those of `match`, whose groups the text may use.
    pub(super) fn parse(text: &str, expressions: &[Regex]) -> Result<Self, DirectiveError> {
        let (mut parts, mut rest) = (Vec::new(), text);
        while let Some((before, after)) = rest.split_once("{{") {
            let (action, after) = after.split_once("}}").ok_or(DirectiveError::UnclosedAction)?;
            let (before, action) =
                action.strip_prefix("- ").map_or((before, action), |a| (before.trim_end(), a));
            let (after, action) =
                action.strip_suffix(" -").map_or((after, action), |a| (after.trim_start(), a));
            parts.extend([TemplatePart::Text(before.to_owned()), parse_action(action.trim(), expressions)?]);
            rest = after;
        }
        parts.push(TemplatePart::Text(rest.to_owned()));
        let template = Self(parts);
        // A template without groups and the question's type is valid for all questions or none, so one sample checks it.
        let is_constant = |part: &_| {
            matches!(part, TemplatePart::Text(_) | TemplatePart::QuestionName | TemplatePart::Zone)
        };
        if template.0.iter().all(is_constant) {
            let zone = parse_name("example.").unwrap_or_default();
            template.render(&TemplateValues {
                name: "a.example.",
                kind: RecordType::A,
                zone: &zone,
                groups: None,
            })?;
        }
        Ok(template)
    }

    pub(super) fn render(&self, values: &TemplateValues<'_>) -> Result<Record, DirectiveError> {
        let mut text = String::new();
        for part in &self.0 {
            let groups = values.groups.as_ref();
            match part {
                TemplatePart::Text(literal) => text.push_str(literal),
                TemplatePart::QuestionName => text.push_str(values.name),
                TemplatePart::QuestionType => text.push_str(values.kind.into()),
                TemplatePart::Zone => text.push_str(&values.zone.to_ascii()),
                TemplatePart::NumberedGroup(index) => {
                    text.extend(groups.and_then(|g| g.get(*index)).map(|g| g.as_str()))
                }
                TemplatePart::NamedGroup(name) => {
                    text.extend(groups.and_then(|g| g.name(name)).map(|g| g.as_str()))
                }
            }
        }
        parse_record(&text)
    }
}

fn parse_action(action: &str, expressions: &[Regex]) -> Result<TemplatePart, DirectiveError> {
    let words: Vec<&str> = action.split_whitespace().collect();
    let group = match words.as_slice() {
        [".Name" | ".Question.Name"] => return Ok(TemplatePart::QuestionName),
        [".Type"] => return Ok(TemplatePart::QuestionType),
        [".Zone"] => return Ok(TemplatePart::Zone),
        [".Class"] => return Ok(TemplatePart::Text("IN".to_owned())),
        ["index", ".Match" | ".Group", key] => Some(key.trim_matches(['"', '`'])),
        [field] => field.strip_prefix(".Group."),
        _ => None,
    };
    let group = group.ok_or_else(|| DirectiveError::UnknownAction { action: action.to_string() })?;
    match group.parse() {
        Ok(0) if expressions.is_empty() => Ok(TemplatePart::QuestionName),
        Ok(index) if expressions.iter().any(|regex| index < regex.captures_len()) => {
            Ok(TemplatePart::NumberedGroup(index))
        }
        _ if expressions.iter().flat_map(Regex::capture_names).any(|name| name == Some(group)) => {
            Ok(TemplatePart::NamedGroup(group.to_owned()))
        }
        _ => Err(DirectiveError::NoGroupInMatch { group: group.to_string() }),
    }
}

/// Parses `NAME [TTL] [IN] TYPE DATA`. The parser for zone files is not used, because it follows `$INCLUDE`, and the
/// text contains names that clients choose.
fn parse_record(text: &str) -> Result<Record, DirectiveError> {
    let invalid_record = || DirectiveError::InvalidRecord { text: text.to_string() };
    let (owner, mut rest) = text.trim().split_once(char::is_whitespace).ok_or_else(invalid_record)?;
    let owner = parse_name(owner).ok_or_else(invalid_record)?;
    let mut ttl = DEFAULT_TTL;
    loop {
        let (word, data) = rest.trim_start().split_once(char::is_whitespace).ok_or_else(invalid_record)?;
        rest = data;
        if word.starts_with(|character: char| character.is_ascii_digit()) {
            ttl = parse_ttl(word).map_err(|_| invalid_record())?;
        } else if !word.eq_ignore_ascii_case("IN") {
            let kind = SUPPORTED_TYPES.into_iter().find(|kind| word.eq_ignore_ascii_case((*kind).into()));
            let kind = kind.ok_or_else(|| DirectiveError::UnknownRecordType { word: word.to_string() })?;
            let data = RData::try_from_str(kind, data).map_err(|_| invalid_record())?;
            return Ok(Record::from_rdata(owner, ttl, data));
        }
    }
}
