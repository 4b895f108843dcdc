//! A TCP proxy that cuts connections.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// When a connection is cut, in either direction.
#[derive(Clone, Copy)]
pub enum Cut {
    AfterBytes(usize),
    /// Instead of passing on a message with this text near its start.
    At(&'static str),
}

pub struct Proxy {
    pub address: SocketAddr,
    remaining: Arc<AtomicUsize>,
}

impl Proxy {
    pub fn start(server: SocketAddr, cut: Cut, times: usize) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let remaining = Arc::new(AtomicUsize::new(times));
        let proxy = Self { address: listener.local_addr().unwrap(), remaining: Arc::clone(&remaining) };
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let server = TcpStream::connect(server).unwrap();
                for (from, to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                    let remaining = Arc::clone(&remaining);
                    thread::spawn(move || forward(from, to, cut, &remaining));
                }
            }
        });
        proxy
    }

    pub fn remaining_cuts(&self) -> usize {
        self.remaining.load(Ordering::SeqCst)
    }
}

fn forward(mut from: TcpStream, mut to: TcpStream, cut: Cut, remaining: &AtomicUsize) {
    let (mut buffer, mut total) = (vec![0; 64 << 10], 0);
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        total += length;
        let is_due = match cut {
            Cut::AfterBytes(bytes) => total > bytes,
            Cut::At(text) => String::from_utf8_lossy(&buffer[..length.min(2048)]).contains(text),
        };
        let take_one =
            || remaining.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)).is_ok();
        if (is_due && take_one()) || to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
