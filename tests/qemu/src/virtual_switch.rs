//! An Ethernet switch between guests, which can be disconnected, lose frames and delay them. QEMU's `stream`
//! sockets send each frame after its length (four bytes, big-endian). The host can be connected, too: see
//! `VirtualSwitch::with_host`.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::Mutex;
use tempfile::TempDir;

/// An Ethernet frame is never longer, even with VLAN tags.
const MAX_FRAME_SIZE: usize = 65_536;
/// Maximum number of frames that wait for delivery, and that wait for one guest. If a queue is full, the
/// sender has to wait, as with Ethernet flow control.
const MAX_QUEUED_FRAMES: usize = 4096;
/// A guest that receives nothing delays the others for this long at most. (While it boots, a guest may
/// receive nothing for minutes.)
const FULL_QUEUE_TIMEOUT: Duration = Duration::from_millis(200);

type SwitchPorts = Arc<Mutex<HashMap<u64, SwitchPort>>>;

/// The connection to one guest.
#[derive(Debug)]
struct SwitchPort {
    queue: SyncSender<Arc<Vec<u8>>>,
    /// The queue was full for too long. New frames are dropped at once until there is room again.
    is_blocked: bool,
}

impl SwitchPort {
    fn new(mut socket: UnixStream) -> Self {
        let (queue, frames) = sync_channel::<Arc<Vec<u8>>>(MAX_QUEUED_FRAMES);
        std::thread::spawn(move || frames.iter().try_for_each(|frame| socket.write_all(&frame)));
        Self { queue, is_blocked: false }
    }

    /// Returns `false` if the guest is off and can be removed from the switch.
    fn send_frame(&mut self, frame: &Arc<Vec<u8>>) -> bool {
        let deadline = Instant::now() + if self.is_blocked { Duration::ZERO } else { FULL_QUEUE_TIMEOUT };
        loop {
            match self.queue.try_send(frame.clone()) {
                Err(TrySendError::Full(_)) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                result => {
                    self.is_blocked = matches!(result, Err(TrySendError::Full(_)));
                    return !matches!(result, Err(TrySendError::Disconnected(_)));
                }
            }
        }
    }
}

/// The host's address in the network of `VirtualSwitch::with_host`.
pub const HOST_ADDRESS: &str = "10.9.0.254";

/// Quality of all connections of a switch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkConditions {
    /// All frames are lost.
    pub disconnected: bool,
    /// Percentage of lost frames.
    pub loss_percent: u8,
    /// Time until a frame is delivered.
    pub delay: Duration,
}

#[derive(Debug, Default)]
struct SwitchState {
    conditions: LinkConditions,
    lost_frames: u64,
}

/// The switch to which guests are connected.
#[derive(Debug)]
pub struct VirtualSwitch {
    directory: TempDir,
    state: Arc<Mutex<SwitchState>>,
    /// A QEMU process whose user-mode network connects the host.
    host_process: Option<Child>,
}

impl Drop for VirtualSwitch {
    fn drop(&mut self) {
        if let Some(mut process) = self.host_process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// A frame that is delivered at the time `due`.
struct QueuedFrame {
    source_port: u64,
    due: Instant,
    frame: Vec<u8>,
}

impl VirtualSwitch {
    /// Creates a switch that listens on a Unix socket in a temporary directory.
    pub fn new() -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("bramble-hub-").tempdir()?;
        let listener =
            UnixListener::bind(directory.path().join("hub")).context("cannot create the switch's socket")?;
        let state = Arc::<Mutex<SwitchState>>::default();
        let (ports, shared_state) = (SwitchPorts::default(), state.clone());
        let (sender, queued_frames) = sync_channel(MAX_QUEUED_FRAMES);
        let destinations = ports.clone();
        std::thread::spawn(move || deliver_frames(&queued_frames, &destinations));
        std::thread::spawn(move || {
            for (number, port) in (0..).zip(listener.incoming().map_while(|port| port.ok())) {
                add_port(number, port, &ports, &shared_state, &sender);
            }
        });
        Ok(Self { directory, state, host_process: None })
    }

    /// Creates a switch that also connects the host as `HOST_ADDRESS`, with a DHCP server for the network
    /// 10.9.0.0/24. The host's side is a separate QEMU process, because its user-mode network answers every
    /// connection that it sees, whatever the destination. It must therefore receive only the frames that a
    /// switch would send to it.
    pub fn with_host() -> Result<Self> {
        let mut switch = Self::new()?;
        let mut command = Command::new("qemu-system-aarch64");
        command.args(["-M", "none", "-nodefaults", "-display", "none"]);
        for device in [
            format!("stream,id=s0,server=off,addr.type=unix,addr.path={}", switch.socket_path().display()),
            format!("user,id=u0,net=10.9.0.0/24,host={HOST_ADDRESS},dhcpstart=10.9.0.200"),
            "hubport,id=h0,hubid=0,netdev=s0".to_owned(),
            "hubport,id=h1,hubid=0,netdev=u0".to_owned(),
        ] {
            command.args(["-netdev", &device]);
        }
        switch.host_process = Some(command.spawn().context("QEMU cannot be started, run hack/setup --qemu")?);
        Ok(switch)
    }

    /// The Unix socket to which guests connect.
    pub fn socket_path(&self) -> PathBuf {
        self.directory.path().join("hub")
    }

    /// Changes the quality of all connections. Frames that were sent earlier are not affected.
    pub fn set_conditions(&self, conditions: LinkConditions) {
        self.state.lock().conditions = conditions;
    }

    /// Disconnects all guests, or connects them again.
    pub fn set_disconnected(&self, disconnected: bool) {
        self.state.lock().conditions.disconnected = disconnected;
    }

    pub fn lost_frames(&self) -> u64 {
        self.state.lock().lost_frames
    }

    /// Connects without a guest, to test the switch itself.
    pub fn connect(path: &Path) -> Result<UnixStream> {
        UnixStream::connect(path).context("cannot connect to the switch's socket")
    }
}

fn add_port(
    port_number: u64,
    mut socket: UnixStream,
    ports: &SwitchPorts,
    state: &Arc<Mutex<SwitchState>>,
    sender: &SyncSender<QueuedFrame>,
) {
    let Ok(writer) = socket.try_clone() else { return };
    ports.lock().insert(port_number, SwitchPort::new(writer));
    let (ports, state, sender) = (ports.clone(), state.clone(), sender.clone());
    std::thread::spawn(move || {
        let mut random = PercentGenerator(port_number + 1);
        while let Some(frame) = read_frame(&mut socket) {
            let delay = {
                let mut state = state.lock();
                // Each frame uses one number, so that the same frames are lost in every run.
                if random.next_percent() < state.conditions.loss_percent || state.conditions.disconnected {
                    state.lost_frames += 1;
                    continue;
                }
                state.conditions.delay
            };
            let queued_frame = QueuedFrame { source_port: port_number, due: Instant::now() + delay, frame };
            if sender.send(queued_frame).is_err() {
                break;
            }
        }
        ports.lock().remove(&port_number);
    });
}

/// Delivers frames in the order in which they arrived, each at its due time.
fn deliver_frames(queued_frames: &Receiver<QueuedFrame>, ports: &SwitchPorts) {
    let mut ports_by_address: HashMap<[u8; 6], u64> = HashMap::new();
    for QueuedFrame { source_port, due, frame } in queued_frames {
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        let mut ports = ports.lock();
        let destination_port = frame_addresses(&frame).and_then(|(destination, source)| {
            ports_by_address.insert(source, source_port);
            ports_by_address.get(&destination).copied().filter(|port| ports.contains_key(port))
        });
        let frame = Arc::new(frame);
        ports.retain(|number, port| {
            *number == source_port
                || destination_port.is_some_and(|port_number| port_number != *number)
                || port.send_frame(&frame)
        });
    }
}

/// Returns the destination and the source address of a frame, which starts with its length of four bytes.
fn frame_addresses(frame: &[u8]) -> Option<([u8; 6], [u8; 6])> {
    Some((frame.get(4..10)?.try_into().ok()?, frame.get(10..16)?.try_into().ok()?))
}

/// Generates numbers from 0 to 99, the same sequence for each seed.
struct PercentGenerator(u64);

impl PercentGenerator {
    fn next_percent(&mut self) -> u8 {
        // Knuth's linear congruential generator. Its high bits are the most random ones.
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u8::try_from((self.0 >> 33) % 100).unwrap_or_default()
    }
}

/// Reads a frame, and returns it with its length in front.
fn read_frame(port: &mut UnixStream) -> Option<Vec<u8>> {
    let mut length = [0; 4];
    port.read_exact(&mut length).ok()?;
    let count = usize::try_from(u32::from_be_bytes(length)).ok().filter(|count| *count <= MAX_FRAME_SIZE)?;
    let mut frame = vec![0; 4 + count];
    frame[..4].copy_from_slice(&length);
    port.read_exact(&mut frame[4..]).ok()?;
    Some(frame)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame_with_length(text: &[u8]) -> Vec<u8> {
        [&u32::try_from(text.len()).unwrap().to_be_bytes()[..], text].concat()
    }

    /// Creates a switch with two connections that have received frames from each other.
    fn switch_with_two_connections() -> (VirtualSwitch, UnixStream, UnixStream) {
        let switch = VirtualSwitch::new().unwrap();
        let mut one = VirtualSwitch::connect(&switch.socket_path()).unwrap();
        let mut two = VirtualSwitch::connect(&switch.socket_path()).unwrap();
        // The second connection may not be ready yet, so this repeats a frame until it arrives.
        two.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        loop {
            one.write_all(&frame_with_length(b"knock")).unwrap();
            if read_frame(&mut two).is_some() {
                break;
            }
        }
        two.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        one.write_all(&frame_with_length(b"ready")).unwrap();
        while read_frame(&mut two).unwrap()[4..] != *b"ready" {}
        (switch, one, two)
    }

    /// Reads the frames that arrive before a frame with the text "end".
    fn frames_until_end(port: &mut UnixStream) -> Vec<Vec<u8>> {
        std::iter::from_fn(|| read_frame(port).filter(|frame| frame[4..] != *b"end"))
            .map(|frame| frame[4..].to_vec())
            .collect()
    }

    #[test]
    fn no_frames_arrive_while_disconnected() {
        let (switch, mut one, mut two) = switch_with_two_connections();
        switch.set_disconnected(true);
        one.write_all(&frame_with_length(b"lost")).unwrap();
        while switch.lost_frames() == 0 {
            std::thread::yield_now();
        }
        switch.set_disconnected(false);
        one.write_all(&frame_with_length(b"found")).unwrap();
        one.write_all(&frame_with_length(b"end")).unwrap();
        assert_eq!(frames_until_end(&mut two), [b"found".to_vec()]);
    }

    #[test]
    fn configured_percentage_of_frames_is_lost() {
        let (switch, mut one, mut two) = switch_with_two_connections();
        switch.set_conditions(LinkConditions { loss_percent: 30, ..LinkConditions::default() });
        for number in 0..1000_u32 {
            one.write_all(&frame_with_length(&number.to_be_bytes())).unwrap();
        }
        // Frames are still lost, so "end" is sent several times.
        (0..50).for_each(|_| one.write_all(&frame_with_length(b"end")).unwrap());
        let frames = frames_until_end(&mut two);
        assert!((600..800).contains(&frames.len()), "{} of 1000", frames.len());
        assert!(frames.is_sorted());
    }

    #[test]
    fn frames_go_only_to_the_port_of_a_known_address() {
        let (switch, mut one, mut two) = switch_with_two_connections();
        let mut three = VirtualSwitch::connect(&switch.socket_path()).unwrap();
        three.write_all(&frame_with_length(b"<all->three-here")).unwrap();
        let wait_for_broadcast =
            |port: &mut UnixStream| while read_frame(port).unwrap()[4..] != *b"<all->three-here" {};
        wait_for_broadcast(&mut one);
        wait_for_broadcast(&mut two);
        one.write_all(&frame_with_length(b"three-one---secret")).unwrap();
        one.write_all(&frame_with_length(b"<all->one---end")).unwrap();
        assert_eq!(read_frame(&mut three).unwrap()[4..], *b"three-one---secret");
        assert_eq!(read_frame(&mut two).unwrap()[4..], *b"<all->one---end");
        two.write_all(&frame_with_length(b"one---two---answer")).unwrap();
        assert_eq!(read_frame(&mut one).unwrap()[4..], *b"one---two---answer");
    }

    #[test]
    fn unresponsive_guest_does_not_block_others() {
        let (switch, mut one, mut two) = switch_with_two_connections();
        let _unresponsive = VirtualSwitch::connect(&switch.socket_path()).unwrap();
        let sender = std::thread::spawn(move || {
            let flood = frame_with_length(&b"<all->one---".repeat(80));
            (0..3 * MAX_QUEUED_FRAMES).for_each(|_| one.write_all(&flood).unwrap());
            one.write_all(&frame_with_length(b"end")).unwrap();
        });
        assert_eq!(frames_until_end(&mut two).len(), 3 * MAX_QUEUED_FRAMES);
        sender.join().unwrap();
    }

    #[test]
    fn frames_are_delayed() {
        let (switch, mut one, mut two) = switch_with_two_connections();
        let delay = Duration::from_millis(300);
        switch.set_conditions(LinkConditions { delay, ..LinkConditions::default() });
        let send_time = Instant::now();
        one.write_all(&frame_with_length(b"late")).unwrap();
        assert_eq!(read_frame(&mut two).unwrap()[4..], *b"late");
        assert!(send_time.elapsed() >= delay, "{:?}", send_time.elapsed());
    }
}
