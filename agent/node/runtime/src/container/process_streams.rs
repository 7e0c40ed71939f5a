//! The agent's side of exec and attach. Turns the file descriptors of an exec helper, or the socket of a
//! shim, into async streams.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::pin::Pin;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::termios::Winsize;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, Interest, ReadBuf};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};

use crate::api::{ExecSpec, ProcessStreams, RuntimeError, TerminalSize};
use crate::container::attach_protocol::{AttachFrame, AttachFrameDecoder};
use crate::container::supervisor::ContainerEntry;
use crate::helper::command::spawn_helper;
use crate::helper::control_socket::HelperReport;

/// Bytes that are buffered in each direction.
const STREAM_BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of changes of the terminal size that wait. While a user resizes a window, they come faster
/// than they are applied.
const MAX_PENDING_RESIZES: usize = 8;
const EXEC_START_TIMEOUT: Duration = Duration::from_secs(60);

/// The master side of a pseudoterminal.
struct PtyMaster(Arc<AsyncFd<OwnedFd>>);

impl AsyncRead for PtyMaster {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let mut guard = ready!(self.0.poll_read_ready(cx))?;
            let space = buf.initialize_unfilled();
            match guard.try_io(|fd| Ok(rustix::io::read(fd.get_ref(), &mut *space)?)) {
                Ok(Ok(n)) => {
                    buf.advance(n);
                    return Poll::Ready(Ok(()));
                }
                // No process has the terminal open. This is the end of the stream.
                Ok(Err(e)) if e.raw_os_error() == Some(nix::errno::Errno::EIO as i32) => {
                    return Poll::Ready(Ok(()));
                }
                Ok(Err(e)) => return Poll::Ready(Err(e)),
                Err(_would_block) => {}
            }
        }
    }
}

impl AsyncWrite for PtyMaster {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.0.poll_write_ready(cx))?;
            if let Ok(result) = guard.try_io(|fd| Ok(rustix::io::write(fd.get_ref(), bytes)?)) {
                return Poll::Ready(result);
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

fn start_error(operation: &str, e: &io::Error) -> RuntimeError {
    RuntimeError::StartFailed(format!("{operation}: {e}"))
}

/// Runs a command in a container with an `exec` helper process.
pub(crate) async fn start_exec(
    helper: &Path,
    entry: &ContainerEntry,
    spec: ExecSpec,
) -> Result<ProcessStreams, RuntimeError> {
    if spec.command.is_empty() {
        return Err(RuntimeError::StartFailed("no command specified".into()));
    }
    let dir = entry.dir.path().to_owned();
    let spawn = spawn_helper(helper, move |command| command.arg("exec").arg(dir).stderr(Stdio::null()));
    let (control, mut child) = spawn.await.map_err(|e| start_error("run the exec helper", &e))?;
    control.send(&spec, &[]).await.map_err(|e| start_error("send the command to the exec helper", &e))?;
    let Ok(report) = tokio::time::timeout(EXEC_START_TIMEOUT, control.receive_report()).await else {
        // The helper hangs and does not read its socket yet, so closing the socket would not end it.
        let _ = child.start_kill();
        return Err(RuntimeError::StartFailed(format!(
            "the command did not start within {EXEC_START_TIMEOUT:?}"
        )));
    };
    let report = report.map_err(|e| start_error("read from the exec helper", &e))?;
    let fds = match report {
        Some((HelperReport::Started { .. }, fds)) => fds,
        Some((HelperReport::Failed(message), _)) => return Err(RuntimeError::StartFailed(message)),
        _ => {
            return Err(RuntimeError::StartFailed(
                "the exec helper ended before the command was started".into(),
            ));
        }
    };
    let (mut streams, terminal) =
        create_exec_streams(&spec, fds).map_err(|e| start_error("open the streams", &e))?;
    let (sender, receiver) = oneshot::channel();
    streams.exit = receiver;
    tokio::spawn(async move {
        let mut sender = sender;
        let result = tokio::select! {
            report = control.receive_report() => match report {
                Ok(Some((HelperReport::Exited(code), _))) => Ok(code),
                Ok(_) => Err(RuntimeError::NodeFailure("the exec helper ended without an exit code".into())),
                Err(e) => Err(start_error("read from the exec helper", &e)),
            },
            // The client has disconnected. When the socket is closed, the helper kills the command.
            () = sender.closed() => Err(RuntimeError::NodeFailure("the client has disconnected".into())),
        };
        drop(control);
        drop(terminal);
        let _ = sender.send(result);
        let _ = child.wait().await;
    });
    Ok(streams)
}

/// Creates the streams of a command. Their `exit` is set later. If a terminal is returned, it must stay open
/// until then.
fn create_exec_streams(
    spec: &ExecSpec,
    fds: Vec<OwnedFd>,
) -> io::Result<(ProcessStreams, Option<Arc<AsyncFd<OwnedFd>>>)> {
    let mut fds = fds.into_iter();
    let mut next_fd = || fds.next().ok_or_else(|| io::Error::other("the helper sent too few descriptors"));
    let (_, exit) = oneshot::channel();
    if spec.tty {
        let master = next_fd()?;
        rustix::io::ioctl_fionbio(&master, true)?;
        let master = Arc::new(sys::register_async_fd(master, Interest::READABLE | Interest::WRITABLE)?);
        let (resize, mut size_receiver) = mpsc::channel::<TerminalSize>(MAX_PENDING_RESIZES);
        let terminal = master.clone();
        tokio::spawn(async move {
            while let Some(size) = size_receiver.recv().await {
                let size = Winsize { ws_col: size.width, ws_row: size.height, ws_xpixel: 0, ws_ypixel: 0 };
                if rustix::termios::tcsetwinsize(terminal.get_ref(), size).is_err() {
                    break;
                }
            }
        });
        let streams = ProcessStreams {
            stdin: spec.stdin.then(|| Box::new(PtyMaster(master.clone())) as _),
            stdout: Some(Box::new(PtyMaster(master.clone()))),
            stderr: None,
            resize: Some(resize),
            exit,
        };
        return Ok((streams, Some(master)));
    }
    let stdin = if spec.stdin { Some(pipe::Sender::from_owned_fd(next_fd()?)?) } else { None };
    let stdout = pipe::Receiver::from_owned_fd(next_fd()?)?;
    let stderr = pipe::Receiver::from_owned_fd(next_fd()?)?;
    let streams = ProcessStreams {
        stdin: stdin.map(|s| Box::new(s) as _),
        stdout: Some(Box::new(stdout)),
        stderr: Some(Box::new(stderr)),
        resize: None,
        exit,
    };
    Ok((streams, None))
}

/// Standard input of an attached container. Shutting it down marks the end of the client's input. If
/// the stream is only dropped, the container's standard input stays open for the next client.
struct AttachStdin {
    inner: DuplexStream,
    is_shut_down: Arc<AtomicBool>,
}

impl AsyncWrite for AttachStdin {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down.store(true, Ordering::Release);
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

/// Attaches to the standard streams of a container's main process, through its shim.
pub(crate) async fn attach_to_shim(
    entry: Arc<ContainerEntry>,
    stdin: bool,
) -> Result<ProcessStreams, RuntimeError> {
    let socket = UnixStream::connect(&entry.job.socket)
        .await
        .map_err(|e| RuntimeError::StartFailed(format!("attach to container {}: {e}", entry.job.spec.id)))?;
    let (shim_reader, shim_writer) = socket.into_split();
    let (stdout, stdout_writer) = tokio::io::duplex(STREAM_BUFFER_BYTES);
    let (stderr, stderr_writer) = tokio::io::duplex(STREAM_BUFFER_BYTES);
    let (input, stdin_reader) = tokio::io::duplex(STREAM_BUFFER_BYTES);
    let is_stdin_closed = Arc::new(AtomicBool::new(false));
    let (resize, sizes) = mpsc::channel(MAX_PENDING_RESIZES);
    let (sender, exit) = oneshot::channel();
    let (tty, keeps_stdin_open) = (entry.job.spec.tty, entry.job.spec.keeps_stdin_open);
    let input = stdin.then(|| AttachStdin { inner: input, is_shut_down: is_stdin_closed.clone() });
    tokio::spawn(async move {
        let mut sender = sender;
        tokio::select! {
            () = forward_output(shim_reader, stdout_writer, stderr_writer) => {}
            () = sender.closed() => return,
            () = forward_input(shim_writer, stdin_reader, &is_stdin_closed, keeps_stdin_open, sizes) => return,
        }
        if keeps_stdin_open && is_stdin_closed.load(Ordering::Acquire) {
            let _ = sender.send(Ok(0));
            return;
        }
        // The shim closes the connection when the container has exited, or because the client reads too
        // slowly.
        let result = tokio::select! {
            exit = entry.wait_for_exit() => exit.map(|e| e.code),
            () = sender.closed() => return,
        };
        let _ = sender.send(result);
    });
    Ok(ProcessStreams {
        stdin: input.map(|s| Box::new(s) as _),
        stdout: Some(Box::new(stdout)),
        stderr: (!tty).then(|| Box::new(stderr) as _),
        resize: tty.then_some(resize),
        exit,
    })
}

async fn forward_output(mut shim: OwnedReadHalf, mut stdout: DuplexStream, mut stderr: DuplexStream) {
    let mut decoder = AttachFrameDecoder::default();
    let mut buf = vec![0; STREAM_BUFFER_BYTES];
    loop {
        match shim.read(&mut buf).await {
            Ok(n) if n > 0 => decoder.add_bytes(&buf[..n]),
            _ => return,
        }
        while let Ok(Some(frame)) = decoder.next_frame() {
            // If a client closes one of the streams, the other one is still served.
            let _ = match frame {
                AttachFrame::Stdout(bytes) => stdout.write_all(&bytes).await,
                AttachFrame::Stderr(bytes) => stderr.write_all(&bytes).await,
                _ => Ok(()),
            };
        }
    }
}

/// Forwards input and terminal sizes to the shim. Never returns, so that output is forwarded until it ends.
async fn forward_input(
    mut shim: OwnedWriteHalf,
    mut stdin: DuplexStream,
    is_stdin_closed: &AtomicBool,
    keeps_stdin_open: bool,
    mut sizes: mpsc::Receiver<TerminalSize>,
) {
    let mut buf = vec![0; STREAM_BUFFER_BYTES / 4];
    let (mut reads_stdin, mut reads_sizes) = (true, true);
    loop {
        let frame = tokio::select! {
            result = stdin.read(&mut buf), if reads_stdin => match result {
                Ok(n) if n > 0 => AttachFrame::Stdin(buf[..n].to_vec()),
                _ => {
                    reads_stdin = false;
                    if !is_stdin_closed.load(Ordering::Acquire) {
                        continue;
                    }
                    if keeps_stdin_open {
                        // The shim closes the connection after it has read all input. An error means that the
                        // connection is closed already.
                        let _ = shim.shutdown().await;
                        continue;
                    }
                    AttachFrame::CloseStdin
                }
            },
            size = sizes.recv(), if reads_sizes => match size {
                Some(size) => AttachFrame::Resize(size.width, size.height),
                None => {
                    reads_sizes = false;
                    continue;
                }
            },
            else => std::future::pending().await,
        };
        if shim.write_all(&frame.encode()).await.is_err() {
            // If the function returned, the container's remaining output would no longer be forwarded.
            std::future::pending::<()>().await;
        }
    }
}
