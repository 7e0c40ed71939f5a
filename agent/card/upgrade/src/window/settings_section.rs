//! `spec.updates` of the object ClusterSettings. The leader publishes it in the ConfigMap of the window.

use api_client::ApiClient;
use cluster_settings::{
    SectionError, SectionState, SettingsSection, SettingsSpec, UpdatesSpec, change_settings,
    wait_until_published,
};
use serde_json::json;

use super::record::{UPDATE_WINDOW_STORE_KEY, UpdateWindowError, UpdateWindowRecord, UpdateWindowSettings};
use super::schedule::WeeklyWindow;

pub struct UpdateSection;

/// Changes the object for a command, and returns the record with the published window.
pub async fn change_window(
    client: &ApiClient,
    settings: Option<UpdateWindowSettings>,
) -> Result<UpdateWindowRecord, UpdateWindowError> {
    let earlier_state = UpdateWindowRecord::read(client).await?.state;
    change_settings(client, &to_spec(settings.as_ref())).await?;
    let wanted = to_fields(settings.as_ref());
    let is_wanted = |record: UpdateWindowRecord| to_fields(record.settings.as_ref()) == wanted;
    wait_until_published(|| async { UpdateWindowRecord::read(client).await.is_ok_and(is_wanted) }).await?;
    let mut record = UpdateWindowRecord::read(client).await?;
    // The leader sees no change if the owner repeats the window to let a stopped update go on.
    if record.state == earlier_state {
        record.change_settings(record.settings.clone())?;
        if record.state != earlier_state {
            record.write(client).await?;
        }
    }
    Ok(record)
}

/// The object does not tell `Etc/UTC` from `UTC`.
fn to_fields(settings: Option<&UpdateWindowSettings>) -> UpdatesSpec {
    let fields = to_spec(settings).updates;
    UpdatesSpec { time_zone: fields.time_zone.filter(|zone| !zone.ends_with("UTC")), ..fields }
}

fn to_spec(settings: Option<&UpdateWindowSettings>) -> SettingsSpec {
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

    fn published_object(&self) -> &'static str {
        "the ConfigMap kube-system/bramble-update-window"
    }

    fn store_keys(&self) -> &'static [&'static str] {
        &[UPDATE_WINDOW_STORE_KEY]
    }

    async fn read(&self, client: &ApiClient) -> Result<SectionState, SectionError> {
        let record = UpdateWindowRecord::read(client).await?;
        let result = record.state.last_result.as_ref();
        let result =
            result.map(|result| json!({"time": format!("{:.0}", result.time), "message": result.message}));
        Ok(SectionState {
            in_effect: to_spec(record.settings.as_ref()),
            status: json!({"lastUpdate": result}),
        })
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
        let without_zone = |record: &UpdateWindowRecord| UpdatesSpec {
            time_zone: None,
            ..to_spec(record.settings.as_ref()).updates
        };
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
