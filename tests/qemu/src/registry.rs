//! A container registry on the host that serves one image to the guests.

use std::fs;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use crate::bake::write_web_server_image;
use crate::machine::find_free_port;

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A registry on the host's loopback address. It stops when this value is dropped.
#[derive(Debug)]
pub struct ImageRegistry {
    server: Child,
    port: u16,
    /// Contains the registry's data. The directory is deleted when this is dropped.
    _directory: TempDir,
}

impl ImageRegistry {
    /// Starts a registry, and pushes the image of a web server as `name:latest`.
    pub fn with_web_server(name: &str) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("bramble-registry-").tempdir()?;
        let (port, data) = (find_free_port()?, directory.path().join("data"));
        let config = directory.path().join("config.yml");
        let text = format!(
            "version: 0.1\nlog: {{level: warn, accesslog: {{disabled: true}}}}\n\
             storage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: \"127.0.0.1:{port}\"}}\n",
            data.display()
        );
        fs::write(&config, text)?;
        let mut command = Command::new(crate::output_directory().join("tools/docker-registry"));
        let server = command
            .arg("serve")
            .arg(&config)
            .spawn()
            .context("docker-registry cannot be started, run hack/setup --test")?;
        let registry = Self { server, port, _directory: directory };
        registry.push_web_server(name)?;
        Ok(registry)
    }

    fn push_web_server(&self, name: &str) -> Result<()> {
        let directory = tempfile::tempdir()?;
        write_web_server_image(directory.path(), name)?;
        let start = Instant::now();
        while std::net::TcpStream::connect(("127.0.0.1", self.port)).is_err() {
            ensure!(start.elapsed() < START_TIMEOUT, "the registry does not listen after 30 s");
            std::thread::sleep(Duration::from_millis(50));
        }
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../images/build.py");
        let mut push = Command::new("python3");
        push.arg("-B").arg(script).arg("--out").arg(directory.path());
        let output = push.arg("push").arg(format!("http://127.0.0.1:{}", self.port)).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// The registry's address, for guests that reach the host at `host`.
    pub fn address(&self, host: &str) -> String {
        format!("{host}:{}", self.port)
    }
}

impl Drop for ImageRegistry {
    fn drop(&mut self) {
        let _ = self.server.kill();
        let _ = self.server.wait();
    }
}
