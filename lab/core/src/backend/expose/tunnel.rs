//! The end of a published port's connection in a VM. The host runs it over ssh.

use std::{
    fs::File,
    io::{self, Read, Write},
    net::{Shutdown, SocketAddr},
    os::fd::AsFd,
    thread,
};

use super::forward::connect_once;
use crate::{Error, Result};

/// The name of the hidden subcommand.
pub const SUBCOMMAND: &str = "expose-tunnel";
/// Precedes the server's bytes. Until it has arrived, the host can try another node.
pub(crate) const CONNECTED: u8 = 0;

/// Connects standard input and output to the address, until the server closes the connection.
pub fn main(address: SocketAddr) -> Result<()> {
    let run = || -> io::Result<()> {
        let mut server = connect_once(address)?;
        // `Stdout` would hold back an unfinished line.
        let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        output.write_all(&[CONNECTED])?;
        let mut to_server = server.try_clone()?;
        thread::spawn(move || {
            // An error ends the other direction too.
            let _ = copy(&mut io::stdin(), &mut to_server);
            let _ = to_server.shutdown(Shutdown::Write);
        });
        copy(&mut server, &mut output)
    };
    run().map_err(Error::io(format!("connect to {address}")))
}

/// With the concrete types, `io::copy` would use `splice`, which locks sshd's pipe while it waits for the socket.
fn copy(from: &mut dyn Read, to: &mut dyn Write) -> io::Result<()> {
    io::copy(from, to).map(drop)
}
