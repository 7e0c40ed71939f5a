//! The formats of single values: quantities, times and URLs.

#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub(crate) mod go_url;
pub(crate) mod percent_encoding;
pub mod quantity;
pub mod time;
