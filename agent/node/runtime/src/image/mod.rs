//! Finds, pulls, imports and stores images.

pub(crate) mod archive;
pub(crate) mod background_work;
pub(crate) mod layers;
pub(crate) mod loaded;
pub(crate) mod manager;
pub(crate) mod manifest;
pub(crate) mod nullable_json;
pub(crate) mod platform;
pub(crate) mod pull;
pub(crate) mod reference;
pub(crate) mod reference_parser;
pub(crate) mod registry;
pub(crate) mod resolver;
pub(crate) mod running_pulls;
pub(crate) mod space_request;
pub(crate) mod store;
