//! Validates the object ClusterSettings, and warns about removals that turn nothing off.

use cluster_settings::{API_GROUP, OBJECT_NAME, PLURAL, SettingValues, describe_fields, validate_spec};
use resources::validation::status_causes::{invalid_long_value, invalid_value};

use super::{AdmissionOperation, AdmissionPlugin, ValidationRequest};
use crate::audit_policy::AuditPolicy;
use crate::status::{Result, Status};
use crate::storage::ObjectStorage;

pub(super) struct SettingsValidation;

impl AdmissionPlugin for SettingsValidation {
    fn validate(&self, _storage: &ObjectStorage, request: &mut ValidationRequest<'_>) -> Result<()> {
        let attributes = &request.attributes;
        let concerns = |operation| attributes.concerns(operation, API_GROUP, PLURAL);
        if concerns(AdmissionOperation::Delete) {
            let warning =
                "the settings stay in effect, and the object is created again: change a field to turn it off";
            attributes.context.add_warnings([warning.to_owned()]);
        }
        let is_written = concerns(AdmissionOperation::Create) || concerns(AdmissionOperation::Update);
        let Some(spec) = attributes.object.filter(|_| is_written).map(|object| &object["spec"]) else {
            return Ok(());
        };
        let previous = attributes.old_object.map(|object| SettingValues::from_json(&object["spec"]));
        let mut values = SettingValues::from_json(spec);
        let kept = values.find_kept_values(&previous.unwrap_or_default());
        values.append(&mut kept.clone());
        let mut causes = validate_spec(&values.to_json());
        if attributes.name() != OBJECT_NAME {
            causes.push(invalid_value(
                "metadata.name",
                attributes.name(),
                &format!("must be {OBJECT_NAME:?}"),
            ));
        }
        if let Some(Err(error)) = spec["audit"]["policy"].as_str().map(AuditPolicy::parse) {
            causes.push(invalid_long_value("spec.audit.policy", &sys::format_error_chain(&error)));
        }
        if !causes.is_empty() {
            return Err(Status::invalid(attributes.kind, attributes.name(), &causes));
        }
        if !kept.is_empty() {
            attributes.context.add_warnings([format!(
                "these omitted fields keep their values until you set other values: {}",
                describe_fields(kept.keys())
            )]);
        }
        Ok(())
    }
}
