//! The agent's connection to the forwarder. If the forwarder ends, the next call starts it again.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use forwarder::{
    BindFailure, ForwarderConnection, ForwarderError, ForwarderLauncher, ForwarderSettings,
    ForwarderStatistics, RuleChanges,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::{BindNamespace, ProxyConfig};

#[derive(Debug)]
pub(crate) struct ForwarderSession {
    launcher: Arc<ForwarderLauncher>,
    bind_namespace: Option<Arc<dyn BindNamespace>>,
    connection: Option<ForwarderConnection>,
    /// Becomes readable when the forwarder ends.
    process: Option<AsyncFd<OwnedFd>>,
    /// The settings that the forwarder has.
    settings: Option<ForwarderSettings>,
}

impl ForwarderSession {
    pub(crate) fn new(config: &ProxyConfig) -> Self {
        let (launcher, bind_namespace) = (config.forwarder.clone(), config.bind_namespace.clone());
        Self { launcher, bind_namespace, connection: None, process: None, settings: None }
    }

    /// Finds or starts the forwarder. Returns whether the connection is new. Then the forwarder may have other rules.
    pub(crate) async fn connect(&mut self) -> Result<bool, ForwarderError> {
        if self.connection.is_some() {
            return Ok(false);
        }
        let launcher = self.launcher.clone();
        let connection = run_blocking(move || launcher.connect()).await?;
        self.process = Some(sys::register_async_fd(connection.open_process()?, Interest::READABLE)?);
        self.connection = Some(connection);
        self.settings = None;
        Ok(true)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Waits until the forwarder ends. Never completes without a connection.
    pub(crate) async fn wait_until_ended(&mut self) {
        match &self.process {
            // An error means that this process can no longer be watched.
            Some(process) => drop(process.readable().await),
            None => std::future::pending().await,
        }
        (self.connection, self.process) = (None, None);
    }

    /// Sends the settings, unless the forwarder has them.
    pub(crate) async fn configure(&mut self, settings: &ForwarderSettings) -> Result<(), ForwarderError> {
        if self.settings.as_ref() != Some(settings) {
            let (new_settings, namespace) = (settings.clone(), self.bind_namespace.clone());
            let request = move |connection: &mut ForwarderConnection| {
                connection.configure(&new_settings, namespace.as_deref().map(BindNamespace::as_fd))
            };
            self.run(request).await?;
            self.settings = Some(settings.clone());
        }
        Ok(())
    }

    pub(crate) async fn change_rules(
        &mut self,
        changes: RuleChanges,
    ) -> Result<Vec<BindFailure>, ForwarderError> {
        self.run(|connection| connection.change_rules(changes)).await
    }

    pub(crate) async fn read_statistics(&mut self) -> Result<ForwarderStatistics, ForwarderError> {
        self.run(ForwarderConnection::read_statistics).await
    }

    async fn run<T: Send + 'static>(
        &mut self,
        request: impl FnOnce(&mut ForwarderConnection) -> Result<T, ForwarderError> + Send + 'static,
    ) -> Result<T, ForwarderError> {
        let mut connection = self.connection.take().ok_or(ForwarderError::Closed)?;
        let (connection, result) = run_blocking(move || {
            let result = request(&mut connection);
            Ok((connection, result))
        })
        .await?;
        // After other errors, request and response may no longer belong together.
        if matches!(result, Ok(_) | Err(ForwarderError::Failed(_))) {
            self.connection = Some(connection);
        } else {
            self.process = None;
        }
        result
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ForwarderError> + Send + 'static,
) -> Result<T, ForwarderError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| Err(io::Error::other(error).into()))
}
