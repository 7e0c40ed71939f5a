//! A worker thread. It waits for events of its sockets with epoll(7), and owns the connections that it has accepted.
//! All workers share the TCP listeners, and the kernel wakes one of them for each client.

pub(crate) mod event_source;
pub(crate) mod forwarder_shared;
pub(crate) mod pool;
pub(crate) mod slot_table;

use crate::frontend::state::FrontendState;
use crate::tcp::clients::TcpClients;
use crate::tcp::transfer::{CLIENT, ENDPOINT};
use crate::udp::flows::{AdoptedUdpFlow, UdpFlows};
use crate::worker::event_source::{EventSource, watch_socket};
use crate::worker::forwarder_shared::{ForwarderShared, TcpListener};
use rustix::event::epoll::{self, Event, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum number of events that one call of epoll_wait(2) returns.
const MAX_EVENTS: usize = 128;
/// The size of the longest UDP datagram.
const BUFFER_LEN: usize = 64 << 10;

/// Lets a worker accept clients of a listener. The kernel wakes only one worker for each client: of those that wait, the
/// one that called this function first.
pub(crate) fn watch_tcp_listener(epoll: &OwnedFd, listener: &TcpListener, id: u32) {
    let events = EventFlags::IN | EventFlags::EXCLUSIVE;
    watch_socket(epoll, &listener.socket, EventSource::TcpListener(id), events);
}

/// A request of the control thread.
#[derive(Debug)]
pub(crate) enum WorkerCommand {
    /// Responds with the number of the listener. Its flows are part of the command, because a datagram that is read
    /// before them would open a second flow for its client.
    AddUdpListener {
        socket: OwnedFd,
        frontend: Arc<FrontendState>,
        flows: Vec<AdoptedUdpFlow>,
        response: Sender<Option<u32>>,
    },
    /// Responds when the socket is closed, so that its address is free.
    RemoveUdpListener { slot: u32, response: Sender<()> },
    /// Ends the thread, which returns the worker.
    Stop,
}

/// The commands that a worker has not executed yet.
#[derive(Debug)]
pub(crate) struct WorkerInbox {
    commands: Mutex<Vec<WorkerCommand>>,
    wake_event: OwnedFd,
}

impl WorkerInbox {
    pub(crate) fn send(&self, command: WorkerCommand) {
        self.commands.lock().push(command);
        // This fails only if the worker has been woken extremely often, and has not read that yet.
        let _ = rustix::io::write(&self.wake_event, &1_u64.to_ne_bytes());
    }

    fn receive(&self) -> Vec<WorkerCommand> {
        let _ = rustix::io::read(&self.wake_event, &mut [0; 8]);
        std::mem::take(&mut *self.commands.lock())
    }
}

#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) epoll: Arc<OwnedFd>,
    pub(crate) inbox: Arc<WorkerInbox>,
    shared: Arc<ForwarderShared>,
    worker_count: usize,
    pub(crate) tcp: TcpClients,
    pub(crate) udp: UdpFlows,
}

impl Worker {
    /// `worker_count` is the number of all workers that share the listeners.
    pub(crate) fn new(shared: Arc<ForwarderShared>, worker_count: usize) -> io::Result<Self> {
        let epoll = Arc::new(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        let wake_event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        epoll::add(&*epoll, &wake_event, EventSource::Inbox.encode(), EventFlags::IN)?;
        let buffer = vec![0; BUFFER_LEN].into_boxed_slice();
        Ok(Self {
            tcp: TcpClients::new(epoll.clone(), shared.clone(), buffer),
            udp: UdpFlows::new(epoll.clone(), shared.clone()),
            inbox: Arc::new(WorkerInbox { commands: Mutex::default(), wake_event }),
            epoll,
            shared,
            worker_count,
        })
    }

    /// Forwards until [`WorkerCommand::Stop`]. The worker can run again afterwards.
    pub(crate) fn run(mut self) -> Self {
        let mut events: Vec<Event> = Vec::with_capacity(MAX_EVENTS);
        let mut is_stopped = false;
        while !is_stopped {
            events.clear();
            let timeout = self.time_until_next_timer();
            match epoll::wait(&*self.epoll, rustix::buffer::spare_capacity(&mut events), timeout.as_ref()) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(errno) => panic!("epoll_wait failed: {errno}"),
            }
            let now = Instant::now();
            for event in &events {
                let flags = event.flags;
                match EventSource::decode(event.data) {
                    EventSource::Inbox => is_stopped |= self.execute_commands(),
                    EventSource::TcpListener(id) => {
                        if let Some(listener) = self.shared.tcp_listener(id) {
                            self.tcp.accept_client(&listener, now);
                            self.share_clients(&listener, id);
                        }
                    }
                    EventSource::TcpClient(slot) => self.tcp.handle_event(slot, CLIENT, flags, now),
                    EventSource::TcpEndpoint(slot) => self.tcp.handle_event(slot, ENDPOINT, flags, now),
                    EventSource::UdpListener(slot) => {
                        self.udp.forward_datagrams(slot, self.tcp.buffer(), now);
                    }
                    EventSource::UdpFlow(slot) => self.udp.forward_replies(slot, self.tcp.buffer(), now),
                }
            }
            self.tcp.run_timers(now);
            self.udp.run_timers(now);
        }
        self
    }

    /// Lets another worker accept the next client if this one has its share. Otherwise, one thread would serve all long
    /// connections that were opened while the forwarder was idle. Small differences between many clients do not matter.
    fn share_clients(&self, listener: &TcpListener, id: u32) {
        let all_clients = self.shared.tcp_clients.load(Ordering::Relaxed);
        let has_share = self.tcp.client_count() * self.worker_count >= all_clients + all_clients / 4;
        // The control thread may have removed the listener.
        if has_share && epoll::delete(&*self.epoll, &listener.socket).is_ok() {
            watch_tcp_listener(&self.epoll, listener, id);
        }
    }

    fn time_until_next_timer(&self) -> Option<Timespec> {
        let now = Instant::now();
        let next_timer = self.tcp.next_timer(now).into_iter().chain(self.udp.next_timer()).min()?;
        // The kernel counts milliseconds. Rounding up avoids calls that come too early.
        let mut delay = next_timer.saturating_duration_since(now);
        if !delay.is_zero() {
            delay += Duration::from_millis(1);
        }
        Timespec::try_from(delay).ok()
    }

    /// Returns whether the worker has to stop.
    fn execute_commands(&mut self) -> bool {
        let mut is_stopped = false;
        for command in self.inbox.receive() {
            // The control thread waits for all responses.
            match command {
                WorkerCommand::AddUdpListener { socket, frontend, flows, response } => {
                    let listener = self.udp.add_listener(socket, frontend);
                    if let Some(listener) = listener {
                        let now = Instant::now();
                        flows.into_iter().for_each(|flow| self.udp.adopt_flow(flow, listener, now));
                    }
                    let _ = response.send(listener);
                }
                WorkerCommand::RemoveUdpListener { slot, response } => {
                    self.udp.remove_listener(slot);
                    let _ = response.send(());
                }
                WorkerCommand::Stop => is_stopped = true,
            }
        }
        is_stopped
    }
}
