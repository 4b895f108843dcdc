//! Delay: the kernel's network emulator (tc-netem(8)) as a link's queueing discipline.
//!
//! Where the kernel lacks it, the result is [`crate::Error::Lacking`], and [`crate::backend::namespaces::delay_line`] takes over.

use std::time::Duration;

use netlink_bindings::tc::{Request, TcNetemQopt, Tcmsg};
use nix::{
    libc::{EINVAL, ENOENT, EOPNOTSUPP},
    sys::socket::SockProtocol,
};

use super::wire::{ACK, Batch};
use crate::{
    Error, Result,
    base::netlink::{connect, index_of},
};

/// linux/pkt_sched.h: TC_H_ROOT.
const ROOT: u32 = 0xffff_ffff;
/// Packets that may be on their way at once; netem(8)'s own 1000 is less than a second of traffic.
const LIMIT: u32 = 100_000;

/// Delays what leaves by that interface of the calling thread's namespace; no delay when zero.
/// An interface that is not there is none's: its node is off.
pub(super) async fn apply(interface: &str, by: Duration) -> Result<()> {
    let Some(index) = index_of(&connect()?, interface).await? else { return Ok(()) };
    let what = format!("delay packets on {interface}");
    match message(index, by).send(SockProtocol::NetlinkRoute, 1) {
        Ok(_) => Ok(()),
        // Without a delay there is nothing to delete.
        Err(e) if by.is_zero() && matches!(e.raw_os_error(), Some(ENOENT | EINVAL | EOPNOTSUPP)) => Ok(()),
        Err(e) if matches!(e.raw_os_error(), Some(ENOENT | EOPNOTSUPP)) => Err(Error::lacking(
            format!("{what}: this kernel lacks sch_netem"),
            "`modprobe sch_netem`, or a kernel with CONFIG_NET_SCH_NETEM",
        )),
        Err(e) => Err(Error::io(what)(e)),
    }
}

fn message(index: u32, by: Duration) -> Batch {
    let header = Tcmsg { ifindex: index.cast_signed(), parent: ROOT, ..Tcmsg::default() };
    let mut batch = Batch::default();
    if by.is_zero() {
        batch.push(&Request::new().op_delqdisc_do(&header), ACK);
        return batch;
    }
    let options = TcNetemQopt { limit: LIMIT, ..TcNetemQopt::default() };
    let nanos = i64::try_from(by.as_nanos()).unwrap_or(i64::MAX);
    let mut request = Request::new().set_create().set_replace().op_newqdisc_do(&header);
    request.encode().nested_options_netem(&options).push_latency64(nanos);
    batch.push(&request, ACK);
    batch
}
