//! The files that a snapshot has lost: how restic names them, and the tags that record them.

use agent_socket::BackupLosses;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

/// Replaces the tag of a complete snapshot.
pub(crate) const DAMAGED_TAG: &str = "bramble-damaged";
const COUNT_PREFIX: &str = "lost-paths=";
const PATH_PREFIX: &str = "lost=";
/// Each list of the backups contains the tags.
const MAX_NAMED_PATHS: usize = 20;
const ENCODED_IN_TAGS: &AsciiSet = &CONTROLS.add(b',').add(b'%').add(b' ');

pub(crate) fn format_loss_tags(paths: &[Vec<u8>], claim: &str) -> String {
    let root = format!("/{claim}/");
    let names = paths.iter().take(MAX_NAMED_PATHS).map(|path| {
        let path = path.strip_prefix(root.as_bytes()).unwrap_or(path);
        format!(",{PATH_PREFIX}{}", percent_encode(path, ENCODED_IN_TAGS))
    });
    format!("{DAMAGED_TAG},{COUNT_PREFIX}{}{}", paths.len(), String::from_iter(names))
}

/// Each repair adds its own tags.
pub(crate) fn parse_loss_tags(tags: &[String]) -> Option<BackupLosses> {
    let values = |prefix| tags.iter().filter_map(move |tag| tag.strip_prefix(prefix));
    let paths =
        Vec::from_iter(values(PATH_PREFIX).map(|path| percent_decode_str(path).decode_utf8_lossy().into()));
    let count: usize = values(COUNT_PREFIX).filter_map(|count| count.parse::<usize>().ok()).sum();
    tags.iter().any(|tag| tag == DAMAGED_TAG).then(|| BackupLosses { count: count.max(paths.len()), paths })
}

/// Returns the IDs of the snapshots that `restic repair snapshots --dry-run` would change.
pub(crate) fn parse_affected_snapshots(output: &str) -> Vec<String> {
    let sections = output.split("\nsnapshot ").skip(1);
    let affected = sections.filter(|text| text.contains("\nwould save") || text.contains("\nwould delete"));
    affected.filter_map(|text| Some(text.get(..8)?.to_owned())).collect()
}

/// Returns the files and the directories that lack data according to `restic repair snapshots --dry-run`.
pub(crate) fn parse_lost_paths(output: &str) -> Vec<Vec<u8>> {
    let findings = ["removed missing content", "replaced with empty directory", "not readable"];
    let parse = |line: &str| {
        let (path, finding) = line.split_once(" \"")?.1.rsplit_once("\": ")?;
        unescape_go_string(path).filter(|_| findings.contains(&finding))
    };
    output.lines().filter_map(parse).collect()
}

fn unescape_go_string(mut text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some((plain, escaped)) = text.split_once('\\') {
        bytes.extend(plain.bytes());
        let (kind, rest) = escaped.split_at_checked(1)?;
        let digits;
        (digits, text) = rest.split_at_checked("xuU".find(kind).map_or(0, |index| 2 << index))?;
        match kind {
            "x" => bytes.push(u8::from_str_radix(digits, 16).ok()?),
            "u" | "U" => {
                bytes.extend(char::from_u32(u32::from_str_radix(digits, 16).ok()?)?.to_string().bytes())
            }
            _ => bytes.push(b"\x07\x08\t\n\x0b\x0c\r\\\""["abtnvfr\\\"".find(kind)?]),
        }
    }
    bytes.extend(text.bytes());
    Some(bytes)
}

/// Returns the content of restic's `--exclude-file`, which expands variables and trims each line.
pub(crate) fn format_exclusions(paths: &[Vec<u8>]) -> Vec<u8> {
    let mut patterns = Vec::new();
    for path in paths {
        for byte in path {
            match byte {
                b'$' => patterns.extend(b"$$"),
                b'\n' => patterns.extend("[^\x01-\x09\x0b-\u{10ffff}]".bytes()),
                b'*' | b'?' | b'[' | b'\\' => patterns.extend([b'\\', *byte]),
                _ => patterns.push(*byte),
            }
        }
        patterns.extend(b"/\n");
    }
    patterns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_paths_pass_from_the_dry_run_into_tags() {
        let output = r#"
snapshot 11111111 of [/a/b]
  file "/a/b/1, \"ä\": \xff\u00a0\n": removed missing content
  file "/a/b/intact": fixed incorrect size
  dir "/a/b/100%": replaced with empty directory
would save new snapshot

snapshot 22222222 of [/a/b]

would modify 1 snapshots"#;
        assert_eq!(parse_affected_snapshots(output), ["11111111"]);
        let to_losses = |paths: &[Vec<u8>]| {
            parse_loss_tags(&Vec::from_iter(format_loss_tags(paths, "a/b").split(',').map(str::to_owned)))
                .unwrap()
        };
        assert_eq!(to_losses(&parse_lost_paths(output)).paths, ["1, \"ä\": \u{fffd}\u{a0}\n", "100%"]);
        assert!(to_losses(&vec![b"x".to_vec(); 23]).to_string().ends_with("\"x\" and 3 more"));
        assert_eq!(parse_loss_tags(&["bramble".to_owned()]), None);
    }
}
