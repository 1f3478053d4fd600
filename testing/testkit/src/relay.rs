//! Relays between a client and a server that lose or delay responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

/// Forwards connections to `upstream`, and returns the address to connect to. While `cut` is true, requests arrive and each
/// connection breaks at the first byte of the response.
pub async fn relay(upstream: String, cut: Arc<AtomicBool>) -> Result<String> {
    relay_selected(upstream, cut, |_| true).await
}

/// As [`relay`], but only responses to requests that `loses` selects are lost.
pub async fn relay_selected(
    upstream: String,
    cut: Arc<AtomicBool>,
    loses: fn(&[u8]) -> bool,
) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        loop {
            let Ok((client, _)) = listener.accept().await else {
                return;
            };
            let (upstream, cut) = (upstream.clone(), cut.clone());
            tokio::spawn(async move {
                let Ok(server) = TcpStream::connect(upstream).await else {
                    return;
                };
                let (mut from_client, mut to_client) = client.into_split();
                let (mut from_server, mut to_server) = server.into_split();
                let is_selected = AtomicBool::new(false);
                let requests = async {
                    let mut buffer = vec![0; 65536];
                    while let Ok(length @ 1..) = from_client.read(&mut buffer).await {
                        // A selected response is lost even if other requests follow.
                        let was_selected =
                            cut.load(Ordering::SeqCst) && is_selected.load(Ordering::SeqCst);
                        let selected = was_selected || loses(&buffer[..length]);
                        is_selected.store(selected, Ordering::SeqCst);
                        if to_server.write_all(&buffer[..length]).await.is_err() {
                            return;
                        }
                    }
                };
                let answers = async {
                    let mut buffer = vec![0; 65536];
                    loop {
                        let length = from_server.read(&mut buffer).await.unwrap_or(0);
                        let is_cut =
                            cut.load(Ordering::SeqCst) && is_selected.load(Ordering::SeqCst);
                        if length == 0 || is_cut {
                            return;
                        }
                        if to_client.write_all(&buffer[..length]).await.is_err() {
                            return;
                        }
                    }
                };
                tokio::select! {
                    () = requests => {}
                    () = answers => {}
                }
            });
        }
    });
    Ok(address)
}

/// Forwards connections to `upstream`, and returns the address to connect to. Each message takes `delay` in each direction.
pub async fn slow(upstream: String, delay: Duration) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    tokio::spawn(async move {
        loop {
            let Ok((client, _)) = listener.accept().await else {
                return;
            };
            let upstream = upstream.clone();
            tokio::spawn(async move {
                let Ok(server) = TcpStream::connect(upstream).await else {
                    return;
                };
                let (from_client, to_client) = client.into_split();
                let (from_server, to_server) = server.into_split();
                tokio::join!(
                    forward(from_client, to_server, delay),
                    forward(from_server, to_client, delay)
                );
            });
        }
    });
    Ok(address)
}

/// Continues to read while earlier data waits, so that the delays of the parts of a message do not add up.
async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, delay: Duration) {
    let (sender, mut waiting) = mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; 65536];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let part = (Instant::now() + delay, buffer[..length].to_vec());
            if sender.send(part).is_err() {
                return;
            }
        }
    };
    let write = async move {
        while let Some((due, data)) = waiting.recv().await {
            sleep_until(due).await;
            if to.write_all(&data).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
