//! Servers in the network of the nodes, which keep running when the nodes fail.

use std::process::{Child, Command, Stdio};

use tests::{TestCluster, repository_root};

/// The server is killed when this is dropped.
pub struct LanServer(Child);

pub fn lan_address(cluster: &TestCluster) -> String {
    cluster.cluster_setting("SUBNET").replace(".0/24", ".1")
}

impl LanServer {
    /// Runs a program of `out/tools` in the cluster's directory, and waits until `url` answers.
    pub fn start(cluster: &TestCluster, command_line: &str, url: &str) -> Self {
        let (name, arguments) = command_line.split_once(' ').expect("arguments");
        let program = repository_root().join("out/tools").join(name);
        assert!(program.exists(), "{name} is missing: run hack/setup --test");
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net=/run/netns/{}-lan", cluster.cluster_name()))
            .arg(program)
            .args(arguments.split(' '));
        command.current_dir(cluster.host_directory()).stdout(Stdio::null()).stderr(Stdio::null());
        let server = Self(command.spawn().expect("nsenter starts"));
        cluster.wait_for_success("lan", &format!("curl -sS {url}"));
        server
    }
}

impl Drop for LanServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
