//! Keeps add-ons, and the definitions of built-in custom kinds, at the version of the agent that leads.

use std::time::Duration;

use anyhow::Result;
use api_client::ApiClient;
use manifests::AddonSettings;
use store::{Kv, wait_for_change};
use sys::Backoff;
use tokio::time::sleep;

/// Pauses after a failure. They double after each.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// From this pause on, a failure is more than the start of a leader.
const REPORTED_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Updates everything once, and again after each change of the cluster's settings. Never returns.
pub async fn keep_addons_updated(client: ApiClient, settings: AddonSettings, kv: impl Kv) {
    // A trial system may be rolled back.
    upgrade::wait_until_trial_ends().await;
    loop {
        let revision = kv.revision();
        update_until_done(&client, settings).await;
        wait_for_change(&kv, cluster_settings::OBJECT_STORE_KEY, revision).await;
        sleep(MIN_RETRY_DELAY).await;
    }
}

async fn update_until_done(client: &ApiClient, settings: AddonSettings) {
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    while let Err(error) = update_addons(client, settings).await {
        let retry_delay = backoff.next_delay();
        if retry_delay < REPORTED_RETRY_DELAY {
            tracing::debug!(error = format_args!("{error:#}"), "cannot update add-ons yet");
        } else {
            tracing::warn!(error = format_args!("{error:#}"), "cannot update add-ons");
        }
        sleep(retry_delay).await;
    }
}

async fn update_addons(client: &ApiClient, settings: AddonSettings) -> Result<()> {
    // Add-ons are updated even if the definitions are refused.
    let definitions_result = manifests::apply_builtin_definitions(client).await;
    manifests::update_enabled_addons(client, settings).await?;
    Ok(definitions_result?)
}
