//! Interprets restic's error messages. restic reports "repository contains errors" also when it could not read a file, so
//! only a missing file or a wrong checksum counts as damage.

use std::collections::BTreeSet;

use super::failure::FailureCause;
use super::maintenance::RepositoryDamage;
use super::recovery_key::RecoveryKey;

pub(crate) const RETRY_TEXT: &str = "returned error, retrying after";
const MAX_DETAIL_CHARS: usize = 500;
const CHECK_ERRORS_TEXT: &str = "repository contains errors";
const WRONG_CHECKSUM_TEXT: &str = "invalid data returned";
const DAMAGE_SIGNS: [&str; 3] =
    [WRONG_CHECKSUM_TEXT, "ciphertext verification failed", "the repository could be damaged"];
const MISSING_DATA_SIGNS: [&str; 3] =
    ["not found in index", "not found in the index", "not found in repository"];
/// The reason phrase with which the agent's REST server reports a read error. restic repeats it in its error.
pub(crate) const BAD_SECTOR_TEXT: &str = "Bad Sector On The Disk";
/// With each of these errors of a restore, the target has answered, and its data is wrong, too short or absent.
const DAMAGED_FILE_SIGNS: [&str; 12] = [
    BAD_SECTOR_TEXT,
    "ciphertext verification failed",
    "nonce is invalid",
    "decompressing blob",
    "wrong data returned",
    "not found in repository",
    "> does not exist",
    "file does not exist",
    "key does not exist",
    "file is too short",
    "restic-file-too-short",
    "response (416)",
];

fn contains_any(text: &str, signs: &[&str]) -> bool {
    signs.iter().any(|sign| text.contains(sign))
}

/// Whether the target has answered that a file is missing or too short.
fn is_about_missing_file(line: &str) -> bool {
    let signs = ["does not exist", "no such key", "key not found", "(416)", "not satisfiable", "too short"];
    contains_any(&line.to_lowercase(), &signs)
}

fn is_read_error(line: &str) -> bool {
    let starts_with_any = |starts: &[&str]| starts.iter().any(|start| line.trim_start().starts_with(start));
    (starts_with_any(&["Load(", "List("]) && line.contains(") failed: ") && !line.starts_with("Load(<lock/"))
        || starts_with_any(&["ReadFull(", "download error"])
}

fn is_failed_request(line: &str) -> bool {
    (is_read_error(line) && (line.starts_with("List(") || !is_about_missing_file(line)))
        || contains_any(line, &["ssh command exited", "circuit breaker open"])
}

/// Whether the target has refused a read or broken it off. The other errors of that run then prove nothing.
pub(crate) fn has_failed_request(messages: &str) -> bool {
    messages.lines().any(is_failed_request)
}

/// Whether `restic check` ran to its end, and found files that are damaged or that it could not read.
pub(crate) fn has_check_errors(messages: &str) -> bool {
    messages.contains(CHECK_ERRORS_TEXT)
}

pub(crate) fn is_target_full(messages: &str) -> bool {
    let signs = [
        "insufficient storage",
        "no space left",
        "quota exceeded",
        "minimum free drive threshold",
        "cap exceeded",
    ];
    let mut lines = messages.lines().map(str::to_lowercase);
    lines.any(|line| contains_any(&line, &["save(<", "unable to save"]) && contains_any(&line, &signs))
}

/// An append-only server deletes only locks.
fn is_deletion_refused(messages: &str) -> bool {
    let deletions = messages.lines().filter(|line| line.starts_with("Remove(") && !line.contains("<lock/"));
    let mut deletions = deletions.map(str::to_lowercase);
    deletions.any(|line| contains_any(&line, &["403 forbidden", "access denied"]))
}

/// `restic backup` fails with code 3 after it has stored the data again that an earlier snapshot has lost. Its new
/// snapshot is complete unless it reports another error.
pub(crate) fn has_only_stored_lost_data(lines: impl Iterator<Item = String>) -> bool {
    let endings = ["; storing the file again", "run `repair index` to try to repair it"];
    let errors = lines.filter_map(|line| {
        let value: serde_json::Value = serde_json::from_str(&line).ok()?;
        let message = value["error"]["message"].as_str().unwrap_or_default();
        (value["message_type"] == "error").then(|| endings.iter().any(|ending| message.ends_with(ending)))
    });
    errors.reduce(|all, next| all && next).unwrap_or(false)
}

/// `code` is restic's exit code.
pub(crate) fn classify_failure(code: Option<i32>, messages: &str) -> FailureCause {
    let has_any = |signs: &[&str]| contains_any(messages, signs);
    let lacks_pack = |line: &str| line.starts_with("Load(<data/") && is_about_missing_file(line);
    match code {
        Some(10) => FailureCause::RepositoryMissing,
        Some(11) => FailureCause::Locked,
        Some(12) => FailureCause::WrongPassword,
        // restic 0.17.0 has no exit code for this cause.
        _ if has_any(&["wrong password or no key found"]) => FailureCause::WrongPassword,
        _ if has_any(&["bucket does not exist"]) => FailureCause::RepositoryMissing,
        _ if has_any(&["Permission denied ("]) => FailureCause::SshKeyRefused,
        _ if has_any(&["x509: certificate signed by unknown authority"]) => {
            FailureCause::UntrustedCertificate
        }
        _ if is_target_full(messages) => FailureCause::TargetFull,
        _ if has_any(&["no space left on device"]) => FailureCause::NodeDiskFull,
        _ if has_any(&["unable to open", "create repository"]) => FailureCause::TargetUnreachable,
        _ if has_failed_request(messages) => FailureCause::Unreadable,
        _ if is_deletion_refused(messages) => FailureCause::DeletionRefused,
        _ if has_any(&DAMAGE_SIGNS) || has_any(&MISSING_DATA_SIGNS) || messages.lines().any(lacks_pack) => {
            FailureCause::Damaged
        }
        _ if has_any(&[RETRY_TEXT, "403 Forbidden"]) => FailureCause::TargetUnreachable,
        _ => FailureCause::Other,
    }
}

/// Returns the damaged paths in the messages of `restic restore --json`. Returns `None` unless restic has tried all
/// files, and damage explains each of its errors.
pub(crate) fn parse_damaged_paths(messages: &str, target: &str) -> Option<BTreeSet<String>> {
    let (mut paths, mut count) = (BTreeSet::new(), 0);
    for line in messages.lines() {
        let line: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
        let (Some(path), Some(error)) = (line["item"].as_str(), line["error"]["message"].as_str()) else {
            continue;
        };
        let is_damage = match error.contains(target) {
            // restic cannot link a file of which no block has arrived, or set its owner.
            true => !paths.is_empty() && error.ends_with("no such file or directory"),
            false => contains_any(error, &DAMAGED_FILE_SIGNS),
        };
        paths.insert(is_damage.then(|| path.trim_start_matches('/').to_owned())?);
        count += 1;
    }
    messages.contains(&format!("Fatal: There were {count} errors")).then_some(paths)
}

/// Returns what a failed `restic check` has proved, or `None` if its result is unknown.
pub(crate) fn parse_damage(messages: &str) -> Option<RepositoryDamage> {
    let (mut damage, mut incomplete_packs) = (RepositoryDamage::default(), BTreeSet::new());
    for line in messages.lines().filter(|line| !line.starts_with("check successful on second attempt")) {
        if let Some((id, finding)) = line.strip_prefix("pack ").and_then(|rest| rest.split_at_checked(64)) {
            let (is_missing, has_wrong_size) =
                (finding == ": does not exist", finding.starts_with(": unexpected file size"));
            damage.has_wrong_index |= is_missing;
            incomplete_packs.extend(id.get(..10).filter(|_| is_missing || has_wrong_size));
            damage
                .packs
                .extend((has_wrong_size || finding.contains("unexpected pack id")).then(|| id.to_owned()));
        } else if line.ends_with(WRONG_CHECKSUM_TEXT) {
            damage.has_wrong_index |= line.contains("<index/");
            damage.snapshots.extend(find_word_after(line, "<snapshot/").map(str::to_owned));
        } else if line.trim_start().starts_with("decrypting blob <tree/") {
            damage.packs.extend(find_word_after(line, "> from ").map(str::to_owned));
        } else {
            damage.lacks_data |= MISSING_DATA_SIGNS.iter().any(|sign| line.ends_with(sign));
        }
    }
    // Each server has its own words for a missing file. A download error repeats the line before it, without the ID.
    let is_expected = |line: &str| match find_word_after(line, "<data/") {
        Some(id) => incomplete_packs.contains(id),
        None => line.starts_with("download error") && !incomplete_packs.is_empty(),
    };
    let is_unknown = messages.lines().any(|line| is_failed_request(line) && !is_expected(line));
    (!is_unknown && !damage.is_empty()).then_some(damage)
}

/// Returns the short ID of a snapshot that restic could not read.
pub(crate) fn find_unreadable_snapshot(messages: &str) -> Option<&str> {
    messages.rsplit_once("failed to load snapshot ")?.1.split_once(':').map(|(id, _)| id)
}

fn find_word_after<'a>(line: &'a str, marker: &str) -> Option<&'a str> {
    line.split_once(marker)?.1.split(['>', ' ']).next()
}

/// The first line usually has the cause, and the line with `Fatal` its consequence.
pub(crate) fn summarize_messages(messages: &str, key: &RecoveryKey) -> String {
    let unwrap_json = |line: &str| {
        let value: serde_json::Value = serde_json::from_str(line).unwrap_or_default();
        let message = value["message"].as_str().or(value["error"]["message"].as_str()).unwrap_or(line);
        key.hide_credentials(message).lines().next().unwrap_or_default().trim().to_owned()
    };
    let mut lines = messages.lines().map(unwrap_json).filter(|line| {
        line.contains(char::is_alphabetic) && !contains_any(line, &["@@@", CHECK_ERRORS_TEXT])
    });
    let lines: Vec<String> =
        [lines.next(), lines.rfind(|line| line.starts_with("Fatal"))].into_iter().flatten().collect();
    let text = if lines.is_empty() { "ended without a message".to_owned() } else { lines.join("; ") };
    format!("restic: {text}")
        .chars()
        .filter(|character| !character.is_control())
        .take(MAX_DETAIL_CHARS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLIPPED_BIT: &str =
        "pack ID contains 2 errors: [blob 1: ciphertext verification failed unexpected pack id 2]";
    const MISSING_PACK: &str =
        "pack ID: does not exist\nLoad(<data/aaaaaaaaaa>, 9, 0) failed: gone\ndownload error: gone";

    fn parse(messages: &str) -> Option<RepositoryDamage> {
        parse_damage(&format!(
            "{}\nFatal: repository contains errors",
            messages.replace("ID", &"a".repeat(64))
        ))
    }

    #[test]
    fn missing_files_and_wrong_checksums_are_damage() {
        assert_eq!(parse(FLIPPED_BIT).unwrap().packs, ["a".repeat(64)].into());
        assert_eq!(parse("pack ID: unexpected file size: got 1, expected 2").unwrap().packs.len(), 1);
        let tree = "  decrypting blob <tree/6dcc80c9> from 01e4fa57 failed: ciphertext verification failed";
        assert_eq!(parse(tree).unwrap().packs, ["01e4fa57".to_owned()].into());
        let snapshot =
            "error: failed to load snapshot: LoadRaw(<snapshot/231a14fbb1>): invalid data returned";
        assert_eq!(parse(snapshot).unwrap().snapshots, ["231a14fbb1".to_owned()].into());
        assert!(parse("error: LoadRaw(<index/ee5a0f2b14>): invalid data returned").unwrap().has_wrong_index);
        assert!(parse(MISSING_PACK).unwrap().has_wrong_index);
        assert!(parse("  id ID not found in repository").unwrap().lacks_data);
    }

    #[test]
    fn failed_read_makes_the_whole_check_unknown() {
        for failure in [
            "Load(<data/bbbbbbbbbb>, 9, 0) failed: transaction (Class B) cap exceeded",
            "Load(<index/bbbbbbbbbb>, 0, 0) failed: unexpected HTTP response (403): 403 Forbidden",
            "List(data) failed: file does not exist",
            "error: ssh command exited: exit status 255",
        ] {
            for finding in ["", FLIPPED_BIT, MISSING_PACK] {
                let messages = format!("{failure}\n{finding}");
                assert_eq!(parse(&messages), None, "{messages}");
                assert_eq!(classify_failure(Some(1), &messages), FailureCause::Unreadable);
            }
        }
        assert_eq!(parse("pack ID contains 1 errors: [partial download error: unexpected EOF]"), None);
        assert_eq!(parse(&format!("check successful on second attempt, original error {FLIPPED_BIT}")), None);
    }

    #[test]
    fn causes_without_an_exit_code_are_recognized() {
        for (messages, cause) in [
            ("Fatal: wrong password or no key found", FailureCause::WrongPassword),
            ("Remove(<snapshot/1>) failed: 403 Forbidden", FailureCause::DeletionRefused),
            ("Remove(<lock/1>) failed: 403 Forbidden", FailureCause::TargetUnreachable),
            ("Save(<lock/1>) failed: storage cap exceeded", FailureCause::TargetFull),
            ("write /games/save: no space left on device", FailureCause::NodeDiskFull),
        ] {
            assert_eq!(classify_failure(Some(1), messages), cause, "{messages}");
        }
    }

    #[test]
    fn backup_that_stores_lost_data_is_complete_only_without_other_errors() {
        let is_complete = |errors: &[&str]| {
            let format = |text| format!(r#"{{"message_type":"error","error":{{"message":"{text}"}}}}"#);
            has_only_stored_lost_data(errors.iter().map(format))
        };
        let stored = "parts of a not found in the repository index; storing the file again";
        assert!(is_complete(&[stored, stored]));
        assert!(!is_complete(&[stored, "read b: input/output error"]) && !is_complete(&[]));
    }

    #[test]
    fn only_wrong_or_absent_data_counts_as_damage() {
        let count_damaged = |errors: &[&str], total: usize| {
            let format = |(index, error)| {
                serde_json::json!({"error": {"message": error}, "item": format!("/{index}")}).to_string()
            };
            let lines: Vec<String> = errors.iter().enumerate().map(format).collect();
            let messages = format!("{}\nFatal: There were {total} errors", lines.join("\n"));
            parse_damaged_paths(&messages, "/target").map(|paths| paths.len())
        };
        let flipped = "decrypting blob <data/287f0ab2> from 19614e40 failed: ciphertext verification failed";
        let link = "link /target/a /target/b: no such file or directory";
        assert_eq!(
            count_damaged(&[flipped, link, "ReadFull(<data/19>): <data/19> does not exist"], 3),
            Some(3)
        );
        assert_eq!(count_damaged(&[flipped], 2), None);
        assert_eq!(count_damaged(&[link], 1), None);
        for other in [
            "ReadFull(<data/19>): unexpected EOF",
            "ReadFull(<data/19>): ssh command exited: exit status 255",
            "ReadFull(<data/19>): circuit breaker open for file <data/19>",
            "ReadFull(<data/19>): unexpected HTTP response (403): 403 Forbidden",
            "write /target/file is too short: no space left on device",
        ] {
            assert_eq!(count_damaged(&[flipped, other], 2), None, "{other}");
        }
    }
}
