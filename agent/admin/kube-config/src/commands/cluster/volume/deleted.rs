//! Shows deleted volumes, and asks before one is erased.

use std::path::Path;

use agent_socket::{DeletedVolumeSummary, VolumeErasureQuery, VolumeRequest};
use anyhow::Result;
use resources::values::time::format_human_duration;

use super::format_usage;
use crate::agent_request::post_to_agent;
use crate::output::confirmation::{Confirmation, confirm_destruction};
use crate::output::table::align_columns;

pub(super) fn format_table(volumes: &[DeletedVolumeSummary]) -> Vec<String> {
    let format_time = |seconds: u64| format_human_duration(seconds.cast_signed());
    let format_row = |data: &DeletedVolumeSummary| {
        [
            data.claim.clone().unwrap_or_else(|| "unknown".to_owned()),
            if data.is_directory { data.node.clone() } else { format!("{} (copy)", data.node) },
            format_usage(data.used_bytes),
            data.age_seconds.map_or("unknown".to_owned(), |age| format!("{} ago", format_time(age))),
            data.remaining_seconds.map_or("-".to_owned(), format_time),
            data.volume.clone(),
        ]
    };
    let header = ["CLAIM", "NODE", "USED", "DELETED", "ERASED IN", "VOLUME"].map(str::to_owned);
    align_columns([header].into_iter().chain(volumes.iter().map(format_row)))
}

pub(super) async fn erase(name: &str, socket: &Path, confirmation: Confirmation) -> Result<()> {
    if confirmation != Confirmation::Given {
        let data =
            post_to_agent(socket, &VolumeErasureQuery::PreviewErasure { name: name.to_owned() }).await?;
        let table = format_table(&data).join("\n");
        confirm_destruction(
            confirmation,
            &format!("{table}\nThis data will be erased. Only a backup can bring it back."),
        )?;
    }
    Ok(post_to_agent(socket, &VolumeRequest::Erase { name: name.to_owned() }).await?)
}
