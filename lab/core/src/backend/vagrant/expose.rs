//! Connections from the host to Services, through ssh. They use Vagrant's own network, and so cross partitions.

use std::{
    io::Read,
    net::SocketAddr,
    os::{fd::OwnedFd, unix::net::UnixStream},
    path,
    process::Command,
    thread,
    time::Duration,
};

use trellis_proto::patience::stretched;

use super::{SSH_LIMIT, Vagrant, chaos::FIND_PROGRAM};
use crate::{
    Error, Result,
    backend::{
        Backend, Power,
        expose::{
            forward::{Entrance, Upstream},
            tunnel,
        },
    },
    base::topology::Node,
};

/// A VM that misses three such probes has lost its connections.
const PROBE_PERIOD: Duration = Duration::from_secs(2);

impl Vagrant {
    /// All tunnels to a VM share one login, which ends a minute after the last.
    fn tunnel_command(&self, node: &str, address: SocketAddr) -> Result<Command> {
        let mut ssh = Command::new("ssh");
        ssh.arg("-F").arg(path::absolute(self.ssh_config()).map_err(Error::io("find the ssh settings"))?);
        // The path is relative, because that of a socket may have only 107 bytes.
        ssh.current_dir(&self.layout.root);
        let options = [
            "BatchMode=yes".to_owned(),
            "LogLevel=ERROR".to_owned(),
            "ControlMaster=auto".to_owned(),
            format!("ControlPath=ssh-{}", self.topology.index(node)?),
            "ControlPersist=60".to_owned(),
            format!("ConnectTimeout={}", stretched(SSH_LIMIT).as_secs()),
            format!("ServerAliveInterval={}", stretched(PROBE_PERIOD).as_secs()),
        ];
        for option in options {
            ssh.arg("-o").arg(option);
        }
        ssh.arg(node).arg(format!("exec {FIND_PROGRAM} {} '{address}'", tunnel::SUBCOMMAND));
        Ok(ssh)
    }

    fn open_tunnel(&self, node: &str, address: SocketAddr) -> Result<UnixStream> {
        self.learn_ssh_if_unknown(node)?;
        let mut command = self.tunnel_command(node, address)?;
        let open = move || {
            let (mut ours, theirs) = UnixStream::pair()?;
            command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
            let mut ssh = command.spawn()?;
            // It holds the other end, which would hide the exit of ssh.
            drop(command);
            thread::spawn(move || ssh.wait());
            ours.set_read_timeout(Some(stretched(SSH_LIMIT)))?;
            // A login script may print something first.
            let mut byte = [!tunnel::CONNECTED];
            while byte != [tunnel::CONNECTED] {
                ours.read_exact(&mut byte)?;
            }
            Ok(ours)
        };
        open().map_err(Error::io(format!("connect to {address} from {node}")))
    }
}

impl Entrance for Vagrant {
    fn present_nodes(&self) -> Result<Vec<Node>> {
        Ok(self.topology.nodes.clone())
    }

    fn connect_from(&self, node: &str, address: SocketAddr) -> Option<Result<Upstream>> {
        if !matches!(self.power(node), Ok(Power::On)) {
            return None;
        }
        Some(self.open_tunnel(node, address).map(Upstream::Tunnel))
    }
}
