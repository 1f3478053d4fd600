//! One direction of a session. It owns memory only while a message is incomplete or held, or while a write waits.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frame;
use crate::socket::Socket;
use crate::wire;

/// The size of one read. The router also stops reading when it holds this much.
pub(super) const READ_BYTES: usize = 64 << 10;

thread_local! {
    static BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES].into());
}

#[derive(Default)]
pub(super) struct Pipe {
    /// Bytes from the source that may not be forwarded yet.
    pub(super) kept: Vec<u8>,
    pub(super) outgoing: Outgoing,
    /// The source has closed its connection, or the connection has failed.
    pub(super) has_ended: bool,
}

impl Pipe {
    /// Reads once if `may_read`, and forwards as many bytes as `admit` returns. Returns whether anything happened.
    pub(super) fn pump(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut Socket,
        sink: &mut Socket,
        may_read: bool,
        admit: impl FnOnce(&[u8], bool) -> usize,
    ) -> bool {
        if self.outgoing.poll_flush(cx, sink).is_pending() {
            return false;
        }
        BUFFER.with_borrow_mut(|buffer| {
            let read = if may_read {
                self.read(cx, source, buffer)
            } else {
                None
            };
            let fresh = &buffer[..read.unwrap_or(0)];
            if self.kept.is_empty() {
                if !fresh.is_empty() {
                    let (admitted, rest) = fresh.split_at(admit(fresh, false));
                    self.outgoing.send(cx, sink, admitted);
                    self.kept.extend_from_slice(rest);
                }
                return read.is_some();
            }
            self.kept.extend_from_slice(fresh);
            let admitted = admit(&self.kept, self.has_ended);
            self.outgoing.send(cx, sink, &self.kept[..admitted]);
            self.discard(admitted);
            read.is_some() || admitted > 0
        })
    }

    /// Reads once, and keeps the bytes. Returns whether anything happened.
    pub(super) fn receive(&mut self, cx: &mut Context<'_>, source: &mut Socket) -> bool {
        BUFFER.with_borrow_mut(|buffer| {
            let read = self.read(cx, source, buffer);
            self.kept.extend_from_slice(&buffer[..read.unwrap_or(0)]);
            read.is_some()
        })
    }

    /// Replaces the first message that is kept, if it is complete.
    pub(super) fn replace_first(&mut self, tag: u8, body: &[u8]) {
        if let Some((_, _, rest)) = frame::split(&self.kept) {
            let mut kept = Vec::new();
            wire::put(&mut kept, tag, &[body]);
            kept.extend(rest);
            self.kept = kept;
        }
    }

    pub(super) fn discard(&mut self, length: usize) {
        self.kept.drain(..length);
        if self.kept.is_empty() {
            self.kept = Vec::new();
        }
    }

    fn read(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut Socket,
        buffer: &mut [u8],
    ) -> Option<usize> {
        let mut buffer = ReadBuf::new(buffer);
        if self.has_ended || Pin::new(source).poll_read(cx, &mut buffer).is_pending() {
            return None;
        }
        self.has_ended = buffer.filled().is_empty();
        Some(buffer.filled().len())
    }
}

/// Bytes that the sink has not taken yet.
#[derive(Default)]
pub(super) struct Outgoing {
    bytes: Vec<u8>,
    written: usize,
    /// TLS may keep bytes that it has accepted.
    needs_flush: bool,
    /// A write has failed. Further bytes are dropped.
    pub(super) has_failed: bool,
}

impl Outgoing {
    /// Returns the buffer, for appending messages of the router.
    pub(super) fn queue(&mut self) -> &mut Vec<u8> {
        self.needs_flush = true;
        &mut self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.needs_flush
    }

    /// Writes without a copy if the sink is ready. The buffer must be empty.
    fn send(&mut self, cx: &mut Context<'_>, sink: &mut Socket, bytes: &[u8]) {
        if bytes.is_empty() || self.has_failed {
            return;
        }
        match Pin::new(sink).poll_write(cx, bytes) {
            Poll::Ready(Ok(written)) => self.queue().extend_from_slice(&bytes[written..]),
            Poll::Ready(Err(_)) => self.has_failed = true,
            Poll::Pending => self.queue().extend_from_slice(bytes),
        }
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>, sink: &mut Socket) -> Poll<()> {
        if self.needs_flush {
            let has_failed = self.has_failed || ready!(self.poll_write_all(cx, sink)).is_err();
            *self = Self {
                has_failed,
                ..Self::default()
            };
        }
        Poll::Ready(())
    }

    fn poll_write_all(&mut self, cx: &mut Context<'_>, sink: &mut Socket) -> Poll<io::Result<()>> {
        while self.written < self.bytes.len() {
            match ready!(Pin::new(&mut *sink).poll_write(cx, &self.bytes[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        Pin::new(sink).poll_flush(cx)
    }
}
