//! Receives the few packets of the node that show the outcome of a connection or lookup.

use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::libc;
use socket2::{Domain, SockFilter, SockRef, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::attempts::{AttemptOutcome, AttemptTracker, FlowAttempt};
use crate::packet::parse_packet;

/// Enough for the headers and the longest DNS question.
const CAPTURED_BYTES: usize = 352;
const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
/// The size of a batch and the pause limit the processor time during a flood. The kernel drops the excess.
const MAX_BATCH_PACKETS: usize = 1000;
const BATCH_PAUSE: Duration = Duration::from_millis(250);
/// Packets per second, summed over all interfaces. The socket would slow a transfer that fills a core by a tenth.
const MAX_PACKET_RATE: f64 = 30_000.0;
const LOAD_CHECK_INTERVAL: Duration = Duration::from_secs(3);

const fn instruction(code: u32, operand: u32) -> SockFilter {
    SockFilter::new(code as u16, 0, 0, operand)
}

const fn jump(test: u32, operand: u32, skip_if_true: u8, skip_if_false: u8) -> SockFilter {
    SockFilter::new((libc::BPF_JMP | test) as u16, skip_if_true, skip_if_false, operand)
}

/// Accepts TCP segments with SYN or RST, UDP with port 53, and ICMP's "port unreachable".
const FILTER: [SockFilter; 21] = {
    use libc::{
        BPF_ABS, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JSET, BPF_LDX, BPF_MSH, BPF_RET,
    };
    [
        instruction(BPF_H | BPF_ABS, (libc::SKF_AD_OFF + libc::SKF_AD_PROTOCOL).cast_unsigned()),
        // Each IP version puts the length of its header into X, and the transport protocol into A.
        jump(BPF_JEQ, libc::ETH_P_IP as u32, 0, 3),
        instruction(BPF_LDX | BPF_B | BPF_MSH, 0),
        instruction(BPF_B | BPF_ABS, 9),
        jump(BPF_JA, 3, 0, 0),
        jump(BPF_JEQ, libc::ETH_P_IPV6 as u32, 0, 14),
        instruction(BPF_LDX | BPF_IMM, 40),
        instruction(BPF_B | BPF_ABS, 6),
        // The flags of TCP
        jump(BPF_JEQ, libc::IPPROTO_TCP as u32, 0, 2),
        instruction(BPF_B | BPF_IND, 13),
        jump(BPF_JSET, 0x06, 8, 9),
        // The two ports of UDP
        jump(BPF_JEQ, libc::IPPROTO_UDP as u32, 0, 4),
        instruction(BPF_H | BPF_IND, 0),
        jump(BPF_JEQ, 53, 5, 0),
        instruction(BPF_H | BPF_IND, 2),
        jump(BPF_JEQ, 53, 3, 4),
        // The type and the code of ICMP
        jump(BPF_JEQ, libc::IPPROTO_ICMP as u32, 0, 3),
        instruction(BPF_H | BPF_IND, 0),
        jump(BPF_JEQ, 0x0303, 0, 1),
        instruction(BPF_RET, CAPTURED_BYTES as u32),
        instruction(BPF_RET, 0),
    ]
};

/// Listens on all interfaces in the network namespace of the calling thread, except during bulk transfers.
pub struct FlowCapture {
    listener: Option<PacketListener>,
}

impl FlowCapture {
    pub fn open() -> io::Result<Self> {
        Ok(Self { listener: Some(PacketListener::open()?) })
    }

    /// Reads packets for `duration`, and returns the attempts whose outcome is known by then.
    pub async fn observe_round(&mut self, duration: Duration) -> Vec<FlowAttempt> {
        let (mut remaining, mut packets) = (duration, count_packets());
        while !remaining.is_zero() {
            let interval = remaining.min(LOAD_CHECK_INTERVAL);
            remaining -= interval;
            match &mut self.listener {
                Some(listener) => tokio::time::timeout(interval, listener.read_packets()).await.unwrap_or(()),
                None => tokio::time::sleep(interval).await,
            }
            let earlier_packets = std::mem::replace(&mut packets, count_packets());
            if packets.saturating_sub(earlier_packets) as f64 <= MAX_PACKET_RATE * interval.as_secs_f64() {
                self.listener = self.listener.take().or_else(|| PacketListener::open().ok());
            } else if let Some(listener) = self.listener.take() {
                // The kernel needs some milliseconds to close a packet socket.
                sys::run_blocking(move || drop(listener)).await;
            }
        }
        self.listener.as_mut().map(PacketListener::take_attempts).unwrap_or_default()
    }
}

fn count_packets() -> u64 {
    let interfaces = sys::InterfaceStats::read_all("/proc/thread-self".as_ref()).unwrap_or_default();
    interfaces.iter().map(|interface| interface.received.packets + interface.transmitted.packets).sum()
}

struct PacketListener {
    socket: AsyncFd<OwnedFd>,
    tracker: AttemptTracker,
    /// True if the kernel has dropped packets in the previous round, whose last attempts are judged in this round.
    had_drops: bool,
}

impl PacketListener {
    fn open() -> io::Result<Self> {
        let all_protocols = i32::from((libc::ETH_P_ALL as u16).to_be());
        let socket = Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(all_protocols.into()))?;
        socket.attach_filter(&FILTER)?;
        // An agent in a user namespace cannot exceed the limit of the machine.
        rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, RECEIVE_BUFFER_BYTES)
            .or_else(|_| socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES))?;
        let socket = sys::register_async_fd(socket.into(), Interest::READABLE)?;
        Ok(Self { socket, tracker: AttemptTracker::default(), had_drops: false })
    }

    fn take_attempts(&mut self) -> Vec<FlowAttempt> {
        let mut attempts = self.tracker.take_settled(Instant::now());
        let has_drops = self.take_drop_count() != Some(0);
        if std::mem::replace(&mut self.had_drops, has_drops) || has_drops {
            attempts.retain(|attempt| attempt.outcome != AttemptOutcome::Unanswered);
        }
        attempts
    }

    async fn read_packets(&mut self) {
        let mut buffer = [0; CAPTURED_BYTES];
        loop {
            if let Ok(mut guard) = self.socket.readable().await {
                let now = Instant::now();
                for _ in 0..MAX_BATCH_PACKETS {
                    let result = guard.try_io(|socket| (&*SockRef::from(socket)).read(&mut buffer));
                    let Ok(Ok(length)) = result else { break };
                    if let Some(packet) = parse_packet(&buffer[..length]) {
                        self.tracker.add_packet(packet, now);
                    }
                }
            }
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }

    #[allow(unsafe_code)]
    fn take_drop_count(&self) -> Option<u32> {
        let mut statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
        let mut length = size_of_val(&statistics) as libc::socklen_t;
        // SAFETY: both pointers are valid during the call, and the length is the size of the statistics.
        let result = unsafe {
            libc::getsockopt(
                self.socket.as_raw_fd(),
                libc::SOL_PACKET,
                libc::PACKET_STATISTICS,
                (&raw mut statistics).cast(),
                &raw mut length,
            )
        };
        (result == 0).then_some(statistics.tp_drops)
    }
}

#[cfg(test)]
mod as_root {
    use std::net::{TcpListener, TcpStream, UdpSocket};

    use nix::sched::{CloneFlags, unshare};

    use super::AttemptOutcome::{NoSuchName, Refused, Works};
    use super::*;
    use crate::attempts::AttemptKind::{Connection, Datagram, Lookup};

    #[tokio::test]
    async fn capture_pauses_during_a_bulk_transfer() {
        unshare(CloneFlags::CLONE_NEWNET).expect("root is needed");
        let script = "ip link add v0 type veth peer name v1; ip link set v1 up; ip link set v0 up arp off; ip address add 10.9.0.1/24 dev v0";
        assert!(std::process::Command::new("sh").args(["-ec", script]).status().unwrap().success());
        let (mut capture, socket) = (FlowCapture::open().unwrap(), UdpSocket::bind("10.9.0.1:0").unwrap());
        let transfer = async { (0..9000).for_each(|_| drop(socket.send_to(b"data", "10.9.0.2:9"))) };
        tokio::join!(capture.observe_round(Duration::from_millis(100)), transfer);
        assert!(capture.listener.is_none());
        capture.observe_round(Duration::from_millis(100)).await;
        assert!(capture.listener.is_some());
    }

    #[tokio::test]
    async fn packets_of_the_kernel_show_each_outcome() {
        unshare(CloneFlags::CLONE_NEWNET).expect("root is needed");
        assert!(
            std::process::Command::new("ip").args(["link", "set", "lo", "up"]).status().unwrap().success()
        );
        let mut capture = FlowCapture::open().unwrap();
        let listeners = ["[::1]:1", "127.0.0.1:2"].map(|address| TcpListener::bind(address).unwrap());
        let _clients = ["[::1]:1", "127.0.0.1:2", "127.0.0.1:3"].map(TcpStream::connect);
        SockRef::from(&listeners[1].accept().unwrap().0).set_linger(Some(Duration::ZERO)).unwrap();
        let [client, server] =
            ["127.0.0.1:9", "127.0.0.1:53"].map(|address| UdpSocket::bind(address).unwrap());
        client.send_to(b"data", "127.0.0.1:4").unwrap();
        client.send_to(b"id\x01\0\0\x01\0\0\0\0\0\0\x02DB\x01a\0\0\x01\0\x01", "127.0.0.1:53").unwrap();
        server.send_to(b"id\x81\x03\0\x01\0\0\0\0\0\0", "127.0.0.1:9").unwrap();

        let mut attempts = capture.observe_round(Duration::from_secs(1)).await;
        attempts
            .extend(capture.listener.unwrap().tracker.take_settled(Instant::now() + Duration::from_secs(60)));
        attempts.sort_by_key(|attempt| attempt.server.port());
        assert_eq!(
            Vec::from_iter(attempts.into_iter().map(|attempt| (attempt.kind, attempt.outcome))),
            [
                (Connection, Works),
                (Connection, Refused),
                (Connection, Refused),
                (Datagram, Refused),
                (Lookup("db.a".into()), NoSuchName)
            ]
        );
    }
}
