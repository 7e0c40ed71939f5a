//! Finds the secrets in a `bramble.toml` that is not valid TOML. All results have the length of their input, so that the
//! file can be overwritten in place.

use crate::toml_reader::{MAX_TYPOS, SettingsProblem};

const SECRET_KEYS: [&str; 3] = ["password", "token", "cluster_secret"];

/// Replaces the lines with syntax errors by spaces. Returns `None` if the meaning of the other lines is uncertain.
#[must_use]
pub fn blank_invalid_lines(text: &str, problems: &[SettingsProblem]) -> Option<String> {
    let mut valid_text = String::new();
    for (line, number) in text.split_inclusive('\n').zip(1..) {
        if !problems.iter().any(|problem| problem.line == number && problem.field.is_empty()) {
            valid_text.push_str(line);
        } else if line.split('=').next()?.contains(['[', ']']) {
            // Without this header, the table's password would count for the table before it.
            return None;
        } else {
            valid_text.push_str(&blank_line_from(line, 0));
        }
    }
    let is_valid = toml::de::DeTable::parse(&valid_text).is_ok();
    is_valid.then_some(valid_text)
}

/// Erases what follows the key of a secret in each line. The line becomes invalid TOML, because an empty string would
/// silently get the secret's earlier value.
#[must_use]
pub fn erase_secret_values(text: &str) -> String {
    let erase = |line: &str| blank_line_from(line, find_secret_value(line).unwrap_or(line.len()));
    text.split_inclusive('\n').map(erase).collect()
}

/// Returns the offset of the first secret. Its key is the first word of the line, or a word before `=`.
fn find_secret_value(line: &str) -> Option<usize> {
    let line = Some(line).filter(|line| !line.trim_start().starts_with('#'))?;
    let is_separator = |c: char| !c.is_alphanumeric() && !['_', '-'].contains(&c);
    let first_word_end = line.len() - line.trim_start().trim_start_matches(|c| !is_separator(c)).len();
    let equals_signs = line.match_indices('=').map(|(offset, _)| offset);
    std::iter::once(first_word_end).chain(equals_signs).find_map(|key_end| {
        let key = line[..key_end].trim_end_matches(is_separator).rsplit(is_separator).next()?.to_lowercase();
        let is_secret = SECRET_KEYS.iter().any(|name| strsim::damerau_levenshtein(name, &key) <= MAX_TYPOS);
        let value = line[key_end..].trim_start_matches([' ', '\t', '=']);
        let is_empty_string = ["\"\"", "''"].contains(&value.split([',', '}', '#']).next()?.trim());
        (is_secret && !is_empty_string).then_some(line.len() - value.len())
    })
}

fn blank_line_from(line: &str, offset: usize) -> String {
    let (start, rest) = line.split_at(offset);
    let line_break = &rest[rest.trim_end_matches(['\r', '\n']).len()..];
    format!("{start}{}{line_break}", " ".repeat(rest.len() - line_break.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_values_of_secrets_are_erased() {
        for (line, kept) in [
            ("password = \"sälä", "password = "),
            ("  Pasword: abc", "  Pasword"),
            ("token \"abc\"", "token "),
            ("cluster-secret=\"\"abc\"", "cluster-secret="),
            ("wifi = {ssid = 'a', password = 'abc'", "wifi = {ssid = 'a', password = "),
            ("password = \"\"  # mine", "password = \"\"  # mine"),
            ("#password = \"example\"", "#password = \"example\""),
            ("ssid = \"token\"", "ssid = \"token\""),
        ] {
            let expected = format!("{kept}{}\r\n", " ".repeat(line.len() - kept.len()));
            assert_eq!(erase_secret_values(&format!("{line}\r\n")), expected);
            assert_eq!(erase_secret_values(&expected), expected);
        }
    }
}
