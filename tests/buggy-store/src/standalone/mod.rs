//! A single server with serializable transactions on lists and an exactly-once queue, for the models of those names.

pub mod client;
mod state;

use std::{
    io,
    net::{Ipv4Addr, TcpListener, TcpStream},
    sync::{Arc, Mutex, PoisonError},
    thread,
};

use self::state::{Call, State};
use crate::{
    Config,
    protocol::{Connection, PORT},
};

struct Server {
    service: String,
    state: Mutex<State>,
    /// Held from a delivery to its acknowledgement, so that a redelivery cannot change the order.
    consumer: Mutex<()>,
}

/// Serves until the process is killed.
pub fn run(config: &Config) -> io::Result<()> {
    let state = Mutex::new(State::open(&config.directory, config.bug)?);
    let server = Arc::new(Server { service: config.service.clone(), state, consumer: Mutex::new(()) });
    for stream in TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?.incoming().flatten() {
        let server = Arc::clone(&server);
        thread::spawn(move || server.answer(stream));
    }
    Ok(())
}

impl Server {
    /// A connection carries one operation, and ends when it is idle.
    fn answer(&self, stream: TcpStream) -> io::Result<()> {
        let mut connection = Connection::new(stream)?;
        // A Pod's address can pass to another store's Pod.
        if connection.receive::<String>()? != self.service {
            return Ok(());
        }
        let mut call: Call = connection.receive()?;
        let _turn = matches!(call, Call::Receive).then(|| self.consumer.lock());
        loop {
            let reply = self.state.lock().unwrap_or_else(PoisonError::into_inner).execute(&call)?;
            connection.send(&reply)?;
            call = connection.receive()?;
        }
    }
}
