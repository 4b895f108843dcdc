//! Resolves a check's host with the cluster's DNS server, for every request, as a Pod without a cache does.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::OnceLock,
    time::Duration,
};

use hickory_proto::{
    op::{Message, Query},
    rr::{Name, RData, RecordType},
};
use tokio::{net::UdpSocket, time::timeout};

use crate::{backend::context::helpers::node::HelperPod, scenario::Request};

const DEFAULT_DOMAIN: &str = "cluster.local";
const DOMAIN_LIMIT: Duration = Duration::from_millis(500);

#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("the cluster has no DNS Service in kube-system")]
    NoServer,
    #[error("DNS lookup failed: {0}")]
    Lookup(Box<dyn std::error::Error + Send + Sync>),
    #[error("the cluster's DNS has no address for {0}")]
    NoAddress(String),
}

pub(crate) struct Resolver {
    server: Option<SocketAddr>,
    request: Request,
    /// The candidate that resolved first.
    found: OnceLock<String>,
}

impl Resolver {
    pub fn new(server: Option<SocketAddr>, request: &Request) -> Self {
        Self { server, request: request.clone(), found: OnceLock::new() }
    }

    pub fn fixed(address: IpAddr) -> Self {
        Self {
            server: None,
            request: Request { host: address.to_string(), port: 0, http: None },
            found: OnceLock::new(),
        }
    }

    /// Prefers IPv4.
    pub async fn resolve(&self) -> Result<IpAddr, ResolveError> {
        if let Ok(address) = self.request.host.parse() {
            return Ok(address);
        }
        let server = self.server.ok_or(ResolveError::NoServer)?;
        let names = match self.found.get() {
            Some(name) => vec![name.clone()],
            None if HelperPod::current().is_some() => {
                self.request.dns_names(&domain(server).await.unwrap_or(DEFAULT_DOMAIN.into()))
            }
            None => self.request.dns_names(DEFAULT_DOMAIN),
        };
        for name in &names {
            for kind in [RecordType::A, RecordType::AAAA] {
                let answers = query(server, name, kind).await.map_err(ResolveError::Lookup)?;
                if let Some(address) = answers.iter().find_map(RData::ip_addr) {
                    self.found.get_or_init(|| name.clone());
                    return Ok(address);
                }
            }
        }
        Err(ResolveError::NoAddress(self.request.host.clone()))
    }
}

/// The server's own address has the name `SERVICE.NAMESPACE.svc.DOMAIN`.
async fn domain(server: SocketAddr) -> Option<String> {
    let reverse = Name::from(server.ip()).to_ascii();
    let answers =
        timeout(DOMAIN_LIMIT, query(server, reverse.trim_end_matches('.'), RecordType::PTR)).await.ok()?.ok()?;
    answers.iter().find_map(|name| Some(name.to_string().split_once(".svc.")?.1.trim_end_matches('.').to_owned()))
}

async fn query(
    server: SocketAddr,
    name: &str,
    kind: RecordType,
) -> Result<Vec<RData>, Box<dyn std::error::Error + Send + Sync>> {
    let mut message = Message::query();
    message.add_query(Query::query(Name::from_ascii(format!("{name}."))?, kind));
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(server).await?;
    socket.send(&message.to_vec()?).await?;
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).await?;
    Ok(Message::from_vec(&buffer[..length])?.answers.into_iter().map(|record| record.data).collect())
}
