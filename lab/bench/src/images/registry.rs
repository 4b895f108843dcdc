//! A registry that serves one image from its files, on the loopback address of a node. It uses almost no CPU.

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::Arc,
    thread::{self, JoinHandle},
};

use super::generated::LargeImage;
use crate::{Error, Result, netns};

/// In each node's own network namespace.
pub(crate) const ADDRESS: &str = "127.0.0.1:5000";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const MAX_REQUEST_BYTES: usize = 16 << 10;

/// Stopped when dropped.
pub(super) struct Registry {
    listener: Arc<TcpListener>,
    acceptor: Option<JoinHandle<()>>,
}

impl Registry {
    /// Listens in the network namespace of the process `pid`.
    pub fn start(pid: i32, image: &LargeImage) -> Result<Self> {
        let listener = Arc::new(listen(pid)?);
        let (shared, image) = (Arc::clone(&listener), Arc::new(image.clone()));
        let acceptor = thread::spawn(move || {
            while let Ok((stream, _)) = shared.accept() {
                let image = Arc::clone(&image);
                thread::spawn(move || respond(stream, &image));
            }
        });
        Ok(Self { listener, acceptor: Some(acceptor) })
    }
}

/// By itself, this is a silent registry: the kernel accepts connections, and nothing answers them.
pub(super) fn listen(pid: i32) -> Result<TcpListener> {
    netns::inside(pid, || TcpListener::bind(ADDRESS).map_err(Error::io(format!("listen on {ADDRESS}"))))
}

impl Drop for Registry {
    fn drop(&mut self) {
        // This fails the pending `accept`.
        if rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both).is_ok() {
            drop(self.acceptor.take().map(JoinHandle::join));
        }
    }
}

fn respond(mut stream: TcpStream, image: &LargeImage) -> io::Result<()> {
    // On loopback, a request without a body arrives in one piece. So does the TLS handshake that clients try first.
    let mut request = vec![0; MAX_REQUEST_BYTES];
    let length = stream.read(&mut request)?;
    let request = String::from_utf8_lossy(&request[..length]);
    let mut words = request.split(' ');
    let (method, path) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let segments: Vec<&str> = path.split('?').next().unwrap_or_default().rsplit('/').collect();
    let (digest, media_type) = match (method, &segments[..]) {
        ("GET" | "HEAD", [_, "manifests", ..]) => (image.manifest_digest.as_str(), MANIFEST_TYPE),
        ("GET" | "HEAD", [digest, "blobs", ..]) => (*digest, "application/octet-stream"),
        ("GET" | "HEAD", ["", "v2", ""]) => return write_head(&mut stream, "200 OK", 0, ""),
        _ => return write_head(&mut stream, "400 Bad Request", 0, ""),
    };
    let Some(path) = image.blob(digest) else { return write_head(&mut stream, "404 Not Found", 0, "") };
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let headers = format!("Content-Type: {media_type}\r\nDocker-Content-Digest: {digest}\r\n");
    write_head(&mut stream, "200 OK", length, &headers)?;
    if method == "GET" {
        while rustix::fs::sendfile(&stream, &mut file, None, length as usize)? > 0 {}
    }
    Ok(())
}

fn write_head(stream: &mut TcpStream, status: &str, length: u64, headers: &str) -> io::Result<()> {
    let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n");
    stream.write_all(head.as_bytes())
}
