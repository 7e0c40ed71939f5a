//! Explains why a node cannot pull an image.

use problem_kinds::{PhysicalTask, Remedy};

use super::PodFailure;

const MISSING_IN_ONE_SOURCE: &str = "The image or its tag does not exist in one source, such as a mirror, and the node cannot reach another source.";

pub fn diagnose_pull_failure(image: &str, message: &str) -> PodFailure {
    // The name of the image can contain any of the texts. A bare status code could be part of a port or a digest.
    let cause = message.rsplit_once(image).map_or(message, |(_, cause)| cause).to_lowercase();
    let contains_any = |texts: &[&str]| texts.iter().any(|text| cause.contains(text));
    let edit_settings = |text: &str| {
        Remedy::new().correct_object(
            format!("{text} with `kubectl edit clustersettings`"),
            "ClusterSettings",
            "",
            "cluster",
        )
    };
    let is_missing = contains_any(&["not found", "manifest unknown"]);
    if resources::is_image_platform_missing(message) {
        PodFailure::new("The image does not exist for the CPU of this node.")
            .with_correction("Use an image for this architecture, or choose another node with `nodeSelector`")
    } else if contains_any(&["no space left"]) {
        PodFailure::new("The image cannot be stored, because the node's disk is full.")
            .with_steps(Remedy::new().inspect("See the size of each volume", "kube-config volume ls"))
    } else if contains_any(&["unauthorized", "403 forbidden", "authentication required"]) {
        PodFailure::new(
            "The registry does not give the image to this cluster. The image is private or does not exist.",
        )
        .with_correction("Correct `image:`, or name a Secret with a valid password under `imagePullSecrets`")
    } else if contains_any(&["no requests for", "too many requests", "rate limit"]) {
        PodFailure::new("The registry allows no more downloads for some time.").with_steps(edit_settings(
            "Wait, or sign in to the registry: set its `secretName` under `registries`",
        ))
    } else if contains_any(&["received corrupt message"]) {
        PodFailure::new("The registry does not answer with HTTPS.").with_steps(edit_settings(
            "If your own registry uses plain HTTP, set its `insecure` under `registries`",
        ))
    } else if contains_any(&["peer certificate"]) {
        PodFailure::new("The node does not trust the registry's certificate.").with_steps(edit_settings(
            "Check the node's clock. For your own registry, set its `ca` under `registries`",
        ))
    } else if contains_any(&[
        "dns error",
        "lookup",
        "timed out",
        "unreachable",
        "error sending request",
        "connect",
        " answered 5",
    ]) {
        let text = "Check that the registry runs, and that the node's internet connection works";
        let failure = match is_missing {
            true => PodFailure::new(MISSING_IN_ONE_SOURCE)
                .with_correction("Correct `image:` if its name or tag is wrong"),
            false => PodFailure::new("The node cannot reach the registry, and has no earlier download that the pod may use.")
                .with_correction("If the registry, the name or the tag is wrong, correct `image:`. For an image that you load from a file, set `imagePullPolicy: IfNotPresent`"),
        };
        failure.with_steps(Remedy::new().physical(text, PhysicalTask::CheckServer))
    } else if is_missing {
        PodFailure::new("The image or its tag does not exist.").with_correction("Correct `image:`")
    } else {
        PodFailure::new("The image cannot be downloaded.").with_correction("Check `image:`")
    }
}
