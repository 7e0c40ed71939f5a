//! What is published besides card images.

pub mod bundle;
pub mod deb_package;
pub mod licenses;
pub mod os_list;
pub mod sbom;
pub mod update_index;
