//! Patches objects with a JSON patch, merge patch or strategic merge patch. Server-side apply is in
//! `apply`.

use resources::KindDescriptor;
use resources::encoding::zero_fields::apply_json_patch_with_zero_fields;
use resources::patch::PatchError;
use serde_json::Value;

use super::ResourceVerbs;
use super::field_validation::check_patched_fields;
use super::server_fields::{ObjectPart, check_object_identity};
use crate::authorization::check_privilege_escalation;
use crate::object::{metadata_mut, str_at};
use crate::request::RequestContext;
use crate::status::{Result, Status};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PatchType {
    Json,
    Merge,
    Strategic,
    Apply,
}

impl PatchType {
    pub fn from_media_type(media_type: &str) -> Result<Self> {
        match media_type {
            "application/json-patch+json" => Ok(Self::Json),
            "application/merge-patch+json" => Ok(Self::Merge),
            "application/strategic-merge-patch+json" => Ok(Self::Strategic),
            "application/apply-patch+yaml" => Ok(Self::Apply),
            other => Err(Status::unsupported_media_type(format!(
                "the body of the request was in an unknown format ({other}) - accepted media types include: \
                 application/json-patch+json, application/merge-patch+json, application/strategic-merge-patch+json, \
                 application/apply-patch+yaml"
            ))),
        }
    }

    /// Returns the patched document.
    pub fn apply_to(self, kind: &KindDescriptor, old: &Value, patch: &Value) -> Result<Value> {
        let result = match self {
            Self::Json => apply_json_patch_with_zero_fields(old, patch),
            // `Apply` gets here only for a Scale, which has no lists. `update_scale` checks for conflicts.
            Self::Merge | Self::Apply => {
                let mut new = old.clone();
                resources::patch::apply_merge_patch(&mut new, patch).map(|()| new)
            }
            // Nothing defines how lists of a custom kind are merged.
            Self::Strategic if kind.custom_version().is_some() => {
                return Err(Status::unsupported_media_type(
                    "the body of the request was in an unknown format - accepted media types include: \
                     application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml",
                ));
            }
            Self::Strategic => {
                let mut new = old.clone();
                resources::patch::apply_strategic_merge_patch(kind, &mut new, patch).map(|()| new)
            }
        };
        match result {
            Ok(new) if !new.is_object() => Err(Status::bad_request("the patched document is not an object")),
            Ok(new) => Ok(new),
            Err(error @ (PatchError::NotApplicable(_) | PatchError::InvalidOperation(_))) => {
                Err(Status::unprocessable(error.to_string()))
            }
            Err(error) => Err(Status::bad_request(error.to_string())),
        }
    }
}

impl ResourceVerbs {
    /// Patches an object. Unless the patch contains a `resourceVersion`, it applies to the latest state and
    /// cannot conflict.
    pub async fn patch(
        &self,
        context: &RequestContext,
        patch_type: PatchType,
        patch: &Value,
    ) -> Result<Value> {
        let (target, kind) = (&context.target, &context.target.kind);
        let make = |old: &Value| {
            let apply_patch = || {
                let mut new = patch_type.apply_to(kind, old, patch)?;
                check_object_identity(target, &mut new).map(|()| new)
            };
            let mut new = apply_patch()?;
            check_patched_fields(context, &mut new, patch_type == PatchType::Strategic, apply_patch)?;
            check_privilege_escalation(&context.user, kind, &new, Some(old), &*self.storage)?;
            if str_at(&new, "/metadata/resourceVersion").is_empty() {
                // A patch can set `resourceVersion` to `null`, so that the version is not checked.
                metadata_mut(&mut new).remove("resourceVersion");
            }
            Ok(new)
        };
        self.guaranteed_update(context, ObjectPart::of_subresource(target.subresource()), make).await
    }
}
