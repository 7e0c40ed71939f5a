//! Device trees: compiles overlays, and checks both against the firmware and the drivers of an image.
//!
//! QEMU runs neither the Pi's firmware nor most of its devices, so no boot test finds these errors.

pub mod drivers;
pub mod firmware;
pub mod nodes;
pub mod overlays;
