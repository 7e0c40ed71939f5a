//! Renders the sections of the page once for all viewers, and only if they have changed.

use std::sync::Arc;

use jiff::Timestamp;

use crate::pages::render::PageSection;
use crate::status::DashboardStatus;

/// The sections of the page, rendered once for all viewers.
#[derive(Default)]
pub(crate) struct RenderedSections {
    status: Option<DashboardStatus>,
    pub(crate) sections: [RenderedSection; PageSection::ALL.len()],
    /// Set when the agent stops. All event streams end then.
    pub(crate) is_closed: bool,
}

#[derive(Clone, Default)]
pub(crate) struct RenderedSection {
    /// Increases with each change. Zero means that the section was not rendered yet.
    pub(crate) version: u64,
    pub(crate) html: Arc<str>,
}

impl RenderedSections {
    /// Renders the sections whose content changed. Returns whether there were any.
    pub(crate) fn render_changes(&mut self, view: DashboardStatus, now: Timestamp) -> bool {
        self.is_closed = false;
        let mut has_changed = false;
        for (section, fragment) in PageSection::ALL.into_iter().zip(&mut self.sections) {
            // Browsers update ages themselves, so a new age alone is not a change.
            if self.status.as_ref().is_some_and(|old| section.is_unchanged(old, &view)) {
                continue;
            }
            match section.render(&view, now) {
                Ok(html) => {
                    *fragment = RenderedSection { version: fragment.version + 1, html: html.into() };
                    has_changed = true;
                }
                Err(error) => tracing::error!(%error, section = %section.id(), "cannot render page section"),
            }
        }
        self.status = Some(view);
        has_changed
    }
}
