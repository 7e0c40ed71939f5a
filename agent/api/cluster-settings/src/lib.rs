//! The kind ClusterSettings: its fields, their validation, and the functions that read and change its only object.
//!
//! The object is the only input. The crate `settings-sync` puts it into effect. A part of the agent whose values the leader
//! checks before they apply implements [`SettingsSection`].

mod certificates;
mod object;
mod section;
mod section_secrets;
mod spec;
mod validation;
mod values;

pub use certificates::{
    AcmeDnsSpec, AcmeSpec, CERTIFICATE_RETRY_ANNOTATION, CertificatesSpec, DNS_TOKEN_ENTRY, DnsProviderName,
    EXTERNAL_ACCOUNT_ID_ENTRY, EXTERNAL_ACCOUNT_KEY_ENTRY, LETS_ENCRYPT_DIRECTORY, TSIG_ALGORITHMS,
};
pub use object::{
    API_GROUP, COMMAND_TIME_ANNOTATION, KIND, NotPublishedError, OBJECT_NAME, OBJECT_STORE_KEY, PLURAL,
    change_settings, ensure_definition, new_object, read_settings, settings_api, wait_until_published,
    write_referenced_secret,
};
pub use section::{
    RECORD_NAME, SECRET_NAMESPACE, SectionError, SectionState, SettingsSecret, SettingsSection,
    parse_settings_secret, read_referenced_secret,
};
pub use section_secrets::{SectionSecrets, SelectedSecret};
pub use spec::{
    AuditSpec, BackupsSpec, NotificationsSpec, PodNetworkSpec, RegistrySpec, SettingsSpec, SharedIngressSpec,
    StatusPageSpec, UpdatesSpec, VolumesSpec,
};
pub use validation::validate_spec;
pub use values::{ANONYMOUS_FIELD, SettingValues, describe_fields, top_level_name};
