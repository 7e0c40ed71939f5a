//! Lets pods connect to the endpoints of a service directly: when a process in a pod calls `connect(2)` with a cluster
//! IP, a BPF program replaces it by the address of an endpoint. From then on, this is an ordinary connection between
//! two pods. Nothing forwards it, and it does not need the agent.
//!
//! ```text
//!   connect(10.0.0.5:80) ── in `services`? ──no──▶ connection to 10.0.0.5:80, which the service proxy forwards
//!                                │ yes
//!                    random endpoint, in `failures`? ──yes──▶ the same
//!                                │ no
//!                                └──────▶ connection to 10.1.2.7:8080
//! ```
//!
//! **Failures.** A second program records the endpoint of each connection that is refused or gets no answer for a
//! second. For the next [`FAILURE_SECONDS`], or until a connection to it succeeds, connections that would use this
//! endpoint are forwarded instead. So an endpoint that dies only disturbs clients that connect before the first failure,
//! also while the agent is down.
//!
//! **Replacement.** The kernel keeps the programs and their maps. A new agent attaches new programs with new maps in
//! the place of the old ones.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use bpf::Register::{R0, R1, R2, R3, R4, R6, R7, R8, R9, R10};
use bpf::{AttachMode, Function, Hook, Instruction, Map, MapKind, Program, detach_program};
use parking_lot::Mutex;

/// Maximum number of endpoints of a service that pods connect to directly.
pub const MAX_DIRECT_ENDPOINTS: usize = 16;
/// How long an endpoint is avoided after a failure.
const FAILURE_SECONDS: i32 = 30;
/// At least as many as the service proxy serves. Only those that exist need memory.
const MAX_SERVICES: u32 = 8192;
const MAX_FAILURES: u32 = 1024;
const WORD: i16 = size_of::<u32>() as i16;

/// The address and the port of a socket, in network byte order. IPv4 addresses have the form `::ffff:10.0.0.5`.
const ADDRESS_WORDS: usize = 5;
type SocketKey = [u32; ADDRESS_WORDS];
/// The number of endpoints, then the last word and the port of the service's own address, then the endpoints.
const ENTRY_HEADER_WORDS: usize = 3;
const ENTRY_WORDS: usize = ENTRY_HEADER_WORDS + MAX_DIRECT_ENDPOINTS * ADDRESS_WORDS;
type ServiceMap = Map<ADDRESS_WORDS, ENTRY_WORDS>;
/// Endpoints with the time of their last failure, in nanoseconds since the boot.
type FailureMap = Map<ADDRESS_WORDS, 2>;

// Offsets in `struct bpf_sock_addr` of linux/bpf.h.
const SOCK_ADDR_IPV4: i16 = 4;
const SOCK_ADDR_IPV6: i16 = 8;
const SOCK_ADDR_PORT: i16 = 24;
const SOCK_ADDR_PROTOCOL: i16 = 36;
// Offsets in `struct bpf_sock_ops`.
const SOCK_OPS_EVENT: i16 = 0;
/// The result in the same place as the first argument.
const SOCK_OPS_REPLY: i16 = 4;
const SOCK_OPS_OLD_STATE: i16 = 4;
const SOCK_OPS_NEW_STATE: i16 = 8;
const SOCK_OPS_FAMILY: i16 = 20;
const SOCK_OPS_REMOTE_IPV4: i16 = 24;
const SOCK_OPS_REMOTE_IPV6: i16 = 32;
const SOCK_OPS_REMOTE_PORT: i16 = 64;
const SOCK_OPS_STATE: i16 = 88;
// Events of TCP connections, and the flags that request them.
const BPF_SOCK_OPS_TCP_CONNECT_CB: i32 = 3;
const BPF_SOCK_OPS_RTO_CB: i32 = 8;
const BPF_SOCK_OPS_STATE_CB: i32 = 10;
const BPF_SOCK_OPS_RTO_CB_FLAG: i32 = 1 << 0;
const BPF_SOCK_OPS_STATE_CB_FLAG: i32 = 1 << 2;
const BPF_TCP_SYN_SENT: i32 = 2;
const BPF_TCP_CLOSE: i32 = 7;
// From linux/in.h and sys/socket.h.
const IPPROTO_TCP: i32 = 6;
const AF_INET6: i32 = 10;

// What the programs have on their stack, as offsets from its end.
const SERVICE: i16 = -6 * WORD;
const ENDPOINT: i16 = -12 * WORD;
const FAILURE_TIME: i16 = -14 * WORD;
const PORT: i16 = 4 * WORD;
const LAST_ADDRESS_WORD: i16 = 3 * WORD;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectProgramError {
    #[error("the kernel does not accept the BPF programs (Linux 5.8 with CONFIG_CGROUP_BPF is needed)")]
    Load(#[source] io::Error),
    #[error("cannot attach BPF programs to {}", cgroup.display())]
    Attach {
        cgroup: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot detach BPF programs from {}", cgroup.display())]
    Detach {
        cgroup: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot change the endpoints of {service} in the BPF map")]
    ChangeMap {
        service: SocketAddr,
        #[source]
        source: io::Error,
    },
}

/// The programs for the processes in one cgroup, which contains the pods.
#[derive(Debug)]
pub struct ConnectProgram {
    cgroup: PathBuf,
    /// The programs that the first call of [`ConnectProgram::replace_services`] attaches.
    unattached_programs: Mutex<Option<LoadedPrograms>>,
    /// The map of the attached programs. `None` before [`ConnectProgram::replace_services`].
    services: Mutex<Option<ServiceMap>>,
}

impl ConnectProgram {
    /// Loads the programs, which shows whether the kernel supports them, and attaches nothing yet. `cgroup` is a
    /// directory in the cgroup hierarchy of version 2.
    pub fn new(cgroup: PathBuf) -> Result<Self, ConnectProgramError> {
        let programs = LoadedPrograms::load().map_err(ConnectProgramError::Load)?;
        Ok(Self { cgroup, unattached_programs: Mutex::new(Some(programs)), services: Mutex::new(None) })
    }

    /// Attaches new programs, which know exactly these services and their endpoints. They take the place of the
    /// programs that this or an earlier agent attached. At each moment, one of both handles connections. After an
    /// error, pods connect to the services themselves.
    pub fn replace_services(
        &self,
        services: &BTreeMap<SocketAddr, Vec<SocketAddr>>,
    ) -> Result<(), ConnectProgramError> {
        let unattached_programs = self.unattached_programs.lock().take();
        let result = unattached_programs
            .map_or_else(LoadedPrograms::load, Ok)
            .map_err(ConnectProgramError::Load)
            .and_then(|programs| programs.attach(&self.cgroup, services));
        if result.is_err() {
            // The error that is returned says more.
            let _ = Self::detach(&self.cgroup);
        }
        *self.services.lock() = Some(result?);
        Ok(())
    }

    /// Lets pods connect to one of these endpoints instead of the service. Only new connections are affected.
    pub fn set_endpoints(
        &self,
        service: SocketAddr,
        endpoints: &[SocketAddr],
    ) -> Result<(), ConnectProgramError> {
        match &*self.services.lock() {
            Some(services) => set_endpoints(services, service, endpoints),
            None => Ok(()),
        }
    }

    /// Lets pods connect to the service itself.
    pub fn remove_service(&self, service: SocketAddr) -> Result<(), ConnectProgramError> {
        match &*self.services.lock() {
            Some(services) => services
                .remove(&socket_key(service))
                .map_err(|source| ConnectProgramError::ChangeMap { service, source }),
            None => Ok(()),
        }
    }

    /// Detaches the programs from a cgroup, also those of an earlier agent. It is not an error if there are none.
    pub fn detach(cgroup: &Path) -> Result<(), ConnectProgramError> {
        [Hook::ConnectIpv4, Hook::ConnectIpv6, Hook::TcpEvent]
            .into_iter()
            .try_for_each(|hook| detach_program(cgroup, hook))
            .map_err(|source| ConnectProgramError::Detach { cgroup: cgroup.to_owned(), source })
    }
}

fn set_endpoints(
    map: &ServiceMap,
    service: SocketAddr,
    endpoints: &[SocketAddr],
) -> Result<(), ConnectProgramError> {
    service_entry(service, endpoints)
        .and_then(|entry| map.insert(&socket_key(service), &entry))
        .map_err(|source| ConnectProgramError::ChangeMap { service, source })
}

fn service_entry(service: SocketAddr, endpoints: &[SocketAddr]) -> io::Result<[u32; ENTRY_WORDS]> {
    if endpoints.len() > MAX_DIRECT_ENDPOINTS {
        let message = format!("{} endpoints are more than {MAX_DIRECT_ENDPOINTS}", endpoints.len());
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    let [.., last_address_word, port] = socket_key(service);
    let header = [endpoints.len() as u32, last_address_word, port];
    let words = header.into_iter().chain(endpoints.iter().flat_map(|endpoint| socket_key(*endpoint)));
    let mut entry = [0; ENTRY_WORDS];
    entry.iter_mut().zip(words).for_each(|(slot, word)| *slot = word);
    Ok(entry)
}

fn socket_key(address: SocketAddr) -> SocketKey {
    let bits = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    let word = |shift: u32| ((bits >> shift) as u32).to_be();
    [word(96), word(64), word(32), word(0), u32::from(address.port().to_be())]
}

/// New programs with empty maps.
#[derive(Debug)]
struct LoadedPrograms {
    services: ServiceMap,
    programs: [Program; 3],
}

impl LoadedPrograms {
    fn load() -> io::Result<Self> {
        let services = ServiceMap::create(MapKind::Limited, MAX_SERVICES)?;
        let failures = FailureMap::create(MapKind::LeastRecentlyUsed, MAX_FAILURES)?;
        let programs = [
            // The failures of a connection have to be recorded before the other programs can cause it.
            Program::load(Hook::TcpEvent, &failure_program(&failures))?,
            Program::load(Hook::ConnectIpv4, &connect_program(&services, &failures, AddressFamily::Ipv4))?,
            Program::load(Hook::ConnectIpv6, &connect_program(&services, &failures, AddressFamily::Ipv6))?,
        ];
        Ok(Self { services, programs })
    }

    /// Returns the map of the services, which contains exactly these.
    fn attach(
        self,
        cgroup: &Path,
        services: &BTreeMap<SocketAddr, Vec<SocketAddr>>,
    ) -> Result<ServiceMap, ConnectProgramError> {
        for (service, endpoints) in services {
            set_endpoints(&self.services, *service, endpoints)?;
        }
        for program in &self.programs {
            program
                .attach(cgroup, AttachMode::Overridable)
                .map_err(|source| ConnectProgramError::Attach { cgroup: cgroup.to_owned(), source })?;
        }
        Ok(self.services)
    }
}

#[derive(Clone, Copy)]
enum AddressFamily {
    Ipv4,
    Ipv6,
}

/// Copies an address from the context in `R6` to the stack.
fn read_address(family: AddressFamily, offset: i16, to: i16) -> Vec<Instruction> {
    let copy_word =
        |from: i16, to: i16| [Instruction::load_u32(R1, R6, from), Instruction::store_u32(R10, to, R1)];
    let set_word = |value: i32, to: i16| [Instruction::set(R1, value), Instruction::store_u32(R10, to, R1)];
    match family {
        AddressFamily::Ipv4 => [
            set_word(0, to),
            set_word(0, to + WORD),
            set_word(0xffff_u32.to_be().cast_signed(), to + 2 * WORD),
            copy_word(offset, to + LAST_ADDRESS_WORD),
        ]
        .concat(),
        AddressFamily::Ipv6 => {
            (0..4).flat_map(|word| copy_word(offset + word * WORD, to + word * WORD)).collect()
        }
    }
}

/// Looks up the socket address at an offset on the stack. The result is in `R0`.
fn look_up_address(map: &impl AsFd, key: i16) -> Vec<Instruction> {
    let mut code = Instruction::load_map(R1, map.as_fd()).to_vec();
    code.extend([
        Instruction::copy(R2, R10),
        Instruction::add(R2, key.into()),
        Instruction::call(Function::MapLookup),
    ]);
    code
}

/// The program that replaces the address of a service. It runs in `connect(2)` and always allows the call.
///
/// ```text
/// if socket.protocol != TCP: return
/// service = (socket.address, socket.port)
/// entry = services[service]
/// if entry is missing or entry.count == 0: return
/// endpoint = entry.endpoints[random() % entry.count]
/// if entry.service != service: return        # compares the last word of the address, and the port
/// if endpoint in failures and now() - failures[endpoint] < FAILURE_SECONDS: return
/// (socket.address, socket.port) = endpoint
/// ```
fn connect_program(services: &ServiceMap, failures: &FailureMap, family: AddressFamily) -> Vec<Instruction> {
    let mut code = bpf::Assembler::default();
    code.push([Instruction::copy(R6, R1), Instruction::load_u32(R1, R6, SOCK_ADDR_PROTOCOL)]);
    code.jump(Instruction::jump_if_not_equal(R1, IPPROTO_TCP), "end");
    let address_offset = match family {
        AddressFamily::Ipv4 => SOCK_ADDR_IPV4,
        AddressFamily::Ipv6 => SOCK_ADDR_IPV6,
    };
    code.push(read_address(family, address_offset, SERVICE));
    code.push([
        Instruction::load_u32(R1, R6, SOCK_ADDR_PORT),
        Instruction::store_u32(R10, SERVICE + PORT, R1),
    ]);
    code.push(look_up_address(services, SERVICE));
    code.jump(Instruction::jump_if_equal(R0, 0), "end");

    // Select an endpoint, and copy it to the stack.
    code.push([Instruction::copy(R9, R0), Instruction::load_u32(R8, R9, 0)]);
    code.jump(Instruction::jump_if_equal(R8, 0), "end");
    code.push([
        Instruction::call(Function::RandomU32),
        Instruction::remainder_u32(R0, R8),
        // This changes nothing, but without it the kernel does not know that the access is within the entry.
        Instruction::and(R0, MAX_DIRECT_ENDPOINTS as i32 - 1),
        Instruction::multiply(R0, (ADDRESS_WORDS * size_of::<u32>()) as i32),
        Instruction::copy(R7, R9),
        Instruction::add_register(R7, R0),
    ]);
    for word in 0..ADDRESS_WORDS as i16 {
        let offset = (ENTRY_HEADER_WORDS as i16 + word) * WORD;
        code.push([
            Instruction::load_u32(R1, R7, offset),
            Instruction::store_u32(R10, ENDPOINT + word * WORD, R1),
        ]);
    }

    // The kernel reuses the memory of a removed entry at once. So this may be the endpoint of another service, which
    // the address in the entry shows.
    for (entry_offset, key_offset) in [(WORD, LAST_ADDRESS_WORD), (2 * WORD, PORT)] {
        code.push([
            Instruction::load_u32(R1, R9, entry_offset),
            Instruction::load_u32(R2, R10, SERVICE + key_offset),
        ]);
        code.jump(Instruction::jump_if_registers_differ(R1, R2), "end");
    }

    // Avoid an endpoint that failed lately.
    code.push(look_up_address(failures, ENDPOINT));
    code.jump(Instruction::jump_if_equal(R0, 0), "connect");
    code.push([
        Instruction::load_u64(R7, R0, 0),
        Instruction::call(Function::NanosecondsSinceBoot),
        Instruction::subtract_register(R0, R7),
        // Divides by 2^30, which is nearly a second.
        Instruction::shift_right(R0, 30),
    ]);
    code.jump(Instruction::jump_if_less(R0, FAILURE_SECONDS), "end");

    code.label("connect");
    let mut replace_word = |from: i16, to: i16| {
        code.push([Instruction::load_u32(R1, R10, ENDPOINT + from), Instruction::store_u32(R6, to, R1)]);
    };
    match family {
        AddressFamily::Ipv4 => replace_word(LAST_ADDRESS_WORD, SOCK_ADDR_IPV4),
        AddressFamily::Ipv6 => (0..4).for_each(|w| replace_word(w * WORD, SOCK_ADDR_IPV6 + w * WORD)),
    }
    replace_word(PORT, SOCK_ADDR_PORT);
    code.label("end");
    code.push([Instruction::set(R0, 1), Instruction::exit()]);
    code.finish()
}

/// The program that records endpoints to which a connection failed, until one succeeds.
///
/// ```text
/// match event:
///     connect:
///         request the events "timeout" and "state changed"
///         return
///     state changed:
///         request no more events
///         if old_state != SYN_SENT: return
///         has_failed = new_state == CLOSE
///     timeout:
///         if socket.state != SYN_SENT: return
///         has_failed = true
///     any other: return
/// endpoint = (socket.remote_address, socket.remote_port)
/// if has_failed: failures[endpoint] = now()
/// else: delete failures[endpoint]
/// ```
fn failure_program(failures: &FailureMap) -> Vec<Instruction> {
    let mut code = bpf::Assembler::default();
    let request_events = |flags: i32| {
        [Instruction::copy(R1, R6), Instruction::set(R2, flags), Instruction::call(Function::SetTcpCallbacks)]
    };
    code.push([Instruction::copy(R6, R1), Instruction::load_u32(R7, R6, SOCK_OPS_EVENT)]);
    code.jump(Instruction::jump_if_equal(R7, BPF_SOCK_OPS_RTO_CB), "timeout");
    code.jump(Instruction::jump_if_equal(R7, BPF_SOCK_OPS_STATE_CB), "state changed");
    code.jump(Instruction::jump_if_not_equal(R7, BPF_SOCK_OPS_TCP_CONNECT_CB), "end");
    code.push(request_events(BPF_SOCK_OPS_RTO_CB_FLAG | BPF_SOCK_OPS_STATE_CB_FLAG));
    code.jump(Instruction::jump(), "end");

    // The state after `SYN_SENT` shows whether the endpoint has accepted the connection. Later states do not matter.
    code.label("state changed");
    code.push([Instruction::load_u32(R7, R6, SOCK_OPS_OLD_STATE)]);
    code.push([Instruction::load_u32(R8, R6, SOCK_OPS_NEW_STATE)]);
    code.push(request_events(0));
    code.jump(Instruction::jump_if_not_equal(R7, BPF_TCP_SYN_SENT), "end");
    code.jump(Instruction::jump(), "result");

    code.label("timeout");
    code.push([Instruction::load_u32(R7, R6, SOCK_OPS_STATE), Instruction::set(R8, BPF_TCP_CLOSE)]);
    code.jump(Instruction::jump_if_not_equal(R7, BPF_TCP_SYN_SENT), "end");

    code.label("result");
    code.push([Instruction::load_u32(R7, R6, SOCK_OPS_FAMILY)]);
    code.jump(Instruction::jump_if_equal(R7, AF_INET6), "ipv6");
    code.push(read_address(AddressFamily::Ipv4, SOCK_OPS_REMOTE_IPV4, ENDPOINT));
    code.jump(Instruction::jump(), "port");
    code.label("ipv6");
    code.push(read_address(AddressFamily::Ipv6, SOCK_OPS_REMOTE_IPV6, ENDPOINT));
    code.label("port");
    code.push([
        Instruction::load_u32(R1, R6, SOCK_OPS_REMOTE_PORT),
        // Here, the port is in the upper half.
        Instruction::shift_right(R1, 16),
        Instruction::store_u32(R10, ENDPOINT + PORT, R1),
    ]);
    code.jump(Instruction::jump_if_equal(R8, BPF_TCP_CLOSE), "failed");
    // An earlier packet was lost for another reason, for example because the machine is busy.
    code.push(Instruction::load_map(R1, failures.as_fd()));
    code.push([
        Instruction::copy(R2, R10),
        Instruction::add(R2, ENDPOINT.into()),
        Instruction::call(Function::MapDelete),
    ]);
    code.jump(Instruction::jump(), "end");

    code.label("failed");
    code.push([
        Instruction::call(Function::NanosecondsSinceBoot),
        Instruction::store_u64(R10, FAILURE_TIME, R0),
    ]);
    code.push(Instruction::load_map(R1, failures.as_fd()));
    code.push([
        Instruction::copy(R2, R10),
        Instruction::add(R2, ENDPOINT.into()),
        Instruction::copy(R3, R10),
        Instruction::add(R3, FAILURE_TIME.into()),
        Instruction::set(R4, 0),
        Instruction::call(Function::MapUpdate),
    ]);
    code.label("end");
    code.push([
        // Some events ask for a setting of the connection. -1 keeps the default.
        Instruction::set(R1, -1),
        Instruction::store_u32(R6, SOCK_OPS_REPLY, R1),
        Instruction::set(R0, 1),
        Instruction::exit(),
    ]);
    code.finish()
}

#[cfg(test)]
mod tests;
