//! Interprets the message of a container that waits for its image.

/// Whether the message says that the image has no variant for the node's platform. Recognizes the messages of
/// Bramble's runtime and of containerd.
pub fn is_image_platform_missing(message: &str) -> bool {
    let is_bramble_message =
        message.rfind("no image for linux/").is_some_and(|offset| message[offset..].contains("; it has "));
    is_bramble_message || message.contains("no match for platform in manifest")
}
