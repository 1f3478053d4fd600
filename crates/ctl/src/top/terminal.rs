//! The terminal in raw mode. Dropping it restores the previous screen and mode.

use std::io;
use std::time::Duration;

use ratatui::crossterm::event::{self, Event, KeyEvent, KeyEventKind};
use ratatui::{DefaultTerminal, Frame};
use tokio::sync::mpsc;

use crate::Failure;

/// Time between two tests whether the view has ended, in the thread that reads keys.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of keys typed ahead.
const KEY_QUEUE: usize = 16;

pub(super) struct Terminal {
    screen: DefaultTerminal,
    keys: mpsc::Receiver<KeyEvent>,
}

impl Terminal {
    pub(super) fn open() -> Result<Self, Failure> {
        let screen = ratatui::try_init()
            .map_err(|error| Failure::Refused(format!("cannot use the terminal: {error}")))?;
        let (sender, keys) = mpsc::channel(KEY_QUEUE);
        std::thread::spawn(move || read_keys(&sender));
        Ok(Terminal { screen, keys })
    }

    pub(super) fn draw(&mut self, draw: impl FnOnce(&mut Frame)) -> io::Result<()> {
        self.screen.draw(draw).map(drop)
    }

    /// Returns the next key, or `None` if the terminal is gone.
    pub(super) async fn key(&mut self) -> Option<KeyEvent> {
        self.keys.recv().await
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // An error means that the terminal is gone.
        let _ = ratatui::try_restore();
    }
}

fn read_keys(sender: &mpsc::Sender<KeyEvent>) -> io::Result<()> {
    while !sender.is_closed() {
        if event::poll(STOP_CHECK_INTERVAL)?
            && let Event::Key(key) = event::read()?
            && key.kind == KeyEventKind::Press
        {
            let _ = sender.blocking_send(key);
        }
    }
    Ok(())
}
