//! Unix sockets. On Windows, every attempt to open one fails, and TCP's types stand in.

use std::io;
use std::path::Path;

#[cfg(windows)]
pub use tokio::net::{TcpListener as UnixListener, TcpStream as UnixStream};
#[cfg(unix)]
pub use tokio::net::{UnixListener, UnixStream};

pub(crate) fn is_listening(path: &Path) -> bool {
    cfg_select! {
        unix => std::os::unix::net::UnixStream::connect(path).is_ok(),
        windows => false,
    }
}

/// Replaces a socket that a killed process has left.
pub async fn listen(path: &Path) -> io::Result<UnixListener> {
    cfg_select! {
        unix => {
            if UnixStream::connect(path).await.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
                let _ = std::fs::remove_file(path);
            }
            UnixListener::bind(path)
        }
        windows => Err(io::ErrorKind::Unsupported.into()),
    }
}

pub fn from_stdin() -> io::Result<UnixStream> {
    cfg_select! {
        unix => {
            let socket = std::os::unix::net::UnixStream::from(std::os::fd::OwnedFd::from(super::duplicate(io::stdin())?));
            socket.local_addr()?;
            socket.set_nonblocking(true)?;
            UnixStream::from_std(socket)
        }
        windows => Err(io::ErrorKind::Unsupported.into()),
    }
}
