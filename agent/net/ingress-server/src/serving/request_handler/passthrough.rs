//! Passes a TLS connection to an application without decrypting it.

use resources::rules::home_names::is_home_name;
use tokio::time::timeout;
use tower::BoxError;

use super::RequestHandler;
use super::forwarding::select_backend;
use crate::limits::client_stream::ClientStream;
use crate::limits::connection_usage::ConnectionUsage;
use crate::routing::table::Route;

impl RequestHandler {
    /// For the limits of the route, the connection counts as one request.
    pub async fn pass_connection_through(
        &self,
        host: &str,
        route: &Route,
        mut stream: ClientStream,
        usage: &ConnectionUsage,
    ) -> Result<(), BoxError> {
        let (policy, client) = (&route.policy, usage.connection.address);
        let is_home_only = is_home_name(host) && !policy.has_own_allow_list();
        if !policy.client_addresses.allows(client)
            || (is_home_only && !self.home_network.read().contains(client))
        {
            return Err("the route does not allow the network of the client".into());
        }
        let permits = policy.limits.iter().filter_map(|limit| self.limiter.admit(limit, client).transpose());
        let permits =
            permits.collect::<Result<_, _>>().map_err(|_| "the client has reached a limit of the route")?;
        {
            // As for a WebSocket, the buffers have a fixed size.
            let mut state = usage.lock();
            (state.is_upgraded, state.upgrade_permits) = (true, permits);
            state.settle_input();
        }
        let backend = select_backend(&route.action).map_err(|_| "the route has no application")?;
        for address in self.selector.select_candidates(&self.backend_endpoints(backend).await, None) {
            if !self.home_network.read().may_hide_client(client, address) {
                continue;
            }
            match timeout(policy.timeouts.connect, self.connections.open_stream(address)).await {
                Ok(Ok(mut application)) => {
                    tokio::io::copy_bidirectional(&mut stream, &mut application).await?;
                    return Ok(());
                }
                _ => self.selector.record_failure(address),
            }
        }
        Err("no endpoint of the route accepts connections".into())
    }
}
