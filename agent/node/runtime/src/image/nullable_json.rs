//! Deserializes the `null` of image manifests and configs. Tools written in Go write it for empty lists and
//! maps.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

/// Deserializes `null` as the default value.
pub(crate) fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// Deserializes a list in which the list itself and each item can be `null`.
pub(crate) fn null_items_as_default<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Default + Deserialize<'de>,
{
    let items: Option<Vec<Option<T>>> = Option::deserialize(deserializer)?;
    Ok(items.into_iter().flatten().map(Option::unwrap_or_default).collect())
}

/// Deserializes a map in which the map itself and each value can be `null`.
pub(crate) fn null_values_as_default<'de, D>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error>
where
    D: Deserializer<'de>,
{
    let values: Option<BTreeMap<String, Option<String>>> = Option::deserialize(deserializer)?;
    Ok(values.into_iter().flatten().map(|(key, value)| (key, value.unwrap_or_default())).collect())
}
