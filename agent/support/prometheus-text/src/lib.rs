//! Counters and histograms of the agent's components, and their output in Prometheus' text format.
//!
//! The registry of the crate `prometheus-client` does not fit, because most values are computed when they are read.
//!
//! Components change a [`Counter`] or [`Histogram`] without locks. [`MetricsText`] writes the values
//! when a client reads them. Nothing is stored on disk: after a restart all values begin at zero, which Prometheus
//! recognizes.

mod histogram;
mod text;
mod values;

pub use histogram::Histogram;
pub use text::{MetricDescriptor, MetricsText, format_labels};
pub use values::{Counter, LabeledCounters};
