//! Passes the listening sockets to a new process, so that an update refuses no connection.
//!
//! `SO_REUSEPORT` would reset the connections in the old queue, and would let the routers of two clusters share a port by mistake.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use rustix::net::{
    self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use tokio::io::AsyncReadExt;
use tokio::process::Command;

/// Says that standard input is a socket to the previous process. That sends one byte with the listeners, and gets one when they are served.
const VARIABLE: &str = "_PRIMACY_HANDOVER";
/// Maximum time for the new process to become ready. It allows for the timeouts of an agent and of a login.
const READY_TIMEOUT: Duration = Duration::from_secs(15);
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(3));

/// Starts `executable` with this process's arguments, and returns its process id when it is ready.
pub(crate) async fn start_successor(
    executable: &Path,
    listeners: &[OwnedFd; 3],
) -> io::Result<u32> {
    let (own, other) = UnixStream::pair()?;
    let (listeners, mut space) = (
        listeners.each_ref().map(AsFd::as_fd),
        [MaybeUninit::uninit(); CONTROL_BYTES],
    );
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&listeners));
    net::sendmsg(
        &own,
        &[IoSlice::new(&[0])],
        &mut control,
        SendFlags::empty(),
    )?;
    own.set_nonblocking(true)?;
    let mut own = tokio::net::UnixStream::from_std(own)?;
    let mut child = Command::new(executable)
        .args(std::env::args_os().skip(1))
        .env(VARIABLE, "1")
        .stdin(OwnedFd::from(other))
        .spawn()?;
    let why = match (
        tokio::time::timeout(READY_TIMEOUT, own.read_u8()).await,
        child.id(),
    ) {
        (Ok(Ok(_)), Some(id)) => return Ok(id),
        (Err(_), _) => format!(
            "it could not admit clients to a primary within {} s",
            READY_TIMEOUT.as_secs()
        ),
        _ => "it has exited".into(),
    };
    child.kill().await?;
    Err(io::Error::other(why))
}

/// Returns the listeners of the previous process, if this one replaces it.
pub(crate) fn inherit() -> io::Result<Option<Vec<TcpListener>>> {
    if std::env::var_os(VARIABLE).is_none() {
        return Ok(None);
    }
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    net::recvmsg(
        io::stdin(),
        &mut [IoSliceMut::new(&mut [0])],
        &mut control,
        RecvFlags::CMSG_CLOEXEC,
    )?;
    match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(sockets)) => {
            Ok(Some(sockets.map(TcpListener::from).collect()))
        }
        _ => Err(io::Error::other("the previous process has sent no sockets")),
    }
}

/// Lets the previous process stop. It fails if that has stopped waiting.
pub(crate) fn take_over() -> io::Result<usize> {
    Ok(net::send(io::stdin(), &[0], SendFlags::NOSIGNAL)?)
}
