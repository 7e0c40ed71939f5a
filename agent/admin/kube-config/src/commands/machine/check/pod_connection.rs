//! Checks that pods reach their own node. It connects from the network namespace of a pod, because the rules of a
//! firewall can have any form.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::Duration;

use ipnet::Ipv4Net;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::CheckResult;

const NAME: &str = "pod network";
const POD_BRIDGE: &str = "bramble0";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns `None` if there is nothing to test with: no pod runs, the agent does not listen, or the user is not root.
pub(super) fn check_pod_connection(api_port: u16) -> Option<CheckResult> {
    let (namespace, gateway) = find_pod_namespace()?;
    let address = SocketAddr::from((gateway, api_port));
    let connect = move || TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map(drop);
    connect().ok()?;
    // The test needs its own thread, because the thread stays in the pod's network namespace.
    let pod_thread = std::thread::spawn(move || {
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).ok()?;
        Some(connect())
    });
    Some(describe_connection(api_port, &pod_thread.join().ok()??))
}

/// Returns the network namespace of a process whose gateway is the bridge of the pods, and the gateway's address.
fn find_pod_namespace() -> Option<(File, Ipv4Addr)> {
    let bridge_route = procfs::net::route().ok()?.into_iter().find(|route| route.iface == POD_BRIDGE)?;
    let pod_network = Ipv4Net::with_netmask(bridge_route.destination, bridge_route.mask).ok()?;
    procfs::process::all_processes().ok()?.flatten().find_map(|process| {
        let mut routes = process.route().ok()?.into_iter();
        let route =
            routes.find(|route| route.mask.is_unspecified() && pod_network.contains(&route.gateway))?;
        Some((File::open(format!("/proc/{}/ns/net", process.pid)).ok()?, route.gateway))
    })
}

fn describe_connection(port: u16, result: &io::Result<()>) -> CheckResult {
    match result {
        Ok(()) => CheckResult::ok(NAME, "pods reach this node"),
        Err(error) => CheckResult::problem(
            NAME,
            format!("pods cannot reach port {port} of this node ({error})"),
            format!(
                "let the firewall accept them, with `sudo ufw insert 1 allow in on {POD_BRIDGE}`, or with `iifname \
                 \"{POD_BRIDGE}\" accept` in its nftables input chain"
            ),
        ),
    }
}
