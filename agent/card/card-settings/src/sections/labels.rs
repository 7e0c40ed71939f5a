//! `[labels]`: labels of the Kubernetes node.

use std::collections::BTreeMap;

use crate::toml_reader::{Diagnostics, TableReader};

pub fn read_labels(
    diagnostics: &mut Diagnostics<'_>,
    table: &TableReader<'_, '_>,
) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    for key in table.keys() {
        let Some(value) = table.read_string_of_user_key(diagnostics, &key.value) else { continue };
        let (prefix, name) = key.value.rsplit_once('/').unwrap_or(("x", &key.value));
        let is_valid_byte =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-".contains(&byte);
        if name.is_empty()
            || !is_valid_label_part(name)
            || prefix.is_empty()
            || prefix.len() > 253
            || !prefix.bytes().all(is_valid_byte)
        {
            diagnostics.report(&key, "is not a valid label name: use at most 63 letters, digits, \"-\", \"_\" and \".\", as in \"example.org/disk\"");
        } else if !is_valid_label_part(&value.value) {
            diagnostics.report(
                &value,
                "is not a valid label value: use at most 63 letters, digits, \"-\", \"_\" and \".\"",
            );
        } else {
            labels.insert(key.value, value.value);
        }
    }
    labels
}

/// Whether the name or value of a label is valid. It begins and ends with a letter or digit, or is empty.
fn is_valid_label_part(text: &str) -> bool {
    let is_valid_end = |byte: Option<u8>| byte.is_none_or(|byte| byte.is_ascii_alphanumeric());
    text.len() <= 63
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && is_valid_end(text.bytes().next())
        && is_valid_end(text.bytes().last())
}
