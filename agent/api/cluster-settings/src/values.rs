//! A spec as a flat list of fields, so that the same rules apply to all settings.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::spec::SettingsSpec;

pub const ANONYMOUS_FIELD: &str = "statusPage/anonymous";
/// A file that forgets one of these fields must not end backups, renewals or updates, open the status pages or take an address away.
const KEPT_WHEN_OMITTED: [&str; 9] = [
    "clusterAddress",
    "addressPool",
    "backups",
    "certificates",
    "mutedProblems",
    "notifications",
    "statusPage",
    "timeZone",
    "updates",
];

/// Values by their field, such as `registries/docker.io/mirrors`. The separator is a slash, because hosts contain dots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingValues(BTreeMap<String, Value>);

impl SettingValues {
    /// Leaves out nulls and empty objects. A list is one value.
    pub fn from_json(spec: &Value) -> Self {
        let mut values = Self::default();
        for (name, value) in spec.as_object().into_iter().flatten() {
            if value.is_object() {
                let children = Self::from_json(value).0.into_iter();
                values.extend(children.map(|(field, value)| (format!("{name}/{field}"), value)));
            } else if !value.is_null() {
                values.insert(name.clone(), value.clone());
            }
        }
        values
    }

    pub fn from_spec(spec: &SettingsSpec) -> Self {
        Self::from_json(&json!(spec))
    }

    pub fn to_json(&self) -> Value {
        let mut spec = json!({});
        for (field, value) in &self.0 {
            let place = field.split('/').try_fold(&mut spec, |parent, name| {
                Some(parent.as_object_mut()?.entry(name).or_insert_with(|| json!({})))
            });
            if let Some(place) = place {
                *place = value.clone();
            }
        }
        spec
    }

    pub fn to_spec(&self) -> serde_json::Result<SettingsSpec> {
        serde_json::from_value(self.to_json())
    }

    /// Returns the values of the selected fields.
    pub fn select(&self, is_selected: impl Fn(&str) -> bool) -> Self {
        let mut values = self.clone();
        values.retain(|field, _| is_selected(field));
        values
    }

    /// Returns the values of `previous` that stay in effect although this spec omits them.
    pub fn find_kept_values(&self, previous: &Self) -> Self {
        // A complete section replaces the previous section, so that a file can remove the DNS provider. An incomplete
        // section remains after the removal of a manifest, if a command has also set fields.
        let has_complete_acme = ["enabled", "agreeToTerms", "domains"]
            .iter()
            .all(|name| self.contains_key(&format!("certificates/acme/{name}")));
        previous.select(|field| {
            let section = top_level_name(field);
            // A schedule that is still there returns to the cluster's time zone.
            let is_reset =
                is_zone_of_schedule(field) && self.keys().any(|known| top_level_name(known) == section);
            let is_replaced = has_complete_acme && field.starts_with("certificates/acme/");
            KEPT_WHEN_OMITTED.contains(&section) && !is_reset && !is_replaced && !self.contains_key(field)
        })
    }

    /// Sets a value that a command has chosen. It adds no field that only says "off" or repeats the cluster's time zone.
    pub fn adopt(&mut self, field: &str, value: &Value) {
        let zone_name =
            |zone: Option<&Value>| zone.and_then(Value::as_str).unwrap_or("UTC").replace("Etc/UTC", "UTC");
        let is_implied = match is_zone_of_schedule(field) {
            true => zone_name(Some(value)) == zone_name(self.get("timeZone")),
            false => value == "" || (field.ends_with("/enabled") && value == false),
        };
        if !is_implied || self.contains_key(field) {
            self.insert(field.to_owned(), value.clone());
        }
    }
}

impl Deref for SettingValues {
    type Target = BTreeMap<String, Value>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for SettingValues {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

fn is_zone_of_schedule(field: &str) -> bool {
    field.ends_with("/timeZone")
}

/// Returns `backups` for `backups/time`.
pub fn top_level_name(field: &str) -> &str {
    field.split_once('/').map_or(field, |(name, _)| name)
}

/// Returns a text such as `spec.backups.time, spec.timeZone`.
pub fn describe_fields<'a>(fields: impl IntoIterator<Item = &'a String>) -> String {
    let names = fields.into_iter().map(|field| format!("spec.{}", field.replace('/', ".")));
    names.collect::<Vec<_>>().join(", ")
}
