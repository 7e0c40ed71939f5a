//! Authenticates users with tokens from a file. Its lines are `token,user,uid,"group,group"`.

use crate::authorization::User;
use std::collections::HashMap;
use std::sync::Arc;

/// Why a file with static tokens cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct StaticTokensError {
    line: usize,
    reason: &'static str,
}

/// Users by token. Cheap to clone.
#[derive(Clone, Default)]
pub struct StaticTokens(Arc<HashMap<String, User>>);

impl std::fmt::Debug for StaticTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StaticTokens({})", self.0.len())
    }
}

impl StaticTokens {
    /// Parses the file. Errors contain the line number.
    pub fn parse(text: &str) -> Result<Self, StaticTokensError> {
        let mut users = HashMap::new();
        for (line_number, line) in text.lines().enumerate().map(|(i, line)| (i + 1, line.trim())) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let line_error = |reason| StaticTokensError { line: line_number, reason };
            let fields = split_csv_fields(line).map_err(line_error)?;
            let [token, name, uid, groups @ ..] = fields.as_slice() else {
                return Err(line_error("it must have at least 3 columns (token, user name, user uid)"));
            };
            if token.is_empty() || name.is_empty() {
                return Err(line_error("the token or the user name is empty"));
            }
            let groups = groups.first().map(String::as_str).unwrap_or_default();
            let groups =
                groups.split(',').map(str::trim).filter(|g| !g.is_empty()).map(str::to_owned).collect();
            let uid = Some(uid.clone()).filter(|uid| !uid.is_empty());
            let user = User { name: name.clone(), groups, uid, ..User::default() };
            if users.insert(token.clone(), user).is_some() {
                return Err(line_error("duplicate token"));
            }
        }
        Ok(Self(Arc::new(users)))
    }

    pub(crate) fn user_for_token(&self, token: &str) -> Option<&User> {
        self.0.get(token)
    }
}

/// Splits a line into its fields (RFC 4180). A quoted field may contain commas, and quotes that are doubled.
fn split_csv_fields(line: &str) -> Result<Vec<String>, &'static str> {
    let (mut fields, mut rest) = (Vec::new(), line);
    loop {
        rest = rest.trim_start();
        let (field, remainder) = match rest.strip_prefix('"') {
            Some(quoted_text) => parse_quoted_field(quoted_text)?,
            None => {
                let end = rest.find(',').unwrap_or(rest.len());
                (rest[..end].trim().to_owned(), &rest[end..])
            }
        };
        fields.push(field);
        rest = match remainder.trim_start() {
            "" => return Ok(fields),
            remainder => remainder.strip_prefix(',').ok_or("something follows a quoted field")?,
        };
    }
}

fn parse_quoted_field(text: &str) -> Result<(String, &str), &'static str> {
    let (mut field, mut rest) = (String::new(), text);
    loop {
        let end = rest.find('"').ok_or("a quote is not closed")?;
        field.push_str(&rest[..end]);
        rest = &rest[end + 1..];
        match rest.strip_prefix('"') {
            Some(remainder) => {
                field.push('"');
                rest = remainder;
            }
            None => return Ok((field, rest)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_parsed_with_user_uid_and_groups() {
        let text = "# who\ns3cret,eve,7,\"people,night shift\"\n\nplain,adam,,\nbare,root,0,system:masters\nshort,x,1\n";
        let tokens = StaticTokens::parse(text).unwrap();
        let eve = tokens.user_for_token("s3cret").unwrap();
        assert_eq!((eve.name.as_str(), eve.uid.as_deref()), ("eve", Some("7")));
        assert_eq!(eve.groups, ["people", "night shift"]);
        assert_eq!(tokens.user_for_token("plain").unwrap().uid, None);
        assert_eq!(tokens.user_for_token("bare").unwrap().groups, ["system:masters"]);
        assert!(
            tokens.user_for_token("short").is_some()
                && tokens.user_for_token("").is_none()
                && tokens.user_for_token("# who").is_none()
        );
    }

    #[test]
    fn parse_errors_have_the_line_number() {
        for (text, expected_start) in [
            ("ok,a,1\nx,y", "line 2: it must have"),
            (",a,1", "line 1: the token"),
            ("t,a,1\nt,b,2", "line 2: duplicate token"),
            ("t,a,1,\"open", "line 1: a quote is not closed"),
            ("\"t\"x,a,1", "line 1: something follows"),
        ] {
            let message = StaticTokens::parse(text).unwrap_err().to_string();
            assert!(message.starts_with(expected_start), "{message}");
        }
    }
}
