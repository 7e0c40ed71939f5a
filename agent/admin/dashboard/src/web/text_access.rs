//! Asks the API which objects a user may list. The pages show the user the text of only these objects.

use std::collections::BTreeSet;

use futures::future::join_all;

use crate::web::list_permission::ListPermission;
use crate::web::sign_in::{RequiredPermission, TokenClient};

/// A page causes at most so many reviews for single namespaces. The text of further namespaces stays hidden.
const MAX_NAMESPACE_REVIEWS: usize = 128;
/// So many reviews are sent at the same time.
const CONCURRENT_REVIEWS: usize = 16;

/// The permissions that the API has confirmed for a viewer. The default has none.
#[derive(Clone, Debug, Default)]
pub(crate) struct TextAccess(BTreeSet<ListPermission>);

impl TextAccess {
    /// Returns the wanted permissions that a token has. A permission that the API cannot confirm is left out.
    pub(crate) async fn review(
        client: &TokenClient,
        token: Option<&str>,
        wanted: &BTreeSet<ListPermission>,
    ) -> Self {
        let mut access = Self::default();
        let Some(token) = token else { return access };
        // Most users have a role for the whole cluster, which needs only one review for each resource.
        let cluster_wide: BTreeSet<_> = wanted.iter().map(ListPermission::in_all_namespaces).collect();
        if access.add_allowed(client, token, cluster_wide.iter().collect()).await {
            let remaining = wanted.iter().filter(|permission| !access.allows(permission));
            let remaining = remaining.take(MAX_NAMESPACE_REVIEWS).collect();
            access.add_allowed(client, token, remaining).await;
        }
        access
    }

    /// Returns false if the token is invalid or the API does not answer, so that further reviews are useless.
    async fn add_allowed(&mut self, client: &TokenClient, token: &str, wanted: Vec<&ListPermission>) -> bool {
        for permissions in wanted.chunks(CONCURRENT_REVIEWS) {
            let mut reviews = Vec::new();
            for permission in permissions {
                reviews.push(client.has_permission(token, RequiredPermission::List((*permission).clone())));
            }
            let results = join_all(reviews).await;
            let allowed = permissions.iter().zip(&results).filter(|(_, result)| **result == Ok(true));
            self.0.extend(allowed.map(|(permission, _)| (*permission).clone()));
            if results.iter().all(Result::is_err) {
                return false;
            }
        }
        true
    }

    pub(crate) fn allows(&self, permission: &ListPermission) -> bool {
        self.0.contains(permission) || self.0.contains(&permission.in_all_namespaces())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
