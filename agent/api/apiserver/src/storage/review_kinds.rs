//! The kinds of reviews, such as SubjectAccessReview. The server answers them and does not store them.

use resources::KindDescriptor;
use std::sync::{Arc, LazyLock};

pub(crate) struct ReviewKind {
    pub group: &'static str,
    pub version: &'static str,
    pub plural: &'static str,
    pub kind: &'static str,
    pub namespaced: bool,
}

const fn authorization_review(plural: &'static str, kind: &'static str) -> ReviewKind {
    ReviewKind { group: "authorization.k8s.io", version: "v1", plural, kind, namespaced: false }
}

const fn authentication_review(plural: &'static str, kind: &'static str) -> ReviewKind {
    ReviewKind { group: "authentication.k8s.io", ..authorization_review(plural, kind) }
}

/// The deprecated resource that assigns a pod to a node.
pub(crate) const BINDINGS_RESOURCE: &str = "bindings";

/// All supported reviews. `bindings` is not a review, but is also answered and not stored.
pub(crate) const REVIEWS: &[ReviewKind] = &[
    authorization_review("selfsubjectaccessreviews", "SelfSubjectAccessReview"),
    authorization_review("selfsubjectrulesreviews", "SelfSubjectRulesReview"),
    authorization_review("subjectaccessreviews", "SubjectAccessReview"),
    ReviewKind {
        namespaced: true,
        ..authorization_review("localsubjectaccessreviews", "LocalSubjectAccessReview")
    },
    authentication_review("selfsubjectreviews", "SelfSubjectReview"),
    authentication_review("tokenreviews", "TokenReview"),
    ReviewKind { group: "", namespaced: true, ..authorization_review(BINDINGS_RESOURCE, "Binding") },
];

/// Returns the reviews as descriptors, for OpenAPI.
pub(crate) fn review_descriptors() -> &'static [Arc<KindDescriptor>] {
    static KINDS: LazyLock<Vec<Arc<KindDescriptor>>> = LazyLock::new(|| {
        let kind = |r: &ReviewKind| {
            KindDescriptor::without_storage(r.group, r.version, r.plural, r.kind, r.namespaced)
        };
        REVIEWS.iter().map(|review| Arc::new(kind(review))).collect()
    });
    &KINDS
}
