use super::*;

fn parse_address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[test]
fn socket_addresses_are_stored_in_network_byte_order() {
    let bytes = |text: &str| socket_key(parse_address(text)).map(u32::to_ne_bytes).concat();
    assert_eq!(bytes("10.0.0.5:80")[..16], [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 0, 0, 5]);
    assert_eq!(bytes("[fd00::1:2]:80")[..16], [0xfd, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 2]);
    assert_eq!(socket_key(parse_address("10.0.0.5:80"))[4], u32::from(80_u16.to_be()));
}

#[test]
fn number_of_endpoints_is_limited() {
    let endpoints = vec![parse_address("10.1.0.2:80"); MAX_DIRECT_ENDPOINTS + 1];
    let service = parse_address("10.0.0.5:80");
    assert_eq!(service_entry(service, &endpoints[1..]).unwrap()[0], 16);
    assert!(service_entry(service, &endpoints).is_err());
}

/// All addresses in these tests are on the loopback interface.
mod as_root {
    use super::*;
    use bpf::Register::R0;
    use nix::sys::socket::{Backlog, listen};
    use std::fs;
    use std::net::{TcpListener, TcpStream};
    use std::process::{Child, Command, Stdio};
    use std::time::{Duration, Instant};

    const CLIENT: &str = "
import socket, sys
family = socket.AF_INET6 if ':' in sys.argv[1] else socket.AF_INET
client = socket.socket(family)
client.settimeout(float(sys.argv[3]))
try:
    client.connect((sys.argv[1], int(sys.argv[2])))
    print('%s %s' % client.getpeername()[:2])
except OSError as error:
    print(error.strerror or error)
";

    /// A new cgroup of version 2, which is removed at the end.
    struct TestCgroup(PathBuf);

    impl TestCgroup {
        fn create(name: &str) -> Self {
            let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
            let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
            let root = mount.and_then(|line| line.split(' ').nth(1)).expect("a cgroup2 mount");
            let path = PathBuf::from(format!("{root}/bramble-{name}-{}", std::process::id()));
            fs::create_dir(&path).unwrap();
            Self(path)
        }

        /// Starts a process in this cgroup that connects to an address, and prints the address of its peer.
        fn start_client(&self, address: SocketAddr, timeout: &str) -> Child {
            let script = r#"echo $$ > "$0/cgroup.procs"; exec python3 -c "$@""#;
            let (ip, port) = (address.ip().to_string(), address.port().to_string());
            let mut command = Command::new("sh");
            command.args(["-c", script]).arg(&self.0).args([CLIENT, &ip, &port, timeout]);
            command.stdout(Stdio::piped()).spawn().unwrap()
        }

        fn connect(&self, address: SocketAddr) -> String {
            let output = self.start_client(address, "10").wait_with_output().unwrap();
            String::from_utf8(output.stdout).unwrap().trim().to_owned()
        }
    }

    impl Drop for TestCgroup {
        fn drop(&mut self) {
            fs::remove_dir(&self.0).unwrap();
        }
    }

    fn bind_listener(ip: &str) -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind((ip, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    fn peer_text(address: SocketAddr) -> String {
        format!("{} {}", address.ip(), address.port())
    }

    /// Waits until a client has repeated its SYN to an IPv4 endpoint. The kernel reports the timeout to the program
    /// before it counts the retransmission.
    fn wait_for_repeated_syn(endpoint: SocketAddr) {
        const SYN_SENT: &str = "02";
        let port_suffix = format!(":{:04X}", endpoint.port());
        let has_repeated_syn = |socket: &str| {
            let fields: Vec<&str> = socket.split_whitespace().collect();
            matches!(fields[..], [_, _, remote_address, SYN_SENT, _, _, retransmissions, ..]
                if remote_address.ends_with(&port_suffix) && retransmissions != "00000000")
        };
        let start = Instant::now();
        while !fs::read_to_string("/proc/net/tcp").unwrap().lines().any(has_repeated_syn) {
            assert!(start.elapsed() < Duration::from_secs(60), "no client repeats its SYN to {endpoint}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    #[test]
    fn connections_lead_to_endpoints() {
        let cgroup = TestCgroup::create("connect");
        let (_endpoint, endpoint) = bind_listener("127.0.0.1");
        let (_other_endpoint, other_endpoint) = bind_listener("127.0.0.1");
        // The service itself refuses connections.
        let service = SocketAddr::new("127.0.0.2".parse().unwrap(), endpoint.port());
        let mapped_service = SocketAddr::new("::ffff:127.0.0.2".parse().unwrap(), endpoint.port());
        let program = ConnectProgram::new(cgroup.0.clone()).unwrap();
        assert_eq!(cgroup.connect(service), "Connection refused");
        program.replace_services(&BTreeMap::from([(service, vec![endpoint])])).unwrap();
        assert_eq!(cgroup.connect(service), peer_text(endpoint));
        assert_eq!(cgroup.connect(mapped_service), format!("::ffff:{}", peer_text(endpoint)));
        program.set_endpoints(service, &[other_endpoint]).unwrap();
        assert_eq!(cgroup.connect(service), peer_text(other_endpoint));
        program.remove_service(service).unwrap();
        program.remove_service(service).unwrap();
        assert_eq!(cgroup.connect(service), "Connection refused");

        // The programs of the next agent take the place of the old ones.
        let next_program = ConnectProgram::new(cgroup.0.clone()).unwrap();
        next_program.replace_services(&BTreeMap::from([(service, vec![endpoint])])).unwrap();
        assert_eq!(cgroup.connect(service), peer_text(endpoint));
        ConnectProgram::detach(&cgroup.0).unwrap();
        ConnectProgram::detach(&cgroup.0).unwrap();
        assert_eq!(cgroup.connect(service), "Connection refused");
    }

    #[test]
    fn cgroup_with_own_program_keeps_service_addresses() {
        let cgroup = TestCgroup::create("parent");
        let container = TestCgroup(cgroup.0.join("container"));
        fs::create_dir(&container.0).unwrap();
        let (_endpoint, endpoint) = bind_listener("127.0.0.1");
        let (_forwarder, service) = bind_listener("127.0.0.2");
        let allow = [Instruction::set(R0, 1), Instruction::exit()];
        Program::load(Hook::ConnectIpv4, &allow)
            .unwrap()
            .attach(&container.0, AttachMode::Overridable)
            .unwrap();
        let program = ConnectProgram::new(cgroup.0.clone()).unwrap();
        program.replace_services(&BTreeMap::from([(service, vec![endpoint])])).unwrap();
        assert_eq!(cgroup.connect(service), peer_text(endpoint));
        assert_eq!(container.connect(service), peer_text(service));
    }

    #[test]
    fn endpoint_is_avoided_after_a_failure() {
        let cgroup = TestCgroup::create("failure");
        let (_forwarder, service) = bind_listener("127.0.0.2");
        let program = ConnectProgram::new(cgroup.0.clone()).unwrap();
        let (listener, stopped_endpoint) = bind_listener("127.0.0.1");
        drop(listener);
        program.replace_services(&BTreeMap::from([(service, vec![stopped_endpoint])])).unwrap();
        assert_eq!(cgroup.connect(service), "Connection refused");
        assert_eq!(cgroup.connect(service), peer_text(service));

        // The kernel drops further connections to a full listener.
        let (silent_listener, silent_endpoint) = bind_listener("127.0.0.1");
        listen(&silent_listener, Backlog::new(0).unwrap()).unwrap();
        let pending_connection = TcpStream::connect(silent_endpoint).unwrap();
        program.set_endpoints(service, &[silent_endpoint]).unwrap();
        let waiting_client = cgroup.start_client(service, "60");
        wait_for_repeated_syn(silent_endpoint);
        assert_eq!(cgroup.connect(service), peer_text(service));

        // The endpoint is used again after a connection to it has succeeded.
        drop(pending_connection);
        listen(&silent_listener, Backlog::new(16).unwrap()).unwrap();
        let output = waiting_client.wait_with_output().unwrap();
        assert_eq!(String::from_utf8(output.stdout).unwrap().trim(), peer_text(silent_endpoint));
        assert_eq!(cgroup.connect(service), peer_text(silent_endpoint));
    }
}
