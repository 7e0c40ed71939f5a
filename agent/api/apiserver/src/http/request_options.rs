//! Reads the options of a request from its query and its headers.

use http::{HeaderMap, header};
use resources::values::time::parse_go_duration;
use tokio::time::{Instant, timeout_at};

use super::encoding::response_format::header_str;
use super::route::Route;
use crate::authorization::User;
use crate::request::{FieldOwnership, FieldValidation, QueryParams, RequestContext};
use crate::status::{Result, Status};
use crate::verbs::PatchType;

/// Maximum length of a field manager's name in bytes, the same as upstream's.
const MAX_FIELD_MANAGER_LENGTH: usize = 128;

/// Returns when the parameter `timeout` ends a request. As upstream, a duration of zero or less sets no deadline, and
/// long-running requests are not checked: the query of a proxied request belongs to another server.
pub(super) fn read_deadline(route: &Route, query: &QueryParams) -> Result<Option<Instant>> {
    let Some(text) = query.get("timeout") else { return Ok(None) };
    let is_long_running = matches!(route, Route::Resource(target) if query.get_bool("watch")
        || matches!(target.subresource(), "attach" | "exec" | "log" | "portforward" | "proxy"));
    if is_long_running {
        return Ok(None);
    }
    let timeout = parse_go_duration(text).ok_or_else(|| {
        Status::bad_request(format!(
            "invalid timeout specified in the request URL - time: invalid duration {text:?}"
        ))
    })?;
    Ok(timeout.is_positive().then(|| Instant::now() + timeout.unsigned_abs()))
}

/// Drops the work at the deadline, as if the client had disconnected. The store applies a transaction entirely or not at all.
pub(super) async fn run_until<F: Future>(deadline: Option<Instant>, work: F) -> Result<F::Output> {
    let Some(deadline) = deadline else { return Ok(work.await) };
    timeout_at(deadline, work).await.map_err(|_| {
        Status::timeout("request did not complete within requested timeout: check whether a write was applied before you repeat it")
    })
}

/// Reads the options that all writes have: field validation, field manager and dry run.
pub(super) fn read_write_options(context: &mut RequestContext, headers: &HeaderMap) -> Result<()> {
    context.field_validation = match context.query.get("fieldValidation") {
        None | Some("Warn") => FieldValidation::Warn,
        Some("Ignore") => FieldValidation::Ignore,
        Some("Strict") => FieldValidation::Strict,
        Some(other) => {
            return Err(Status::unprocessable(format!(
                "fieldValidation: Unsupported value: {other:?}: supported values: \"Ignore\", \"Strict\", \"Warn\""
            )));
        }
    };
    context.field_manager = field_manager(&context.user, &context.query, headers)?;
    context.dry_run = context.query.is_dry_run()?;
    Ok(())
}

/// Reads `force`, which only an apply may have. An apply also needs `fieldManager`.
pub(super) fn read_patch_options(context: &mut RequestContext, patch_type: PatchType) -> Result<()> {
    let query = &context.query;
    let has_force = query.get("force").is_some();
    match patch_type {
        PatchType::Apply if query.get("fieldManager").is_none() => {
            Err(invalid_patch_options("fieldManager", "Required value: is required for apply patch"))
        }
        PatchType::Apply => {
            context.field_ownership = FieldOwnership::Apply { force: has_force && query.get_bool("force") };
            Ok(())
        }
        _ if has_force => {
            Err(invalid_patch_options("force", "Forbidden: may not be specified for non-apply patch"))
        }
        _ => Ok(()),
    }
}

/// Returns the field manager of a write: the parameter `fieldManager`, else the user agent, else a name made
/// from the user.
fn field_manager(user: &User, query: &QueryParams, headers: &HeaderMap) -> Result<String> {
    if let Some(name) = query.get("fieldManager") {
        let message = if name.len() > MAX_FIELD_MANAGER_LENGTH {
            Some(format!("Too long: may not be more than {MAX_FIELD_MANAGER_LENGTH} bytes"))
        } else {
            let has_control_characters = name.chars().any(char::is_control);
            has_control_characters
                .then(|| format!("Invalid value: {name:?}: should only contain printable characters"))
        };
        return message
            .map_or(Ok(name.to_owned()), |message| Err(invalid_patch_options("fieldManager", &message)));
    }
    let agent = header_str(headers, header::USER_AGENT).split('/').next().unwrap_or_default();
    if !agent.is_empty() {
        return Ok(agent.chars().filter(|c| !c.is_control()).take(MAX_FIELD_MANAGER_LENGTH).collect());
    }
    // In-process clients send no user agent.
    Ok(match user.name.strip_prefix("system:") {
        Some(name) if name.starts_with("node:") => "kubelet".to_owned(),
        Some(name) => name.rsplit(':').next().unwrap_or_default().to_owned(),
        None => "unknown".to_owned(),
    })
}

fn invalid_patch_options(field: &str, message: &str) -> Status {
    Status::unprocessable(format!("PatchOptions.meta.k8s.io \"\" is invalid: {field}: {message}"))
}
