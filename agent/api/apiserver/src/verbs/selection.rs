//! Selects objects by labels and fields.

use resources::encoding::field_mask::FieldMask;
use resources::selectors::field_selector::FieldSelector;
use resources::selectors::label_selector::Selector;
use resources::{KindDescriptor, value_at};
use store::KvRecord;

use crate::request::QueryParams;
use crate::status::{Result, Status};
use crate::storage::{decode_record, is_stored_as_served};

/// The label and field selectors of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct SelectionPredicate {
    labels: Selector,
    fields: FieldSelector,
    /// The fields that the selectors compare. `None` if whole objects must be parsed.
    compared_fields: Option<FieldMask>,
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
        let label_pointer = (!labels.is_empty()).then_some("/metadata/labels");
        let compared_fields =
            FieldMask::from_pointers(label_pointer.into_iter().chain(fields.json_pointers()));
        Self { labels, fields, compared_fields }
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

    pub fn selects_all(&self) -> bool {
        self.labels.is_empty() && self.fields.is_empty()
    }

    pub fn matches_record(&self, kind: &KindDescriptor, record: &KvRecord) -> Result<bool> {
        if self.selects_all() {
            return Ok(true);
        }
        let mask = self.compared_fields.as_ref().filter(|_| is_stored_as_served(kind));
        let parsed_fields = mask.and_then(|mask| mask.parse(&record.value));
        let object = parsed_fields.map_or_else(|| decode_record(kind, record), Ok)?;
        Ok(self.labels.matches(value_at(&object, "/metadata/labels")) && self.fields.matches(&object))
    }
}
