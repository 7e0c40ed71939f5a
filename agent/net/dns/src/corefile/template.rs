//! CoreDNS's directive `template`, which builds responses from the name in the question.

use hickory_proto::{
    op::ResponseCode,
    rr::{Name, Record, RecordType},
};
use regex::{Captures, Regex};

use super::directive_error::DirectiveError;
use super::record_template::{RecordTemplate, TemplateValues};
use super::rewrite::parse_regex;
use super::syntax::{Directive, LineError};
use super::zones::{find_closest_zone, parse_zones};

#[derive(Clone, Debug)]
pub(super) struct ResponseTemplate {
    zones: Vec<Name>,
    kind: RecordType,
    /// Without expressions, all names in the zones match.
    expressions: Vec<Regex>,
    /// Names in these zones that match no expression go on to the next template. Others get the response SERVFAIL.
    fallthrough_zones: Vec<Name>,
    code: ResponseCode,
    answer: Vec<RecordTemplate>,
    authority: Vec<RecordTemplate>,
    additional: Vec<RecordTemplate>,
}

/// The response that a template has built.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TemplateResponse {
    pub(crate) code: ResponseCode,
    pub(crate) answer: Vec<Record>,
    pub(crate) authority: Vec<Record>,
    pub(crate) additional: Vec<Record>,
}

impl TemplateResponse {
    fn server_failure() -> Self {
        Self { code: ResponseCode::ServFail, ..Self::default() }
    }
}

impl ResponseTemplate {
    /// A mistake in one line disables the whole template: without its `match`, it would answer for other names.
    pub(super) fn parse(directive: &Directive, server_zones: &[Name]) -> Result<Self, LineError> {
        Self::parse_lines(directive, server_zones).map_err(|LineError { line, reason }| LineError {
            line,
            reason: format!("{reason}; the whole template has no effect"),
        })
    }

    fn parse_lines(directive: &Directive, server_zones: &[Name]) -> Result<Self, LineError> {
        let words = directive.words();
        let [_, "IN" | "ANY", kind, zones @ ..] = words.as_slice() else {
            return Err(directive.error("template needs the class IN or ANY, and a type"));
        };
        let is_upper_case = kind.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit());
        let record_type = is_upper_case.then_some(kind).and_then(|kind| kind.parse().ok());
        let mut template = Self {
            zones: parse_zones(zones, server_zones).map_err(|error| directive.error(error))?,
            kind: record_type.ok_or_else(|| directive.error(format!("{kind} is not a type of records")))?,
            expressions: Vec::new(),
            fallthrough_zones: Vec::new(),
            code: ResponseCode::NoError,
            answer: Vec::new(),
            authority: Vec::new(),
            additional: Vec::new(),
        };
        // Records can use the groups of a `match` that follows them.
        let (matches, others): (Vec<_>, Vec<_>) =
            directive.block.iter().partition(|option| option.words().first() == Some(&"match"));
        for option in matches.into_iter().chain(others) {
            template.read_option(&option.words()).map_err(|reason| option.error(reason))?;
        }
        Ok(template)
    }

    fn read_option(&mut self, words: &[&str]) -> Result<(), DirectiveError> {
        let (records, texts) = match words {
            [option @ ("match" | "answer" | "authority" | "additional" | "rcode")] => {
                return Err(DirectiveError::MissingValue { option: option.to_string() });
            }
            ["answer", texts @ ..] => (&mut self.answer, texts),
            ["authority", texts @ ..] => (&mut self.authority, texts),
            ["additional", texts @ ..] => (&mut self.additional, texts),
            ["match", texts @ ..] => {
                return texts
                    .iter()
                    .try_for_each(|text| parse_regex(text).map(|regex| self.expressions.push(regex)));
            }
            ["rcode", code] => return parse_response_code(code).map(|code| self.code = code),
            ["fallthrough", zones @ ..] => {
                self.fallthrough_zones = parse_zones(zones, &[Name::root()])?;
                return Ok(());
            }
            // Targets of CNAME records are always resolved.
            ["upstream", ..] => return Ok(()),
            _ => return Err(DirectiveError::UnknownOption { option: words.join(" ") }),
        };
        for text in texts {
            records.push(RecordTemplate::parse(text, &self.expressions)?);
        }
        Ok(())
    }

    /// Returns `None` if later templates and other sources answer. `text` is the name in lower case.
    pub(super) fn respond(&self, name: &Name, text: &str, kind: RecordType) -> Option<TemplateResponse> {
        let zone = find_closest_zone(&self.zones, name)?;
        if self.kind != kind && self.kind != RecordType::ANY && kind != RecordType::ANY {
            return None;
        }
        let groups = self.find_groups(text);
        if groups.is_none() && !self.expressions.is_empty() {
            let falls_through = find_closest_zone(&self.fallthrough_zones, name).is_some();
            return (!falls_through).then(TemplateResponse::server_failure);
        }
        let kind = if kind == RecordType::ANY { self.kind } else { kind };
        let response = self.render(&TemplateValues { name: text, kind, zone, groups });
        Some(response.unwrap_or_else(|error| {
            tracing::debug!(%name, %error, "cannot build response from template");
            TemplateResponse::server_failure()
        }))
    }

    /// Whether the template has records for a name, of any type.
    pub(super) fn has_records_for(&self, name: &Name, text: &str) -> bool {
        !self.answer.is_empty()
            && find_closest_zone(&self.zones, name).is_some()
            && (self.expressions.is_empty() || self.find_groups(text).is_some())
    }

    fn find_groups<'a>(&self, text: &'a str) -> Option<Captures<'a>> {
        self.expressions.iter().find_map(|regex| regex.captures(text))
    }

    fn render(&self, values: &TemplateValues<'_>) -> Result<TemplateResponse, DirectiveError> {
        let render = |records: &[RecordTemplate]| -> Result<Vec<Record>, DirectiveError> {
            records.iter().map(|record| record.render(values)).collect()
        };
        Ok(TemplateResponse {
            code: self.code,
            answer: render(&self.answer)?,
            authority: render(&self.authority)?,
            additional: render(&self.additional)?,
        })
    }
}

fn parse_response_code(text: &str) -> Result<ResponseCode, DirectiveError> {
    Ok(match text {
        "NOERROR" => ResponseCode::NoError,
        "FORMERR" => ResponseCode::FormErr,
        "SERVFAIL" => ResponseCode::ServFail,
        "NXDOMAIN" => ResponseCode::NXDomain,
        "NOTIMP" => ResponseCode::NotImp,
        "REFUSED" => ResponseCode::Refused,
        _ => return Err(DirectiveError::UnknownResponseCode { text: text.to_string() }),
    })
}
