//! Resolves a check's host with the cluster's DNS server, for every request, as a Pod without a cache does.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::OnceLock,
};

use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RData, RecordType},
};
use tokio::net::UdpSocket;

use crate::scenario::Request;

pub struct Resolver {
    server: Option<SocketAddr>,
    host: String,
    candidates: Vec<String>,
    /// The candidate that resolved first.
    found: OnceLock<String>,
}

impl Resolver {
    pub fn new(server: Option<SocketAddr>, request: &Request) -> Self {
        Self { server, host: request.host.clone(), candidates: request.dns_names(), found: OnceLock::new() }
    }

    pub fn fixed(address: Ipv4Addr) -> Self {
        Self { server: None, host: address.to_string(), candidates: Vec::new(), found: OnceLock::new() }
    }

    pub async fn resolve(&self) -> Result<Ipv4Addr, String> {
        if let Ok(address) = self.host.parse() {
            return Ok(address);
        }
        let server = self.server.ok_or("the cluster has no Service kube-system/kube-dns")?;
        for name in self.found.get().map_or(self.candidates.as_slice(), std::slice::from_ref) {
            let answer = query(server, name).await.map_err(|error| format!("DNS lookup failed: {error}"))?;
            if let Some(address) = answer {
                self.found.get_or_init(|| name.clone());
                return Ok(address);
            }
        }
        Err(format!("the cluster's DNS has no address for {}", self.host))
    }
}

async fn query(server: SocketAddr, name: &str) -> Result<Option<Ipv4Addr>, Box<dyn std::error::Error + Send + Sync>> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(format!("{name}."))?, RecordType::A));
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(server).await?;
    socket.send(&message.to_vec()?).await?;
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).await?;
    Ok(Message::from_vec(&buffer[..length])?.answers.iter().find_map(|record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    }))
}
