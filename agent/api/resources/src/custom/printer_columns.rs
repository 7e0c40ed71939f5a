//! `additionalPrinterColumns`: the columns that `kubectl get` shows for a custom resource.

use serde_json::Value;

use super::json_path::JsonPath;
use crate::CellContext;
use crate::encoding::json::{array_at, int_at, str_at};
use crate::values::time;

/// A table column whose cells are selected by a JSONPath.
#[derive(Clone, Debug)]
pub struct PrinterColumn {
    pub name: String,
    pub value_type: String,
    pub format: String,
    pub description: String,
    pub priority: i64,
    path: JsonPath,
}

/// Returns the columns of a version: the name and the columns in the CRD. If the CRD has none or one is
/// invalid, the age is shown instead.
pub fn read_printer_columns(version: &Value) -> Vec<PrinterColumn> {
    let column = |name: &str, kind: &str, format: &str, path: &str| {
        Some(PrinterColumn {
            name: name.to_owned(),
            value_type: kind.to_owned(),
            format: format.to_owned(),
            description: String::new(),
            priority: 0,
            path: JsonPath::parse(path)?,
        })
    };
    let custom_columns = array_at(version, "/additionalPrinterColumns").iter().map(|c| {
        Some(PrinterColumn {
            description: str_at(c, "/description").to_owned(),
            priority: int_at(c, "/priority").unwrap_or(0),
            ..column(str_at(c, "/name"), str_at(c, "/type"), str_at(c, "/format"), str_at(c, "/jsonPath"))?
        })
    });
    let custom_columns =
        custom_columns.collect::<Option<Vec<_>>>().filter(|custom_columns| !custom_columns.is_empty());
    let age = || column("Age", "date", "", ".metadata.creationTimestamp").into_iter().collect();
    let name = column("Name", "string", "name", ".metadata.name");
    name.into_iter().chain(custom_columns.unwrap_or_else(age)).collect()
}

impl PrinterColumn {
    /// Returns the cell of an object; `null` if there is no value or its type is not that of the column.
    pub fn cell_value(&self, object: &Value, context: &CellContext) -> Value {
        let Some(value) = self.path.select_values(object).into_iter().next() else { return Value::Null };
        match (self.value_type.as_str(), value) {
            ("integer", Value::Number(n)) =>
            {
                #[allow(clippy::cast_possible_truncation, reason = "as upstream shortens fractions")]
                n.as_i64().or_else(|| n.as_f64().map(|n| n as i64)).map_or(Value::Null, Value::from)
            }
            ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
            ("date", Value::String(timestamp)) => time::parse_rfc3339(timestamp)
                .map_or_else(|| "<invalid>".to_owned(), |_| time::format_age(timestamp, context.now))
                .into(),
            ("string", _) => format_string_cell(value).into(),
            _ => Value::Null,
        }
    }
}

fn format_string_cell(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "<none>".to_owned(),
        other => other.to_string(),
    }
}
