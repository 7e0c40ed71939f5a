//! The string form of CEL values.

use serde_json::Value;

use super::time;
use super::value::CelValue;

/// Maximum length in bytes of a string that a function returns.
pub const MAX_STRING_LENGTH: usize = 1 << 20;

/// Formats a value for messages. The output is limited to about `MAX_STRING_LENGTH`, because a shared part
/// can occur many times.
pub fn format_value(value: &CelValue<'_>) -> String {
    let mut output = String::new();
    append_value(value, &mut output);
    output
}

fn append_value<'v>(value: &CelValue<'v>, output: &mut String) {
    let text = match value {
        CelValue::Null => "null".to_owned(),
        CelValue::Bool(b) => b.to_string(),
        CelValue::Int(n) => n.to_string(),
        CelValue::Uint(n) => n.to_string(),
        CelValue::Double(n) => n.to_string(),
        CelValue::String(text) => return output.push_str(text),
        CelValue::Bytes(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        CelValue::Json(Value::Array(_), _) | CelValue::List(_) => {
            output.push('[');
            for (i, item) in value.items_or_keys().unwrap_or_default().iter().enumerate() {
                if output.len() > MAX_STRING_LENGTH {
                    return;
                }
                output.push_str(if i == 0 { "" } else { ", " });
                append_value(item, output);
            }
            return output.push(']');
        }
        CelValue::Json(..) | CelValue::Map(_) => {
            let keys = value.items_or_keys().unwrap_or_default();
            let entry = |key: CelValue<'v>| Some((format_value(&key), value.get_item(&key).ok()??));
            let mut entries: Vec<(String, CelValue<'v>)> = keys.into_iter().filter_map(entry).collect();
            entries.sort_by(|(a, _), (b, _)| a.cmp(b));
            output.push('{');
            for (i, (key, value)) in entries.iter().enumerate() {
                if output.len() > MAX_STRING_LENGTH {
                    return;
                }
                output.push_str(if i == 0 { "" } else { ", " });
                output.push_str(key);
                output.push_str(": ");
                append_value(value, output);
            }
            return output.push('}');
        }
        CelValue::Timestamp(timestamp) => timestamp.to_string(),
        CelValue::Duration(span) => time::format_duration(*span),
        CelValue::Optional(None) => "none".to_owned(),
        CelValue::Optional(Some(value)) => return append_value(value, output),
        CelValue::Type(name) => (*name).to_owned(),
        CelValue::Quantity(amount) => amount.to_string(),
        CelValue::Url(url) => url.text.clone(),
        CelValue::Ip(ip) => ip.to_string(),
        CelValue::Cidr(range) => range.to_string(),
        CelValue::Semver(version) => version.to_string(),
        CelValue::Format(_) | CelValue::AccessCheck(_) | CelValue::AccessDecision(_) => {
            value.type_name().to_owned()
        }
    };
    output.push_str(&text);
}
