//! Selects rows by namespace and text.

use askama::filters::urlencode_strict;

use crate::pages::text::sanitize_name;
use crate::web::text_access::TextAccess;

/// The query of the status page. The default selects all rows, without the text that needs a sign-in.
#[derive(Clone, Debug, Default, serde::Deserialize)]
#[serde(default)]
pub(crate) struct RowFilter {
    pub(crate) namespace: String,
    /// Each word has to occur in the namespace or a field of the row, in upper or lower case.
    #[serde(rename = "q")]
    pub(crate) text: String,
    /// Selects the pods of one node, for its page.
    #[serde(skip)]
    pub(crate) node_name: Option<String>,
    #[serde(skip)]
    pub(crate) text_access: TextAccess,
}

impl RowFilter {
    pub(crate) fn sanitized(&self) -> Self {
        Self {
            namespace: sanitize_name(&self.namespace),
            text: sanitize_name(self.text.trim()),
            ..Self::default()
        }
    }

    /// The path of the status page with this filter.
    pub(crate) fn page_path(&self) -> String {
        if self.is_active() { filtered_page_path(&self.namespace, &self.text) } else { "/".to_owned() }
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.namespace.is_empty() || !self.text.is_empty()
    }

    pub(crate) fn matches<'a>(&self, namespace: &str, fields: impl IntoIterator<Item = &'a String>) -> bool {
        if !self.namespace.is_empty() && self.namespace != namespace {
            return false;
        }
        if self.text.is_empty() {
            return true;
        }
        let row =
            fields.into_iter().fold(namespace.to_owned(), |row, field| row + " " + field).to_lowercase();
        self.text.to_lowercase().split_whitespace().all(|word| row.contains(word))
    }
}

/// The path of the status page with a filter for one object.
pub(crate) fn filtered_page_path(namespace: &str, name: &str) -> String {
    format!("/?namespace={}&q={}", encode_url_component(namespace), encode_url_component(name))
}

pub(crate) fn encode_url_component(text: &str) -> String {
    let Ok(encoded) = urlencode_strict(text);
    encoded.to_string()
}
