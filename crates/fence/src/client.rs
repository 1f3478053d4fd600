//! The agent's side of the fence: starts a fence, or connects to the one that the previous agent left.

use std::ffi::OsStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType, connect, recv,
    send, socket_with, socketpair, sockopt,
};
use rustix::process::geteuid;

use crate::protocol::{Message, STATUS_LEN, Status, Target};

/// Maximum time until a new fence answers its first message. It locks all its memory before that, which reads the whole
/// executable from the disk. The agent gives up the start of PostgreSQL if the fence is not ready after 10 s.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

const ADDRESS_PREFIX: &str = "primacy-fence-";

/// A failure to start or to reach the fence.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    #[error("the fence cannot be started from {executable}")]
    Spawn {
        executable: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// The operating system does not allow this user to execute the file.
    #[error(
        "the fence cannot be started: {0} may not be executed; check its permissions, and that its file system is not \
         mounted with noexec"
    )]
    NotExecutable(PathBuf),
    /// The new process ended before it answered.
    #[error("the fence ended at once ({0})")]
    Ended(ExitStatus),
    /// The new process did not answer in time.
    #[error("the fence was started, but did not answer within {} s", FIRST_ANSWER_TIMEOUT.as_secs())]
    Silent,
    #[error("the fence cannot be reached: {0}")]
    Unreachable(Errno),
}

/// The connection to the fence of one data directory. Only [`FenceClient::ensure`] and [`FenceClient::quit`] block.
pub struct FenceClient {
    program: Box<dyn Fn() -> Command + Send>,
    address: String,
    connection: Option<OwnedFd>,
    child: Option<Child>,
    status: Option<Status>,
    locked: bool,
    /// The target of the last deadline.
    target: Option<Target>,
}

impl FenceClient {
    /// Connects to the fence of this data directory, if one runs. Otherwise [`FenceClient::ensure`] starts a fence with the command that
    /// `program` returns, such as [`crate::own_program`].
    pub fn new(program: impl Fn() -> Command + Send + 'static, data_dir: &Path) -> Self {
        let address = address(data_dir);
        let connection = connect_to_fence(&address).ok();
        FenceClient {
            program: Box::new(program),
            address,
            connection,
            child: None,
            status: None,
            locked: true,
            target: None,
        }
    }

    /// Returns whether the connection to the fence is still open.
    pub fn is_connected(&mut self) -> bool {
        self.receive_statuses();
        self.connection.is_some()
    }

    /// Returns the socket, which becomes readable when the fence sends a status or exits.
    pub fn connection(&self) -> Option<BorrowedFd<'_>> {
        self.connection.as_ref().map(AsFd::as_fd)
    }

    /// Starts a fence if none runs, and waits for its first response. Blocks while the executable is read from disk.
    pub fn ensure(&mut self) -> Result<(), FenceError> {
        // The fence of the previous agent may hold a deadline, so it must not be disarmed.
        if self.is_connected() {
            return Ok(());
        }
        if self.start()? {
            let _ = self.send_message(Message::Disarm);
            self.wait_for_first_answer()?;
        }
        Ok(())
    }

    /// Waits until a new fence has answered, which proves that the process is a fence and has its address.
    fn wait_for_first_answer(&mut self) -> Result<(), FenceError> {
        let deadline = Instant::now() + FIRST_ANSWER_TIMEOUT;
        loop {
            self.receive_statuses();
            if self.status.is_some() {
                return Ok(());
            }
            let Some(connection) = &self.connection else {
                break;
            };
            let left = deadline.saturating_duration_since(Instant::now());
            let timeout = Timespec::try_from(left).unwrap_or_default();
            let mut polled = [PollFd::new(connection, PollFlags::IN)];
            match poll(&mut polled, Some(&timeout)) {
                Ok(0) => break,
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(FenceError::Unreachable(error)),
            }
        }
        // A closed connection means that the process is exiting. An unresponsive process is useless, so kill it.
        let is_silent = self.connection.take().is_some();
        let Some(mut child) = self.child.take() else {
            return Err(FenceError::Unreachable(Errno::NOTCONN));
        };
        if is_silent {
            let _ = child.kill();
        }
        match child.wait() {
            Ok(status) if !is_silent => Err(FenceError::Ended(status)),
            _ => Err(FenceError::Silent),
        }
    }

    /// Makes the fence kill the target when CLOCK_BOOTTIME reaches the deadline. Replaces the previous deadline.
    ///
    /// # Errors
    /// No fence could be reached, so the deadline is not enforced.
    pub fn arm(&mut self, deadline: Duration, target: Target) -> Result<(), FenceError> {
        self.send_message(Message::Arm { deadline, target })
            .map_err(FenceError::Unreachable)
    }

    /// Like [`FenceClient::arm`], but keeps an earlier deadline for the same target.
    pub fn arm_at_most(&mut self, deadline: Duration, target: Target) -> Result<(), FenceError> {
        self.send_message(Message::ArmAtMost { deadline, target })
            .map_err(FenceError::Unreachable)
    }

    /// Cancels the deadline.
    pub fn disarm(&mut self) {
        let _ = self.send_message(Message::Disarm);
    }

    /// Makes the fence exit without killing its target.
    pub fn quit(&mut self) {
        let _ = self.send_message(Message::Quit);
        self.connection = None;
        if let Some(mut child) = self.child.take() {
            let _ = child.wait();
        }
    }

    /// Returns the latest status, or `None` if no fence runs or the fence has not responded yet.
    pub fn status(&mut self) -> Option<Status> {
        self.receive_statuses();
        self.connection.as_ref().and(self.status)
    }

    /// Returns true unless the fence has reported that it cannot lock its memory.
    pub fn is_locked(&mut self) -> bool {
        self.receive_statuses();
        self.locked
    }

    /// Starts a process, unless a fence can be reached. Returns whether the process is new.
    fn start(&mut self) -> Result<bool, FenceError> {
        if let Some(mut child) = self.child.take() {
            // The previous process has exited or is disconnected. Reap it to avoid a zombie.
            let _ = child.kill();
            let _ = child.wait();
        }
        if let Ok(connection) = connect_to_fence(&self.address) {
            self.connection = Some(connection);
            return Ok(false);
        }
        let unreachable = FenceError::Unreachable;
        let (ours, theirs) = socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )
        .map_err(unreachable)?;
        // In its own process group, the fence survives signals to the agent's group.
        let mut command = (self.program)();
        let child = command
            .args(["fence", &self.address])
            .stdin(Stdio::from(theirs))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/")
            .process_group(0)
            .spawn()
            .map_err(|source| not_started(command.get_program().as_ref(), source))?;
        self.child = Some(child);
        self.connection = Some(ours);
        self.status = None;
        self.locked = true;
        Ok(true)
    }

    fn send_message(&mut self, message: Message) -> Result<(), Errno> {
        self.receive_statuses();
        // The fence refuses a postmaster that has exited. That says nothing about the next one.
        if let Message::Arm { target, .. } | Message::ArmAtMost { target, .. } = message
            && self.target.replace(target) != Some(target)
        {
            self.status.take_if(|it| *it == Status::Refused);
        }
        let connection = self.connection.as_ref().ok_or(Errno::NOTCONN)?;
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        match send(connection, &message.encode(), flags) {
            Ok(_) => Ok(()),
            Err(error) => {
                self.connection = None;
                Err(error)
            }
        }
    }

    /// Reads all pending status messages without blocking.
    fn receive_statuses(&mut self) {
        while let Some(connection) = &self.connection {
            let mut packet = [0u8; STATUS_LEN];
            match recv(connection, &mut packet[..], RecvFlags::DONTWAIT) {
                Ok((0, _)) => self.connection = None,
                Ok((length, _)) => match Status::decode(&packet[..length.min(STATUS_LEN)]) {
                    Some(Status::NotLocked) => self.locked = false,
                    status => self.status = status,
                },
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => return,
                Err(_) => self.connection = None,
            }
        }
    }
}

fn not_started(program: &Path, source: std::io::Error) -> FenceError {
    // Resolve /proc/self/exe for the error message.
    let executable = std::fs::read_link(program).unwrap_or_else(|_| program.to_path_buf());
    match source.kind() {
        std::io::ErrorKind::PermissionDenied => FenceError::NotExecutable(executable),
        _ => FenceError::Spawn { executable, source },
    }
}

/// Whether this is the address of a fence, as the agent passes it to the process that it starts.
pub fn is_address(text: &OsStr) -> bool {
    text.as_encoded_bytes()
        .starts_with(ADDRESS_PREFIX.as_bytes())
}

fn connect_to_fence(address: &str) -> Result<OwnedFd, Errno> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
    connect(
        &socket,
        &SocketAddrUnix::new_abstract_name(address.as_bytes())?,
    )?;
    // Any user can bind an abstract socket name, so trust only a fence of the same user.
    if sockopt::socket_peercred(&socket)?.uid != geteuid() {
        return Err(Errno::ACCESS);
    }
    Ok(socket)
}

/// Returns the socket name for this user and data directory. The name stays the same if the directory is created later, or is replaced by
/// another directory or a symlink.
fn address(data_dir: &Path) -> String {
    let data_dir = place(data_dir);
    // FNV-1a, because the hash must be the same in every release.
    let bytes = data_dir.as_os_str().as_encoded_bytes();
    let hash = bytes.iter().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    format!("{ADDRESS_PREFIX}{}-{hash:016x}", geteuid().as_raw())
}

/// Resolves symlinks in all components but the last. Components that do not exist yet are kept as they are.
fn place(path: &Path) -> PathBuf {
    let Ok(absolute) = std::path::absolute(path) else {
        return path.to_path_buf();
    };
    let mut components: Vec<Component<'_>> = absolute.components().collect();
    let last = components.pop_if(|last| matches!(last, Component::Normal(_)));
    let mut place = PathBuf::new();
    for component in components {
        if component == Component::ParentDir {
            place.pop();
            continue;
        }
        place.push(component);
        if let Ok(target) = place.canonicalize() {
            place = target;
        }
    }
    place.extend(last);
    place
}

#[cfg(test)]
mod tests {
    use std::fs::{create_dir, create_dir_all, remove_dir, remove_file, rename};
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn the_address_stays_whatever_becomes_of_the_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let root = scratch.path().canonicalize().unwrap();
        let data_dir = root.join("15/15");
        create_dir_all(root.join("disk")).unwrap();
        symlink(&root, root.join("link")).unwrap();
        let up: PathBuf = std::env::current_dir()
            .unwrap()
            .components()
            .skip(1)
            .map(|_| "..")
            .collect();
        let spellings = [
            data_dir.clone(),
            root.join("15/15/"),
            root.join("./15//15/."),
            root.join("link/15/15/"),
            root.join("15/none/../15"),
            up.join(data_dir.strip_prefix("/").unwrap()),
        ];
        let expected = address(&data_dir);
        let stays = |when: &str| {
            for spelling in &spellings {
                assert_eq!(address(spelling), expected, "{} {when}", spelling.display());
            }
        };
        stays("before it exists");
        create_dir_all(&data_dir).unwrap();
        stays("while it exists");
        rename(&data_dir, root.join("15/15.failed")).unwrap();
        stays("once it was set aside");
        symlink(root.join("disk"), &data_dir).unwrap();
        stays("as a link");
        remove_file(&data_dir).unwrap();
        create_dir(&data_dir).unwrap();
        stays("once it was replaced");
        remove_dir(&data_dir).unwrap();
        assert_ne!(address(&root.join("15/other")), expected);
    }
}
