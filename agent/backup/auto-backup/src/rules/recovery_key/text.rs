//! The text of a recovery key: shell variables, and a comment with a checksum for each variable.
//!
//! People store this text in mails, notes and password managers, which wrap, join and quote its lines. The parser finds
//! the variables in any surrounding text, and the checksums decide which reading of a value is the original.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use regex::Regex;

use super::private_ca::CA_VARIABLE;
use super::{RecoveryKeyError, SSH_HOST_VARIABLE, SSH_KEY_VARIABLE, is_known_variable};

/// It is short, because a shell would execute the second half of a wrapped comment.
const HEADER: &str = "# Bramble's recovery key: kube-config auto-backup restore FILE";
/// Limits the work for a long text that follows a value.
const MAX_VALUE_ENDS: usize = 200;

pub(super) fn format_variables(variables: &BTreeMap<String, String>) -> String {
    let (mut text, mut checksums) = (format!("{HEADER}\n"), String::new());
    for (name, value) in variables.iter().rev() {
        // Only a NUL byte cannot be quoted, and no variable can contain one.
        let _ = writeln!(text, "export {name}={}", shlex::try_quote(value).unwrap_or_default());
        let _ = write!(checksums, " {}", compute_checksum(name, value));
    }
    format!("{text}# checksums:{checksums}.\n")
}

pub(super) fn parse_variables(text: &str) -> Result<BTreeMap<String, String>, RecoveryKeyError> {
    let text = remove_markup(text);
    let (checksums, mut variables) = (find_checksums(&text)?, BTreeMap::new());
    for (name, value_text) in find_assignments(&text) {
        if !is_known_variable(name) {
            return Err(RecoveryKeyError::UnknownVariable(name.to_owned()));
        }
        let value = match &checksums {
            Some(checksums) => list_readings(value_text)
                .find(|value| checksums.contains(&compute_checksum(name, value)))
                .ok_or_else(|| RecoveryKeyError::ChangedVariable(name.to_owned())),
            None => {
                guess_value(name, value_text).ok_or_else(|| RecoveryKeyError::UnclosedQuote(name.to_owned()))
            }
        };
        variables.insert(name.to_owned(), value?);
    }
    match checksums {
        Some(checksums) if checksums.len() != variables.len() => Err(RecoveryKeyError::MissingLine),
        _ => Ok(variables),
    }
}

fn compute_checksum(name: &str, value: &str) -> String {
    format!("{:08x}", crc32fast::hash(format!("{name}={value}").as_bytes()))
}

fn compile_pattern(pattern: &str) -> Regex {
    Regex::new(pattern).expect("a constant pattern")
}

/// Removes the quoting of a reply, links, invisible characters, and Markdown's escapes in the names of variables.
fn remove_markup(text: &str) -> String {
    let markup = compile_pattern(
        r"(?mR)^[>\s&&[^\r\n]]*> ?|<(mailto|https?):[^<>]*>|[\u{ad}\u{200b}\u{2060}\u{feff}]",
    );
    let text = markup.replace_all(text, "");
    let escaped_name = compile_pattern(r"(RESTIC|AWS|BRAMBLE)(\\_[A-Z]+)+");
    escaped_name.replace_all(&text, |name: &regex::Captures<'_>| name[0].replace('\\', "")).into_owned()
}

/// Returns `None` for a key from a version without checksums, and for a key whose owner has deleted them.
fn find_checksums(text: &str) -> Result<Option<BTreeSet<String>>, RecoveryKeyError> {
    let text: String = text.split_whitespace().collect();
    let (line, checksum) = (compile_pattern("[cC]hecksums:([0-9a-f]{8,})"), compile_pattern(".{8}"));
    let lines: BTreeSet<&str> = line.captures_iter(&text).map(|found| found.extract::<1>().1[0]).collect();
    if lines.len() > 1 {
        return Err(RecoveryKeyError::SeveralKeys);
    }
    Ok(lines.first().map(|line| checksum.find_iter(line).map(|found| found.as_str().to_owned()).collect()))
}

/// Returns each variable that is not commented out, with the text up to the next variable.
fn find_assignments(text: &str) -> Vec<(&str, &str)> {
    let start = compile_pattern(
        r"(?m)(?<comment>^[ \t]*#+[ \t]*)?(?:(?:[eE]xport\s*)?(?<name>(?:RESTIC|AWS|BRAMBLE)_[A-Z0-9_]+)|export\s+(?<other>[A-Za-z0-9_]+))=",
    );
    let starts: Vec<_> = start.captures_iter(text).collect();
    let ends = starts.iter().skip(1).filter_map(|found| Some(found.get(0)?.start())).chain([text.len()]);
    let assignments = starts.iter().zip(ends).filter(|(found, _)| found.name("comment").is_none());
    assignments
        .filter_map(|(found, end)| {
            Some((found.name("name").or(found.name("other"))?.as_str(), &text[found.get(0)?.end()..end]))
        })
        .collect()
}

/// Returns the values with which `text` may have begun before a program changed it. Shorter values come first.
fn list_readings(text: &str) -> impl Iterator<Item = String> {
    // A value never ends within a word, so that text which the owner has appended counts as a change.
    let ends = text.match_indices(|character: char| character.is_whitespace() || "#<`\\".contains(character));
    ends.map(|(end, _)| end).take(MAX_VALUE_ENDS).chain([text.len()]).flat_map(|end| {
        let plain = undo_typography(&text[..end]).replace(['\u{2013}', '\u{2014}'], "--");
        let words: Vec<&str> = plain.split_whitespace().collect();
        [text[..end].to_owned(), plain.replace(['\r', '\n'], ""), words.join(" "), words.concat()]
            .into_iter()
            .filter_map(|reading| read_first_word(&reading))
    })
}

/// Reads a value without a checksum as a shell would. Only encoded files are so long that their lines are wrapped.
fn guess_value(name: &str, text: &str) -> Option<String> {
    let is_complete_file = |value: &String| BASE64.decode(value).is_ok_and(|file| file.ends_with(b"\n"));
    let is_encoded = [SSH_KEY_VARIABLE, SSH_HOST_VARIABLE, CA_VARIABLE].contains(&name);
    let file = is_encoded.then(|| list_readings(text).filter(is_complete_file).max_by_key(String::len));
    file.flatten()
        .or_else(|| read_first_word(&undo_typography(text).replace("\r\n", "\n").replace(['\r', '\n'], " ")))
}

fn undo_typography(text: &str) -> String {
    text.replace(['\u{2018}', '\u{2019}', '\u{201a}'], "'")
        .replace(['\u{201c}', '\u{201d}', '\u{201e}'], "\"")
        .replace('\u{a0}', " ")
}

fn read_first_word(text: &str) -> Option<String> {
    // With the empty quotes, a value can be empty or begin with `#`.
    shlex::Shlex::new(&format!("''{text}")).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create_variables(repository: &str) -> BTreeMap<String, String> {
        let [key, host] = [21, 4].map(|lines| BASE64.encode("a line of a key file?\n".repeat(lines)));
        [
            ("RESTIC_REPOSITORY", repository),
            ("RESTIC_PASSWORD", "5f0c"),
            (SSH_KEY_VARIABLE, &key),
            (SSH_HOST_VARIABLE, &host),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
    }

    /// Breaks lines at the last space, and within words that are longer than a line.
    fn wrap_lines(text: &str, width: usize) -> String {
        let mut wrapped = String::new();
        for mut line in text.lines() {
            while line.len() > width {
                let (start, rest) = line.split_at(line[..width].rfind(' ').unwrap_or(width));
                writeln!(wrapped, "{start}").unwrap();
                line = rest.trim_start();
            }
            writeln!(wrapped, "{line}").unwrap();
        }
        wrapped
    }

    fn list_stored_forms(text: &str) -> Vec<String> {
        let replacements = [
            ("\n", "\n"),
            ("\n", " \r\n\r\n  "),
            ("\n", "\r"),
            ("\n", " "),
            ("\n", ""),
            ("\n", "\n> > "),
            ("export ", ""),
            ("export ", "Export "),
            ("'", "\u{2019}"),
            (" ", "\u{a0}"),
            ("_", "\\_"),
            ("/", "/\u{200b}"),
            ("me@nas", "me@nas<mailto:me@nas>"),
        ];
        let wrapped = [text.to_owned(), wrap_lines(text, 72)];
        let forms = wrapped.iter().flat_map(|text| replacements.map(|(old, new)| text.replace(old, new)));
        forms.map(|form| format!("Anna's key:\n```sh\n{form}\n```\n-- \nSent from my phone")).collect()
    }

    #[test]
    fn shell_reads_the_variables() {
        let script = format_variables(&create_variables("p$a#s 's")) + "printenv RESTIC_REPOSITORY";
        assert_eq!(
            std::process::Command::new("sh").args(["-c", &script]).output().unwrap().stdout,
            b"p$a#s 's\n"
        );
    }

    #[test]
    fn key_survives_the_programs_in_which_people_store_it() {
        let long_address = format!("rest:https://me:p$a#s--s@nas/{}", "directory/".repeat(9));
        for repository in ["sftp:me@nas:my backups", "/srv/export/a", &long_address] {
            let variables = create_variables(repository);
            let text = format_variables(&variables);
            let rich_forms =
                [("\n", "<br>"), ("\n", "\\\n"), ("--", "\u{2014}")].map(|(old, new)| text.replace(old, new));
            for form in list_stored_forms(&text).into_iter().chain(rich_forms).chain([text.repeat(2)]) {
                assert_eq!(parse_variables(&form).as_ref(), Ok(&variables), "{form}");
            }
        }
    }

    #[test]
    fn key_without_checksums_survives_the_same_programs() {
        let variables = create_variables("sftp:me@nas:my backups");
        let header = "# The recovery key of a Bramble cluster: kube-config auto-backup restore FILE";
        let text = format_variables(&variables).replace(HEADER, header);
        let text = text.split("# checksums").next().unwrap();
        for form in list_stored_forms(text).into_iter().chain([format!("{text}# export RESTIC_PASSWORD=old")])
        {
            assert_eq!(parse_variables(&form).as_ref(), Ok(&variables), "{form}");
        }
    }

    #[test]
    fn changed_key_is_refused() {
        use RecoveryKeyError::*;
        let text = format_variables(&create_variables("/mnt/nas"));
        for (form, error) in [
            (text.replace("/mnt/nas", "/mnt/nas2"), ChangedVariable("RESTIC_REPOSITORY".to_owned())),
            (text.replace("5f0c", "5fOc"), ChangedVariable("RESTIC_PASSWORD".to_owned())),
            (text.replace("export BRAMBLE_SSH_HOST_KEY=", ""), MissingLine),
            (text.clone() + &format_variables(&create_variables("/mnt/other")), SeveralKeys),
            (text.clone() + "export HTTPS_PROXY=a", UnknownVariable("HTTPS_PROXY".to_owned())),
            ("RESTIC_PASSWORD='a".to_owned(), UnclosedQuote("RESTIC_PASSWORD".to_owned())),
        ] {
            assert_eq!(parse_variables(&form), Err(error), "{form}");
        }
    }
}
