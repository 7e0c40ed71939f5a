//! Starts and stops the worker threads, and distributes listeners to them.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::JoinHandle;

use rustix::event::epoll;
use rustix::net::{Shutdown, shutdown};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::frontend::state::FrontendState;
use crate::udp::flows::AdoptedUdpFlow;
use crate::worker::forwarder_shared::{ForwarderShared, TcpListener};
use crate::worker::{Worker, WorkerCommand, WorkerInbox, watch_tcp_listener};

/// More threads do not make the network of a node faster.
const MAX_WORKERS: usize = 8;
/// The workers call no deep functions.
const STACK_SIZE: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct WorkerPool {
    shared: Arc<ForwarderShared>,
    workers: Vec<RunningWorker>,
    next_listener_id: u32,
    next_udp_worker: usize,
}

#[derive(Debug)]
struct RunningWorker {
    epoll: Arc<OwnedFd>,
    inbox: Arc<WorkerInbox>,
    thread: JoinHandle<Worker>,
}

/// A UDP listener. It belongs to one worker, so that datagrams of a client stay in order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UdpListenerId {
    pub(crate) worker: usize,
    pub(crate) slot: u32,
}

/// Creates a worker for each core. They do not run yet.
pub(crate) fn create_workers(shared: &Arc<ForwarderShared>) -> io::Result<Vec<Worker>> {
    let count = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(MAX_WORKERS));
    (0..count).map(|_| Worker::new(shared.clone(), count)).collect()
}

/// Binds the calling thread to one of the cores that it may use. Otherwise, the kernel often runs two workers on one core
/// while others are idle, because each message wakes a thread.
fn bind_thread_to_core(index: usize) {
    let bind = |usable_cores: CpuSet| {
        let Some(core) = (0..CpuSet::MAX_CPU).filter(|core| usable_cores.is_set(*core)).nth(index) else {
            return Ok(());
        };
        let mut cores = CpuSet::new();
        cores.set(core);
        sched_setaffinity(None, &cores)
    };
    if let Err(errno) = sched_getaffinity(None).and_then(bind) {
        tracing::debug!(error = %errno, "cannot bind a thread to a core");
    }
}

impl WorkerPool {
    /// Starts the threads. They stay in the network namespace of the caller.
    pub(crate) fn start(shared: Arc<ForwarderShared>, workers: Vec<Worker>) -> io::Result<Self> {
        let mut pool = Self { shared, workers: Vec::new(), next_listener_id: 0, next_udp_worker: 0 };
        pool.resume(workers)?;
        Ok(pool)
    }

    /// Stops all threads, and returns the workers in their order.
    pub(crate) fn stop(&mut self) -> Vec<Worker> {
        self.workers.iter().for_each(|worker| worker.inbox.send(WorkerCommand::Stop));
        // A panic in a worker ends the process.
        std::mem::take(&mut self.workers).into_iter().filter_map(|worker| worker.thread.join().ok()).collect()
    }

    /// Starts threads for workers that were stopped.
    pub(crate) fn resume(&mut self, workers: Vec<Worker>) -> io::Result<()> {
        for worker in workers {
            let (epoll, inbox) = (worker.epoll.clone(), worker.inbox.clone());
            let builder = std::thread::Builder::new().name("forwarder".into()).stack_size(STACK_SIZE);
            let index = self.workers.len();
            let run = move || {
                bind_thread_to_core(index);
                worker.run()
            };
            self.workers.push(RunningWorker { epoll, inbox, thread: builder.spawn(run)? });
        }
        Ok(())
    }

    /// Lets all workers accept clients of a listener. Returns its number.
    pub(crate) fn add_tcp_listener(&mut self, socket: OwnedFd, frontend: Arc<FrontendState>) -> u32 {
        let id = self.next_listener_id;
        self.next_listener_id = id.wrapping_add(1);
        let listener = Arc::new(TcpListener { socket, frontend });
        self.shared.add_tcp_listener(id, listener.clone());
        for worker in &self.workers {
            watch_tcp_listener(&worker.epoll, &listener, id);
        }
        id
    }

    /// Stops listening. The address is free when the function returns.
    pub(crate) fn remove_tcp_listener(&self, id: u32) {
        if let Some(listener) = self.shared.remove_tcp_listener(id) {
            for worker in &self.workers {
                let _ = epoll::delete(&*worker.epoll, &listener.socket);
            }
            // A worker may use the socket at this moment, which delays its end.
            let _ = shutdown(&listener.socket, Shutdown::Both);
        }
    }

    /// Returns `None` if the worker cannot watch the socket.
    pub(crate) fn add_udp_listener(
        &mut self,
        socket: OwnedFd,
        frontend: Arc<FrontendState>,
        flows: Vec<AdoptedUdpFlow>,
    ) -> Option<UdpListenerId> {
        self.next_udp_worker = (self.next_udp_worker + 1) % self.workers.len().max(1);
        let worker = self.next_udp_worker;
        let (response, receiver) = channel();
        self.workers.get(worker)?.inbox.send(WorkerCommand::AddUdpListener {
            socket,
            frontend,
            flows,
            response,
        });
        Some(UdpListenerId { worker, slot: receiver.recv().ok()?? })
    }

    /// Closes a listener and its flows. The address is free when the function returns.
    pub(crate) fn remove_udp_listener(&self, id: UdpListenerId) {
        if let Some(worker) = self.workers.get(id.worker) {
            let (response, receiver) = channel();
            worker.inbox.send(WorkerCommand::RemoveUdpListener { slot: id.slot, response });
            let _ = receiver.recv();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frontend::listening_socket::open_tcp_listener;
    use crate::protocol::rules::{ForwardingRule, Frontend, Protocol};
    use std::net::{SocketAddr, TcpStream};

    #[test]
    fn workers_share_clients() {
        let shared = Arc::new(ForwarderShared::default());
        let workers = (0..2).map(|_| Worker::new(shared.clone(), 2)).collect::<io::Result<_>>().unwrap();
        let mut pool = WorkerPool::start(shared, workers).unwrap();
        let endpoint = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = open_tcp_listener("127.0.0.1:0".parse().unwrap()).unwrap();
        let address = SocketAddr::try_from(rustix::net::getsockname(&socket).unwrap()).unwrap();
        let rule =
            ForwardingRule { endpoints: vec![endpoint.local_addr().unwrap()], ..ForwardingRule::default() };
        let frontend = Frontend { protocol: Protocol::Tcp, address };
        pool.add_tcp_listener(socket, Arc::new(FrontendState::new(frontend, rule, Arc::default())));
        let mut connections = Vec::new();
        let mut client_counts = Vec::new();
        // On a busy machine, a thread may not run before the first clients are served.
        for _ in 0..20 {
            // Each client comes when the workers have nothing else to do.
            let new_connections =
                (0..40).map(|_| (TcpStream::connect(address).unwrap(), endpoint.accept().unwrap()));
            connections.extend(new_connections);
            let workers = pool.stop();
            client_counts = workers.iter().map(|worker| worker.tcp.client_count()).collect::<Vec<usize>>();
            assert_eq!(client_counts.iter().sum::<usize>(), connections.len());
            if client_counts.iter().all(|count| *count >= 5) {
                return;
            }
            pool.resume(workers).unwrap();
        }
        panic!("{client_counts:?}");
    }
}
