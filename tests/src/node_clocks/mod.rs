//! Gives each node of a test cluster a wall clock of its own.
//!
//! An agent sets the system clock if its own time is behind the leader's. That clock belongs to the machine that runs the
//! tests, so nodes with shifted clocks must lack `CAP_SYS_TIME`.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use crate::cluster::TestCluster;

/// The wall clocks of a cluster's nodes.
#[derive(Debug)]
pub struct NodeClocks {
    cluster_directory: PathBuf,
}

impl NodeClocks {
    /// Prepares the disks of a cluster that has not started yet. From now on, no program that this thread or its new threads
    /// start can set the machine's clock.
    pub fn install(cluster: &TestCluster, nodes: usize) -> Self {
        remove_capability_from_bounding_set(CapabilitySet::SYS_TIME).expect("the tests run as root");
        assert_cannot_set_clock(&cluster.run_on_host("cat /proc/self/status").stdout);
        let clocks = Self { cluster_directory: cluster.host_directory() };
        let output = cluster.run_on_host(&format!(
            "mkdir -p {0} && cc -shared -fPIC -O2 -Wall -Werror -o {0}/clock-offset.so tests/src/node_clocks/clock_offset.c",
            clocks.cluster_directory.join("bin").display()
        ));
        assert_eq!(output.code, 0, "{}", output.stderr);
        for node in 1..=nodes {
            clocks.set_offset(node, 0);
            let etc = clocks.cluster_directory.join(format!("n{node}/disk/etc"));
            fs::create_dir_all(&etc).expect("the tests run as root");
            fs::write(etc.join("ld.so.preload"), "/usr/lib/bramble/clock-offset.so\n")
                .expect("the tests run as root");
        }
        clocks
    }

    /// Sets how far a node's clock is ahead of the machine's clock. The node can be running or switched off.
    pub fn set_offset(&self, node: usize, seconds: i64) {
        if let Ok(init) = fs::read_to_string(self.cluster_directory.join(format!("n{node}/pid"))) {
            let status = fs::read_to_string(format!("/proc/{}/status", init.trim()));
            assert_cannot_set_clock(&status.expect("a node with a PID file runs"));
        }
        let path = self.cluster_directory.join(format!("bin/clock-offset.node{node}"));
        // The file must not be truncated, because running programs map it.
        let file = File::options().write(true).create(true).truncate(false).open(&path);
        file.and_then(|mut file| file.write_all(&seconds.to_ne_bytes()))
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
}

/// Checks that neither the process with this `/proc/PID/status` nor its descendants can get the capability.
fn assert_cannot_set_clock(status: &str) {
    for set in ["CapInh:", "CapPrm:", "CapBnd:"] {
        let mask = status.lines().find_map(|line| line.strip_prefix(set)).expect("a process has this set");
        let mask = u64::from_str_radix(mask.trim(), 16).expect("a hexadecimal number");
        assert_eq!(mask & CapabilitySet::SYS_TIME.bits(), 0, "{set} a node could set the machine's clock");
    }
}
