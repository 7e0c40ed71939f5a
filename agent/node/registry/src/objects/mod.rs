//! The Kubernetes objects of the registry: its settings and the names of images.

pub(crate) mod cluster_objects;
pub(crate) mod host_names;
pub(crate) mod image_catalog;
pub(crate) mod image_repository;
pub(crate) mod settings;
