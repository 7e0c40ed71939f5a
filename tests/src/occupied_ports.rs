//! Occupies ports, for tests in which Bramble cannot listen.

use std::fmt::Display;

use crate::cluster::TestCluster;

impl TestCluster {
    /// Starts a web server that is not Bramble, and waits until it listens. Returns its process ID on `machine`.
    #[track_caller]
    pub fn occupy_port(&self, machine: impl Display, port: u16) -> String {
        let server =
            format!("cd /tmp; setsid python3 -m http.server --bind 0.0.0.0 {port} >/dev/null 2>&1 & echo $!");
        let pid = self.run(&machine, &server);
        self.wait_for_success(machine, &format!("test -n \"$(ss -Hltn 'sport = :{port}')\""));
        pid.trim().to_owned()
    }

    /// Ends the server of [`TestCluster::occupy_port`], and waits until its process has closed the port.
    #[track_caller]
    pub fn release_port(&self, machine: impl Display, pid: &str) {
        self.run(&machine, &format!("kill {pid}"));
        self.wait_for_success(machine, &format!("test -z \"$(ls /proc/{pid}/fd)\""));
    }
}
