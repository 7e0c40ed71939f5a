//! `spec.updates` of the object ClusterSettings. The ConfigMap of the window is its working copy.

use api_client::{ApiClient, ApiError};
use cluster_settings::{
    SectionError, SectionState, SettingsSection, SettingsSpec, UpdatesSpec, change_settings,
};
use serde_json::json;

use super::record::{UPDATE_WINDOW_STORE_KEY, UpdateWindowRecord, UpdateWindowSettings};
use super::schedule::WeeklyWindow;

pub struct UpdateSection;

/// Copies the window of a record that a command has written to the object.
pub async fn publish_window(client: &ApiClient, record: &UpdateWindowRecord) -> Result<(), ApiError> {
    change_settings(client, &to_spec(record)).await
}

fn to_spec(record: &UpdateWindowRecord) -> SettingsSpec {
    let settings = record.settings.as_ref();
    let text = settings.map(|settings| settings.window.to_string()).unwrap_or_default();
    let (start, zone) = text.rsplit_once(' ').unzip();
    let updates = UpdatesSpec {
        window: Some(start.unwrap_or_default().to_owned()),
        time_zone: zone.map(str::to_owned),
        index: settings.map(|settings| settings.index.clone().unwrap_or_default()),
    };
    SettingsSpec { updates, ..SettingsSpec::default() }
}

#[async_trait::async_trait]
impl SettingsSection for UpdateSection {
    fn name(&self) -> &'static str {
        "updates"
    }

    fn store_keys(&self) -> &'static [&'static str] {
        &[UPDATE_WINDOW_STORE_KEY]
    }

    async fn read(&self, client: &ApiClient) -> Result<SectionState, SectionError> {
        let record = UpdateWindowRecord::read(client).await?;
        let result = record.state.last_result.as_ref();
        let result =
            result.map(|result| json!({"time": format!("{:.0}", result.time), "message": result.message}));
        Ok(SectionState { in_effect: to_spec(&record), status: json!({"lastUpdate": result}) })
    }

    async fn apply(&self, client: &ApiClient, spec: &SettingsSpec) -> Result<bool, SectionError> {
        let zone = spec.updates.time_zone.as_deref().unwrap_or(spec.default_time_zone());
        let [start, index] = [&spec.updates.window, &spec.updates.index]
            .map(|text| text.clone().filter(|text| !text.is_empty()));
        let window = start.map(|start| WeeklyWindow::parse(&start, Some(zone))).transpose()?;
        let wanted = window.map(|window| UpdateWindowSettings { window, index });
        let mut record = UpdateWindowRecord::read(client).await?;
        if json!(wanted) == json!(record.settings) {
            return Ok(false);
        }
        let without_zone =
            |record: &UpdateWindowRecord| UpdatesSpec { time_zone: None, ..to_spec(record).updates };
        let present = without_zone(&record);
        record.settings.clone_from(&wanted);
        // Setting the window also lets a stopped update go on, which a change of the time zone must not do.
        if without_zone(&record) != present {
            record.change_settings(wanted)?;
        }
        record.write(client).await?;
        Ok(true)
    }
}
