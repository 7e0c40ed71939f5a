//! Passes file descriptors over Unix sockets, with `SCM_RIGHTS` (see unix(7)). Callers define the messages.
//!
//! Interrupted calls are repeated here. The kernel does not restart them on a socket with a timeout, see signal(7).

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::cmsg_space;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};

/// The kernel's limit for one message, `SCM_MAX_FD`.
const KERNEL_MAX_FDS: usize = 253;
const CONTROL_BUFFER_BYTES: usize = cmsg_space!(ScmRights(KERNEL_MAX_FDS));

/// Sends bytes with descriptors attached to the first one. Returns the number of bytes sent, which can be less than
/// all on a stream socket. `max_fds` is the number of descriptors that the receiver accepts.
pub fn send_with_fds(
    socket: impl AsFd,
    bytes: &[u8],
    fds: &[BorrowedFd<'_>],
    max_fds: usize,
) -> io::Result<usize> {
    let mut control_buffer = [MaybeUninit::uninit(); CONTROL_BUFFER_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut control_buffer);
    if fds.len() > max_fds || (!fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds))) {
        return Err(io::Error::other("the message has too many file descriptors"));
    }
    Ok(retry_on_intr(|| sendmsg(&socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL))?)
}

/// Receives bytes and the descriptors attached to them. Returns the number of bytes, which is zero after the other
/// side has closed the socket. Descriptors beyond `max_fds` are closed, and the others are closed on `exec`.
pub fn receive_with_fds(
    socket: impl AsFd,
    buffer: &mut [u8],
    max_fds: usize,
) -> io::Result<(usize, Vec<OwnedFd>)> {
    let mut control_buffer = [MaybeUninit::uninit(); CONTROL_BUFFER_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut control_buffer);
    let mut buffers = [IoSliceMut::new(buffer)];
    let received = retry_on_intr(|| recvmsg(&socket, &mut buffers, &mut control, RecvFlags::CMSG_CLOEXEC))?;
    let mut fds = Vec::new();
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(rights) = message {
            fds.extend(rights);
        }
    }
    fds.truncate(max_fds);
    Ok((received.bytes, fds))
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use rustix::io::{FdFlags, fcntl_getfd};
    use rustix::process::{Signal, kill_process};
    use tokio::signal::unix::{SignalKind, signal};

    use super::*;

    #[test]
    fn descriptors_arrive_in_order_and_are_closed_on_exec() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let (read_end, write_end) = rustix::pipe::pipe().unwrap();
        assert_eq!(send_with_fds(&sender, b"ab", &[read_end.as_fd(), write_end.as_fd()], 2).unwrap(), 2);
        let mut buffer = [0; 8];
        let (length, fds) = receive_with_fds(&receiver, &mut buffer, 2).unwrap();
        assert_eq!(&buffer[..length], b"ab");
        assert!(fcntl_getfd(&fds[0]).unwrap().contains(FdFlags::CLOEXEC));
        rustix::io::write(&fds[1], b"x").unwrap();
        assert_eq!(rustix::io::read(&fds[0], &mut buffer).unwrap(), 1);
        drop(sender);
        assert_eq!(receive_with_fds(&receiver, &mut buffer, 2).unwrap().0, 0);
    }

    #[test]
    fn both_sides_limit_the_number_of_descriptors() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let file = tempfile::tempfile().unwrap();
        let fds = [file.as_fd(); KERNEL_MAX_FDS];
        assert!(send_with_fds(&sender, b"a", &fds[..4], 3).is_err());
        for max_fds in [3, KERNEL_MAX_FDS] {
            send_with_fds(&sender, b"a", &fds, KERNEL_MAX_FDS).unwrap();
            assert_eq!(receive_with_fds(&receiver, &mut [0], max_fds).unwrap().1.len(), max_fds);
        }
    }

    #[tokio::test]
    async fn signal_does_not_end_the_wait_for_a_message() {
        let mut signals = signal(SignalKind::window_change()).unwrap();
        let (sender, receiver) = UnixStream::pair().unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(180))).unwrap();
        let (id_sender, thread_id) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            id_sender.send(rustix::thread::gettid()).unwrap();
            receive_with_fds(&receiver, &mut [0], 0).map(|(length, _)| length)
        });
        let thread_id = thread_id.recv().unwrap();
        let stat_path = format!("/proc/self/task/{}/stat", thread_id.as_raw_nonzero());
        while !std::fs::read_to_string(&stat_path).unwrap().contains(") S ") {
            std::thread::yield_now();
        }
        // Linux delivers a signal for the ID of a thread to that thread.
        kill_process(thread_id, Signal::WINCH).unwrap();
        signals.recv().await.unwrap();
        send_with_fds(&sender, b"a", &[], 0).unwrap();
        assert_eq!(thread.join().unwrap().unwrap(), 1);
    }
}
