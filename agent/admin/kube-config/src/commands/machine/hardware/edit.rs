//! Changes keys of `[hardware]` in the text of a `bramble.toml`, and keeps its comments.

use anyhow::{Context, Result};
use toml_edit::{Array, DocumentMut, Item, Value};

/// Applies assignments such as `spi=true` and `uarts=3,5`. `KEY=` removes a key. The caller validates the
/// result.
pub fn assign_keys(text: &str, assignments: &[String]) -> Result<String> {
    // The library's message would quote the line, which may have a password.
    let parse = |text: &str| {
        let message =
            "bramble.toml is not valid TOML: `kube-config first-boot --check /boot/bramble.toml` says why";
        text.parse::<DocumentMut>().ok().context(message)
    };
    let mut document = parse(text)?;
    if !document.contains_key("hardware") {
        // The library would add the table before the comments at the end. A setting that the user enables
        // there later would then belong to this table.
        document = parse(&format!("{}\n\n[hardware]\n", text.trim_end()))?;
    }
    let table = document.get_mut("hardware").and_then(Item::as_table_like_mut);
    let table = table.context("bramble.toml: hardware must be a table")?;
    for assignment in assignments {
        let (key, value) = assignment
            .split_once('=')
            .with_context(|| format!("{assignment:?} has no value: write KEY=VALUE, as in spi=true"))?;
        if value.is_empty() {
            table.remove(key).with_context(|| format!("bramble.toml has no hardware.{key} to remove"))?;
        } else if let Some(item) = table.get_mut(key) {
            *item = Item::Value(parse_value(key, value));
        } else {
            table.insert(key, Item::Value(parse_value(key, value)));
        }
    }
    let new_text = document.to_string();
    Ok(if text.contains("\r\n") { new_text.replace("\r\n", "\n").replace('\n', "\r\n") } else { new_text })
}

/// Accepts TOML, and also texts and lists without their quotes and brackets.
fn parse_value(key: &str, text: &str) -> Value {
    let toml_text =
        if key == "uarts" && !text.starts_with('[') { format!("[{text}]") } else { text.to_owned() };
    match toml_text.parse::<Value>() {
        Ok(value) => value,
        Err(_) if key == "kernel_arguments" => text.split_ascii_whitespace().collect::<Array>().into(),
        Err(_) => text.into(),
    }
}
