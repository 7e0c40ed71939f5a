//! Selects objects by labels and fields.

use memchr::memmem::Finder;
use resources::encoding::field_mask::FieldMask;
use resources::selectors::field_selector::FieldSelector;
use resources::selectors::label_selector::Selector;
use resources::{KindDescriptor, value_at};
use store::KvRecord;

use crate::request::{QueryParams, ResourceTarget};
use crate::status::{Result, Status};
use crate::storage::{decode_record, is_stored_as_served, json_string_finder};

/// The label and field selectors of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct SelectionPredicate {
    labels: Selector,
    fields: FieldSelector,
    /// The fields that the selectors compare. `None` if whole objects must be parsed.
    compared_fields: Option<FieldMask>,
    /// Finds text that the JSON of all selected objects contains.
    required_text: Option<Box<Finder<'static>>>,
}

impl SelectionPredicate {
    pub fn from_query(kind: &KindDescriptor, query: &QueryParams) -> Result<Self> {
        let to_bad_request = |e: &dyn std::fmt::Display| Status::bad_request(e.to_string());
        let labels = Selector::parse(query.get("labelSelector").unwrap_or_default())
            .map_err(|e| to_bad_request(&e))?;
        let fields = FieldSelector::parse(query.get("fieldSelector").unwrap_or_default(), kind)
            .map_err(|e| to_bad_request(&e))?;
        Ok(Self::new(labels, fields))
    }

    fn new(labels: Selector, fields: FieldSelector) -> Self {
        let compared_fields = FieldMask::from_pointers(compared_pointers(&labels, &fields));
        // An empty name selects the objects without the field.
        let required_name = |field| fields.required_field_value(field).filter(|name| !name.is_empty());
        let name = required_name("metadata.name").or_else(|| required_name("spec.nodeName"));
        let required_text = name.map(json_string_finder).map(Box::new);
        Self { labels, fields, compared_fields, required_text }
    }

    /// Selects only the object with this name.
    pub fn with_name(self, kind: &KindDescriptor, name: &str) -> Result<Self> {
        let escaped_name = name.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\=");
        let fields = FieldSelector::parse(&format!("metadata.name={escaped_name}"), kind)
            .map_err(|e| Status::bad_request(e.to_string()))?;
        Ok(Self::new(self.labels, fields))
    }

    /// Returns the name that the field selector requires, if any.
    pub fn required_name(&self) -> Option<String> {
        self.fields.required_field_value("metadata.name").map(str::to_owned)
    }

    /// Returns the required name if it identifies one object. Across namespaces, several objects can have the name.
    pub fn name_of_only_object(&self, target: &ResourceTarget) -> Option<String> {
        self.required_name().filter(|_| target.namespace.is_some() || !target.kind.namespaced)
    }

    /// Returns the value that the field selector requires of a field such as `spec.nodeName`, if any.
    pub fn required_value(&self, field: &str) -> Option<&str> {
        self.fields.required_field_value(field)
    }

    /// Returns the JSON pointers of the fields that the selectors compare.
    pub fn compared_pointers(&self) -> impl Iterator<Item = &str> {
        compared_pointers(&self.labels, &self.fields)
    }

    pub fn selects_all(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    /// Returns false if the record is not selected, and that is known without parsing it. Each node watches its own
    /// pods and its own Node, so a change concerns few of the watches.
    pub fn may_match_record(&self, kind: &KindDescriptor, record: &KvRecord) -> bool {
        let Some(text) = &self.required_text else { return true };
        // Fields of custom kinds can have any type. A value that could not be decrypted must cause an error.
        let is_searchable =
            kind.custom_version().is_none() && is_stored_as_served(kind) && record.value.starts_with(b"{");
        !is_searchable || text.find(&record.value).is_some()
    }

    pub fn matches_record(&self, kind: &KindDescriptor, record: &KvRecord) -> Result<bool> {
        if self.selects_all() {
            return Ok(true);
        }
        if !self.may_match_record(kind, record) {
            return Ok(false);
        }
        let mask = self.compared_fields.as_ref().filter(|_| is_stored_as_served(kind));
        let parsed_fields = mask.and_then(|mask| mask.parse(&record.value));
        let object = parsed_fields.map_or_else(|| decode_record(kind, record), Ok)?;
        Ok(self.labels.matches(value_at(&object, "/metadata/labels")) && self.fields.matches(&object))
    }
}

fn compared_pointers<'a>(labels: &Selector, fields: &'a FieldSelector) -> impl Iterator<Item = &'a str> {
    (!labels.is_empty()).then_some("/metadata/labels").into_iter().chain(fields.json_pointers())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn search_for_names_does_not_change_the_selection() {
        let kinds = resources::builtin_kinds();
        let kind = kinds.iter().find(|kind| kind.plural == "pods").unwrap();
        let on_node = |node: &str| json!({"metadata": {"name": "node2"}, "spec": {"nodeName": node}});
        for (selector, object, may_match, matches) in [
            ("spec.nodeName=node1", on_node("node1"), true, true),
            ("spec.nodeName=node1", on_node("node10"), false, false),
            ("spec.nodeName=node2", on_node("node1"), true, false),
            ("spec.nodeName!=node3", on_node("node1"), true, true),
            ("spec.nodeName=", json!({"spec": {}}), true, true),
            ("metadata.name=\"ä", json!({"metadata": {"name": "\"ä"}}), true, true),
            ("metadata.name=web", on_node("node1"), false, false),
        ] {
            let selection =
                SelectionPredicate::new(Selector::default(), FieldSelector::parse(selector, kind).unwrap());
            let record = KvRecord {
                key: "key".into(),
                value: object.to_string().into(),
                create_revision: 1,
                mod_revision: 1,
            };
            assert_eq!(selection.may_match_record(kind, &record), may_match, "{selector} {object}");
            assert_eq!(selection.matches_record(kind, &record).unwrap(), matches, "{selector} {object}");
        }
    }
}
