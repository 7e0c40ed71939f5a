//! The controllers of custom resources, aggregated APIs and Helm charts.

pub(crate) mod api_service_availability;
pub(crate) mod crd_finalizer;
pub(crate) mod crd_registration;
pub(crate) mod helm_chart;
