//! The protocol between agent and fence. Packets have a fixed size and a version, because the releases may differ during an upgrade.

use std::time::Duration;

/// Begins every packet.
const MAGIC: [u8; 4] = *b"PFNC";
/// The protocol version. A fence responds to other versions with [`Status::Refused`]. The agent starts a fence of its own release after the
/// old fence has exited.
const VERSION: u16 = 1;
pub(crate) const MESSAGE_LEN: usize = 32;
pub(crate) const STATUS_LEN: usize = 8;

/// The identity of a postmaster. The start time protects against PID reuse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub pid: i32,
    /// Start time in clock ticks since boot, as in `/proc/<pid>/stat`.
    pub start_ticks: u64,
}

/// A command from the agent to the fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// Kill the target when CLOCK_BOOTTIME reaches the deadline.
    Arm { deadline: Duration, target: Target },
    /// Like `Arm`, but keep an earlier deadline for the same target.
    ArmAtMost { deadline: Duration, target: Target },
    /// Cancel the deadline.
    Disarm,
    /// Exit without killing the target.
    Quit,
}

/// A report from the fence to the agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Armed,
    Disarmed,
    /// The deadline passed: the target was killed.
    Fired,
    /// The message was invalid, the target does not exist, or the timer could not be set.
    Refused,
    /// The fence cannot lock its memory. Sent to each agent that connects, in addition to the regular status.
    NotLocked,
}

impl Message {
    pub(crate) fn encode(self) -> [u8; MESSAGE_LEN] {
        let no_target = Target {
            pid: 0,
            start_ticks: 0,
        };
        let (kind, deadline, target) = match self {
            Message::Arm { deadline, target } => (1u16, deadline, target),
            Message::Disarm => (2, Duration::ZERO, no_target),
            Message::Quit => (3, Duration::ZERO, no_target),
            Message::ArmAtMost { deadline, target } => (4, deadline, target),
        };
        let nanoseconds = u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX);
        let mut packet = [0; MESSAGE_LEN];
        packet[..4].copy_from_slice(&MAGIC);
        packet[4..6].copy_from_slice(&VERSION.to_le_bytes());
        packet[6..8].copy_from_slice(&kind.to_le_bytes());
        packet[8..16].copy_from_slice(&nanoseconds.to_le_bytes());
        packet[16..24].copy_from_slice(&target.start_ticks.to_le_bytes());
        packet[24..28].copy_from_slice(&target.pid.to_le_bytes());
        packet
    }

    /// Returns `None` if the packet is malformed or has another version.
    pub(crate) fn decode(packet: &[u8]) -> Option<Self> {
        let (head, rest) = packet.split_first_chunk::<4>()?;
        let (version, rest) = rest.split_first_chunk::<2>()?;
        let (kind, rest) = rest.split_first_chunk::<2>()?;
        let (nanoseconds, rest) = rest.split_first_chunk::<8>()?;
        let (start_ticks, rest) = rest.split_first_chunk::<8>()?;
        let (pid, _) = rest.split_first_chunk::<4>()?;
        if *head != MAGIC || u16::from_le_bytes(*version) != VERSION {
            return None;
        }
        let deadline = Duration::from_nanos(u64::from_le_bytes(*nanoseconds));
        let target = Target {
            pid: i32::from_le_bytes(*pid),
            start_ticks: u64::from_le_bytes(*start_ticks),
        };
        match u16::from_le_bytes(*kind) {
            1 => Some(Message::Arm { deadline, target }),
            2 => Some(Message::Disarm),
            3 => Some(Message::Quit),
            4 => Some(Message::ArmAtMost { deadline, target }),
            _ => None,
        }
    }
}

impl Status {
    pub(crate) fn encode(self) -> [u8; STATUS_LEN] {
        let code: u16 = match self {
            Status::Armed => 1,
            Status::Disarmed => 2,
            Status::Fired => 3,
            Status::Refused => 4,
            Status::NotLocked => 5,
        };
        let mut packet = [0; STATUS_LEN];
        packet[..4].copy_from_slice(&MAGIC);
        packet[4..6].copy_from_slice(&VERSION.to_le_bytes());
        packet[6..].copy_from_slice(&code.to_le_bytes());
        packet
    }

    pub(crate) fn decode(packet: &[u8]) -> Option<Self> {
        let (head, rest) = packet.split_first_chunk::<4>()?;
        let code = rest.get(2..4)?;
        if *head != MAGIC {
            return None;
        }
        match code {
            [1, 0] => Some(Status::Armed),
            [2, 0] => Some(Status::Disarmed),
            [3, 0] => Some(Status::Fired),
            [4, 0] => Some(Status::Refused),
            [5, 0] => Some(Status::NotLocked),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_and_answers_round_trip() {
        let target = Target {
            pid: 4711,
            start_ticks: u64::MAX - 3,
        };
        let deadline = Duration::new(12_345, 678_901_234);
        for message in [
            Message::Arm { deadline, target },
            Message::ArmAtMost { deadline, target },
            Message::Disarm,
            Message::Quit,
        ] {
            assert_eq!(Message::decode(&message.encode()), Some(message));
        }
        for status in [
            Status::Armed,
            Status::Disarmed,
            Status::Fired,
            Status::Refused,
            Status::NotLocked,
        ] {
            assert_eq!(Status::decode(&status.encode()), Some(status));
        }
    }

    #[test]
    fn what_is_not_ours_is_refused() {
        let mut packet = Message::Disarm.encode();
        packet[4] = 9;
        assert_eq!(Message::decode(&packet), None);
        assert_eq!(Message::decode(b"PFNC"), None);
        assert_eq!(Message::decode(&[]), None);
        assert_eq!(Status::decode(b"xxxxxxxx"), None);
    }

    #[test]
    #[ignore = "long: make fuzz"]
    fn packets() {
        let target = Target {
            pid: -1,
            start_ticks: u64::MAX,
        };
        let deadline = Duration::from_nanos(u64::MAX);
        let samples = [
            Message::Arm { deadline, target }.encode(),
            Message::Quit.encode(),
        ];
        let answer = Status::Armed.encode();
        primacy_fuzz::bytes(&[&samples[0], &samples[1], &answer], |input| {
            if let Some(status) = Status::decode(input) {
                assert_eq!(Status::decode(&status.encode()), Some(status));
            }
            let Some(message) = Message::decode(input) else {
                return false;
            };
            assert_eq!(Message::decode(&message.encode()), Some(message));
            true
        });
    }
}
