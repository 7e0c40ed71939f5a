//! Explains why a node cannot pull an image.

use problem_kinds::{PhysicalTask, Remedy};
use resources::rules::failure_texts::{PULLS_LIMITED, SOURCE_LACKS_IMAGE};
use resources::rules::image::{PullFailure, PullFailureCause};

use super::{FailureStage, PodFailureDiagnosis};

/// `message` is that of a waiting container or of an event.
pub fn diagnose_pull_failure(message: &str) -> PodFailureDiagnosis {
    let failure = PullFailure::parse(message);
    // The other texts come from libraries and from the kernel, whose errors have no type in an event.
    let has_text = |text: &str| failure.is_some_and(|failure| failure.detail.contains(text));
    let edit_settings = |text: &str| {
        Remedy::new().correct_object(
            format!("{text} with `kubectl edit clustersettings`"),
            "ClusterSettings",
            "",
            "cluster",
        )
    };
    match failure.map_or(PullFailureCause::Other, |failure| failure.cause) {
        PullFailureCause::NotFound => PodFailureDiagnosis::new("The image or its tag does not exist.")
            .with_correction("Correct `image:`"),
        PullFailureCause::WrongPlatform => PodFailureDiagnosis::new(
            "The image does not exist for the CPU of this node.",
        )
        .with_correction("Use an image for this architecture, or choose another node with `nodeSelector`"),
        PullFailureCause::Refused => PodFailureDiagnosis::new(
            "The registry does not give the image to this cluster. The image is private or does not exist.",
        )
        .with_correction("Correct `image:`, or name a Secret with a valid password under `imagePullSecrets`"),
        _ if has_text("No space left") => {
            PodFailureDiagnosis::new("The image cannot be stored, because the node's disk is full.")
                .with_steps(Remedy::new().inspect("See the size of each volume", "kube-config volume ls"))
        }
        _ if has_text(PULLS_LIMITED) || has_text("Too Many Requests") => {
            PodFailureDiagnosis::new("The registry allows no more downloads for some time.").with_steps(
                edit_settings("Wait, or sign in to the registry: set its `secretName` under `registries`"),
            )
        }
        _ if has_text("received corrupt message") => {
            PodFailureDiagnosis::new("The registry does not answer with HTTPS.").with_steps(edit_settings(
                "If your own registry uses plain HTTP, set its `insecure` under `registries`",
            ))
        }
        _ if has_text("peer certificate") => PodFailureDiagnosis::new(
            "The node does not trust the registry's certificate.",
        )
        .with_steps(edit_settings(
            "Check the node's clock. For your own registry, set its `ca` under `registries`",
        )),
        PullFailureCause::Unreachable => {
            let failure = if has_text(SOURCE_LACKS_IMAGE) {
                PodFailureDiagnosis::new("The image or its tag does not exist in one source, such as a mirror, and the node cannot reach another source.")
                    .with_correction("Correct `image:` if its name or tag is wrong")
            } else {
                PodFailureDiagnosis::new("The node cannot reach the registry, and has no earlier download that the pod may use.")
                    .with_correction("If the registry, the name or the tag is wrong, correct `image:`. For an image that you load from a file, set `imagePullPolicy: IfNotPresent`")
            };
            let text = "Check that the registry runs, and that the node's internet connection works";
            let stage = if has_text("dns error") {
                FailureStage::WaitsForNameServer
            } else {
                FailureStage::NotRunning
            };
            failure.with_steps(Remedy::new().physical(text, PhysicalTask::CheckServer)).with_stage(stage)
        }
        PullFailureCause::Other => {
            PodFailureDiagnosis::new("The image cannot be downloaded.").with_correction("Check `image:`")
        }
    }
}
