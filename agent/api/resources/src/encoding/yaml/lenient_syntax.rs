//! Rewrites the forms that Kubernetes accepts although the YAML specification and the parser do not.

use serde_saphyr::granit_parser::{ErrorKind, ScanError};

/// Returns the text with a valid form at the place of the error, or `None` if Kubernetes refuses it too. Lines keep
/// their numbers.
pub(super) fn rewrite_lenient_form(text: &str, error: &ScanError) -> Option<String> {
    let (before, rest) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        // `"value"# comment`
        ErrorKind::CommentNotSeparated if rest.starts_with('#') => Some(format!("{before} {rest}")),
        // `[wget, -O, -, URL]`
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => {
            Some(format!("{before}'-'{}", rest.strip_prefix('-')?))
        }
        // `"it\'s"`. The error is at the opening quote.
        ErrorKind::UnknownQuotedScalarEscape => {
            let (inside, after) = rest.split_at_checked(find_escaped_apostrophe(rest)?)?;
            Some(format!("{before}{inside}{}", after.strip_prefix('\\')?))
        }
        _ => None,
    }
}

/// Returns the offset of the first `\'` in the double-quoted scalar at the start of `text`.
fn find_escaped_apostrophe(text: &str) -> Option<usize> {
    let mut characters = text.char_indices().skip(1);
    while let Some((offset, character)) = characters.next() {
        match character {
            '"' => break,
            '\\' if characters.next()?.1 == '\'' => return Some(offset),
            _ => {}
        }
    }
    None
}
