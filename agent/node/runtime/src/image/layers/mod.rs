//! Downloads, unpacks, stores and shares the layers of images.

pub(crate) mod blob_reader;
pub(crate) mod decompress;
pub(crate) mod download;
pub(crate) mod image_sharing;
pub(crate) mod read_ahead;
pub(crate) mod shared_layers;
pub(crate) mod source;
pub(crate) mod store;
pub(crate) mod unpacker;
