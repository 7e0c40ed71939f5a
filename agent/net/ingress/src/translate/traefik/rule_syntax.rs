//! Parses the rules of IngressRoutes, in the syntax of Traefik 2 and 3. A rule is an expression of Go.

use http::HeaderName;
use ingress_server::routing::request_matcher::{RuleExpression, TextMatcher, compile_regex};
use regex::Regex;

use crate::translate::annotations::parse_network;

/// Limits parentheses and negations, and thereby the recursion of the parser and of each request.
const MAX_DEPTH: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleSyntax {
    V2,
    V3,
}

pub(crate) struct ParsedRule {
    /// If there is a problem, this matches at least the requests that the rule can be meant for.
    pub expression: RuleExpression,
    pub problem: Option<String>,
    /// True if only the hosts could be read.
    pub is_malformed: bool,
}

pub(crate) fn parse_rule(text: &str, syntax: RuleSyntax) -> ParsedRule {
    let mut parser = RuleParser { rest: text, syntax, problem: None };
    match parser.parse_alternatives(0).filter(|_| parser.rest.trim().is_empty()) {
        Some(expression) => ParsedRule { expression, problem: parser.problem, is_malformed: false },
        None => {
            let problem = match parser.rest.trim() {
                "" => "the rule is incomplete".to_owned(),
                rest => format!("the rule has a syntax error at {rest:?}"),
            };
            ParsedRule { expression: guess_hosts(text), problem: Some(problem), is_malformed: true }
        }
    }
}

/// Finds the hosts of a malformed rule, also in wrong or missing quotes.
fn guess_hosts(text: &str) -> RuleExpression {
    let text = text.to_lowercase();
    let lists = text.match_indices("host").filter_map(|(index, name)| {
        text[index + name.len()..].trim_start().strip_prefix('(')?.split([')', '&', '|']).next()
    });
    let is_separator = |character: char| !character.is_alphanumeric() && !"-_.*".contains(character);
    let names = lists.flat_map(|list| list.split(is_separator)).filter(|name| !name.is_empty());
    let hosts: Vec<_> = names.map(host_matcher).collect();
    if hosts.is_empty() || text.contains("hostregexp") {
        RuleExpression::Unknown
    } else {
        RuleExpression::Any(hosts)
    }
}

/// The methods return `None` for a syntax error, which is at the start of `rest`.
struct RuleParser<'a> {
    rest: &'a str,
    syntax: RuleSyntax,
    /// The first matcher that cannot be used.
    problem: Option<String>,
}

impl RuleParser<'_> {
    fn skip_token(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn parse_alternatives(&mut self, depth: usize) -> Option<RuleExpression> {
        let mut alternatives = Vec::new();
        while alternatives.is_empty() || self.skip_token("||") {
            let mut conditions = Vec::new();
            while conditions.is_empty() || self.skip_token("&&") {
                conditions.push(self.parse_operand(depth)?);
            }
            alternatives.push(RuleExpression::All(conditions));
        }
        Some(RuleExpression::Any(alternatives))
    }

    fn parse_operand(&mut self, depth: usize) -> Option<RuleExpression> {
        if depth > MAX_DEPTH {
            return None;
        }
        if self.skip_token("!") {
            return Some(RuleExpression::Not(Box::new(self.parse_operand(depth + 1)?)));
        }
        if self.skip_token("(") {
            return self.parse_alternatives(depth + 1).filter(|_| self.skip_token(")"));
        }
        let end =
            self.rest.find(|character: char| !character.is_ascii_alphabetic()).filter(|end| *end > 0)?;
        let name;
        (name, self.rest) = self.rest.split_at(end);
        self.skip_token("(").then_some(())?;
        let mut arguments = Vec::new();
        while !self.skip_token(")") {
            arguments.push(self.parse_string()?);
            (self.skip_token(",") || self.rest.starts_with(')')).then_some(())?;
        }
        Some(self.translate_matcher(name, &arguments))
    }

    fn parse_string(&mut self) -> Option<String> {
        if let Some(raw) = self.rest.strip_prefix('`') {
            let text;
            (text, self.rest) = raw.split_once('`')?;
            return Some(text.to_owned());
        }
        // The usual escapes of Go are also those of JSON.
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.rest = &self.rest[strings.byte_offset()..];
        Some(text)
    }

    fn translate_matcher(&mut self, name: &str, arguments: &[String]) -> RuleExpression {
        let lower_name = name.to_lowercase();
        let error = match translate_matcher(self.syntax, &lower_name, arguments) {
            Ok(expression) => return expression,
            Err(error) => error,
        };
        let (other_syntax, other_name) = match self.syntax {
            RuleSyntax::V2 => (RuleSyntax::V3, "v3"),
            RuleSyntax::V3 => (RuleSyntax::V2, "v2"),
        };
        let (expression, problem) = match translate_matcher(other_syntax, &lower_name, arguments) {
            Ok(expression) => {
                (expression, format!("has the syntax of another Traefik: set `syntax: {other_name}`"))
            }
            // An empty host, as a template can leave it, must not stand for all sites.
            Err(_) if lower_name == "host" => {
                let hosts = arguments.iter().filter(|host| !host.is_empty());
                (RuleExpression::Any(hosts.map(|host| host_matcher(host)).collect()), error.to_string())
            }
            Err(_) => (RuleExpression::Unknown, error.to_string()),
        };
        self.problem.get_or_insert_with(|| format!("the matcher {name} {problem}"));
        expression
    }
}

/// The texts follow the name of the matcher.
#[derive(Debug, thiserror::Error)]
enum MatcherError {
    #[error("is unknown, or has the wrong number of arguments")]
    Unknown,
    #[error("has the argument {0:?}, but needs {1}")]
    InvalidArgument(String, &'static str),
    #[error(
        "is not supported for the header {0}, which the proxy replaces: use Host, ClientIP or entryPoints"
    )]
    ReplacedHeader(HeaderName),
}

fn invalid(argument: &str, expected: &'static str) -> MatcherError {
    MatcherError::InvalidArgument(argument.to_owned(), expected)
}

/// `name` is in lower case.
fn translate_matcher(
    syntax: RuleSyntax,
    name: &str,
    arguments: &[String],
) -> Result<RuleExpression, MatcherError> {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match syntax {
        _ if arguments.is_empty() => Err(MatcherError::Unknown),
        _ if arguments.contains(&"") => Err(invalid("", "a text")),
        RuleSyntax::V3 => translate_v3_matcher(name, &arguments),
        RuleSyntax::V2 => translate_v2_matcher(name, &arguments),
    }
}

fn translate_v3_matcher(name: &str, arguments: &[&str]) -> Result<RuleExpression, MatcherError> {
    let exact = |text: &str| TextMatcher::Exact(text.to_owned());
    let regex = |pattern: &str| parse_regex(pattern).map(TextMatcher::Regex);
    Ok(match (name, arguments) {
        ("host", [host]) if !host.is_ascii() => return Err(invalid(host, "a name in Punycode")),
        ("host", [host]) => host_matcher(host),
        ("hostregexp", [pattern]) => RuleExpression::HostRegex(parse_regex(pattern)?),
        // Traefik 3 compares the braces of Traefik 2 literally, so such a rule would protect nothing.
        ("path" | "pathprefix", [path]) if !path.starts_with('/') || path.contains('{') => {
            return Err(invalid(path, "a path that begins with a slash and has no braces"));
        }
        ("path", [path]) => RuleExpression::Path(exact(path)),
        ("pathprefix", [path]) => RuleExpression::PathPrefix((*path).to_owned()),
        ("pathregexp", [pattern]) => RuleExpression::Path(regex(pattern)?),
        ("method", [method]) => RuleExpression::Method(method.to_uppercase()),
        ("header", [name, value]) => RuleExpression::Header(parse_header_name(name)?, exact(value)),
        ("headerregexp", [name, pattern]) => {
            RuleExpression::Header(parse_header_name(name)?, regex(pattern)?)
        }
        ("query" | "queryregexp", [name]) if !name.contains('=') => {
            RuleExpression::Query((*name).to_owned(), exact(""))
        }
        ("query", [name, value]) if !name.contains('=') => {
            RuleExpression::Query((*name).to_owned(), exact(value))
        }
        ("queryregexp", [name, pattern]) => RuleExpression::Query((*name).to_owned(), regex(pattern)?),
        ("clientip", [network]) => RuleExpression::ClientIp(
            parse_network(network.trim())
                .ok_or_else(|| invalid(network, "a network such as 192.168.1.0/24"))?,
        ),
        _ => return Err(MatcherError::Unknown),
    })
}

/// In Traefik 2, a matcher has a list of values, and hosts and paths can have variables such as `{id:[0-9]+}`.
fn translate_v2_matcher(name: &str, arguments: &[&str]) -> Result<RuleExpression, MatcherError> {
    let translate = |values: &[&str]| match (name, values) {
        ("host" | "hostheader", _) => translate_v3_matcher("host", values),
        // As a literal name, an expression of Traefik 3 would match nothing, and so protect nothing.
        ("hostregexp", [host]) if !is_host_template(host) => {
            Err(invalid(host, "a host such as {name}.example.com"))
        }
        ("hostregexp", [host]) => Ok(RuleExpression::HostRegex(template_regex(host, "(?i)", "[^.]+", "$")?)),
        ("path" | "pathprefix", [path]) if path.starts_with('/') && path.contains('{') => {
            let end = if name == "path" { "$" } else { "" };
            Ok(RuleExpression::Path(TextMatcher::Regex(template_regex(path, "", "[^/]+", end)?)))
        }
        ("path" | "pathprefix" | "method" | "clientip", _) => translate_v3_matcher(name, values),
        ("headers", _) => translate_v3_matcher("header", values),
        ("headersregexp", _) => translate_v3_matcher("headerregexp", values),
        ("query", [parameter]) => {
            let pair =
                parameter.split_once('=').filter(|(_, value)| !value.is_empty() && !value.contains('{'));
            let (key, value) = pair.ok_or_else(|| invalid(parameter, "NAME=VALUE without variables"))?;
            translate_v3_matcher("query", &[key, value])
        }
        _ => Err(MatcherError::Unknown),
    };
    let has_pairs = name.starts_with("headers");
    let parts = arguments.chunks(if has_pairs { 2 } else { 1 }).map(translate).collect::<Result<_, _>>()?;
    Ok(if has_pairs || name == "query" { RuleExpression::All(parts) } else { RuleExpression::Any(parts) })
}

fn is_host_template(text: &str) -> bool {
    let mut depth = 0;
    text.chars().all(|character| {
        depth += i32::from(character == '{') - i32::from(character == '}');
        depth > 0 || character.is_ascii_alphanumeric() || "}.-_".contains(character)
    })
}

/// `default` is the expression for a variable that has none.
fn template_regex(template: &str, flags: &str, default: &str, end: &str) -> Result<Regex, MatcherError> {
    let (mut pattern, mut rest) = (format!("{flags}^"), template);
    while let Some((text, variable)) = rest.split_once('{') {
        let mut depth = 1;
        let length = variable.find(|character: char| {
            depth += i32::from(character == '{') - i32::from(character == '}');
            depth == 0
        });
        let length = length.ok_or_else(|| invalid(template, "balanced braces"))?;
        let expression = variable[..length].split_once(':').map_or(default, |(_, expression)| expression);
        pattern.extend([regex::escape(text).as_str(), "(?:", expression, ")"]);
        rest = &variable[length + 1..];
    }
    parse_regex(&format!("{pattern}{}{end}", regex::escape(rest)))
}

fn host_matcher(host: &str) -> RuleExpression {
    match host {
        "*" => RuleExpression::All(Vec::new()),
        _ => RuleExpression::Host(host.strip_suffix('.').unwrap_or(host).to_lowercase()),
    }
}

fn parse_regex(pattern: &str) -> Result<Regex, MatcherError> {
    compile_regex(pattern).map_err(|_| invalid(pattern, "a valid regular expression"))
}

/// Traefik replaces the headers about the client before it selects a route. Here, the client could forge them.
fn parse_header_name(name: &str) -> Result<HeaderName, MatcherError> {
    let name: HeaderName = name.parse().map_err(|_| invalid(name, "the name of a header"))?;
    if name.as_str().starts_with("x-forwarded-") || name == "x-real-ip" || name == "host" {
        return Err(MatcherError::ReplacedHeader(name));
    }
    Ok(name)
}
