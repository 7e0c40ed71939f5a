//! Features of the API server that need nodes or pods.

mod custom_resources;
mod metrics;
mod service_accounts;
mod webhooks_and_proxy;
