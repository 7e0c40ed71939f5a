//! Remembers the service accounts whose requests keep being forbidden.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{RequestAttributes, User};

/// Many programs try a few optional requests when they start.
const MIN_DENIALS: u32 = 5;
const MAX_ACCOUNTS: usize = 64;

#[derive(Clone, Debug)]
pub struct DeniedAccount {
    pub namespace: String,
    pub name: String,
    /// Names the verb and the resource.
    pub last_message: String,
    count: u32,
    first_denial: Instant,
    pub last_denial: Instant,
    user: User,
    /// The fields of the last request's [`RequestAttributes`].
    last_request: [String; 7],
}

#[derive(Default)]
pub(crate) struct DeniedAccounts(Mutex<BTreeMap<String, DeniedAccount>>);

impl DeniedAccounts {
    pub fn record(&self, user: &User, request: &RequestAttributes<'_>, message: &str) {
        let user_name = user.name.as_str();
        let account = user_name.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
        let Some((namespace, name)) = account else { return };
        let (mut accounts, last_denial) = (self.0.lock(), Instant::now());
        let (count, first_denial) = accounts
            .remove(user_name)
            .map_or((1, last_denial), |known| (known.count.saturating_add(1), known.first_denial));
        if accounts.len() < MAX_ACCOUNTS {
            let [namespace, name, last_message] = [namespace, name, message].map(str::to_owned);
            let RequestAttributes { verb, group, plural, subresource, path, .. } = *request;
            let last_request =
                [verb, group, plural, subresource, request.namespace, request.name, path].map(str::to_owned);
            accounts.insert(
                user_name.to_owned(),
                DeniedAccount {
                    namespace,
                    name,
                    last_message,
                    count,
                    first_denial,
                    last_denial,
                    user: user.clone(),
                    last_request,
                },
            );
        }
    }

    pub fn list(
        &self,
        min_duration: Duration,
        max_pause: Duration,
        is_allowed: impl Fn(&User, &RequestAttributes<'_>) -> bool,
    ) -> Vec<DeniedAccount> {
        let mut accounts = self.0.lock();
        accounts.retain(|_, account| {
            let [verb, group, plural, subresource, namespace, name, path] = &account.last_request;
            let request = RequestAttributes { verb, group, plural, subresource, namespace, name, path };
            account.last_denial.elapsed() < max_pause && !is_allowed(&account.user, &request)
        });
        let is_lasting = |account: &&DeniedAccount| {
            account.count >= MIN_DENIALS && account.last_denial - account.first_denial >= min_duration
        };
        accounts.values().filter(is_lasting).cloned().collect()
    }
}
