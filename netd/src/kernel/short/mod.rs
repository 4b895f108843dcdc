//! The fast path: packets of connections that the slow path accepted a moment ago skip it.
//!
//! ```text
//!   in ──► ingress ── flow known? ──yes──► TTL, Ethernet header ─────────────────────► out
//!             │ no: marked with the generation                                          ▲
//!             └──► routing ─► conntrack ─► nftables ─► neighbour ─► egress: remembers ──┘
//! ```
//! Two small eBPF programs (`program`), the same on every interface, share a bounded map of flows
//! and the number of the present generation. A flow is short for a second after one of its packets
//! went the slow way, and only while its answers have been seen as well: so conntrack stays awake,
//! knows the connection as established, and a route or a neighbour is at most a second old. A flow
//! whose addresses are translated has no answers by the name that it leaves with: never short.
//!
//! Each address family has its own map, but both are in the same two filters. That is how every release, also one
//! whose fast path has no IPv6, removes all of it.
//!
//! [`ShortPath::forget`] begins a new generation: what was remembered before is nothing any more,
//! and a packet that was judged before cannot be remembered after, however long it waited for a
//! neighbour, for it carries (in `tc_index`) the generation that it came in with.
//!
//! The filters outlive netd, as routes do, and go on learning from the slow path; the next netd
//! removes them before it changes a rule. Left behind is an empty clsact qdisc, which does nothing.

mod asm;
mod program;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd, AsRawFd};

use aya::maps::{Array, Map, MapData};
use aya::programs::tc::{NlOptions, SchedClassifierLink, TcAttachOptions, TcError, TcHandle, qdisc_add_clsact};
use aya::programs::{Link, ProgramError, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader, VerifierLogLevel};
use nix::errno::Errno;
use object::write::{Object, Symbol, SymbolSection};

use super::KernelError;
use super::family::Address;

/// Flows remembered at once, a connection being two; the least recently used goes first. The kernel
/// takes 2 MB for them, and a little more for those of IPv6.
const FLOWS: u32 = 16 << 10;
/// linux/bpf.h
const MAP_ARRAY: u32 = 2;
const MAP_LRU_HASH: u32 = 9;
/// By these two a later netd knows our filters; behind those that people number from 1.
const PRIORITY: u16 = 8400;
const HANDLE: TcHandle = TcHandle::new(0, 1);
const PROGRAMS: [(&str, TcAttachType); 2] =
    [("trellis_in", TcAttachType::Ingress), ("trellis_out", TcAttachType::Egress)];

/// The programs in the kernel, and what they share with us.
pub(crate) struct ShortPath {
    programs: Ebpf,
    generation: Array<MapData, u32>,
    /// In 16 bits, as `tc_index` has them; 0 is none.
    current: u16,
}

impl ShortPath {
    /// Loads the programs; they do nothing yet. Unless `with_ipv6`, they have no map for that family and ignore it.
    ///
    /// # Errors
    /// This kernel, or this process' privileges (CAP_BPF beside CAP_NET_ADMIN), do not allow it.
    pub fn load(with_ipv6: bool) -> Result<Self, KernelError> {
        let ipv4_flows = flow_map::<Ipv4Addr>()?;
        let ipv6_flows = with_ipv6.then(flow_map::<Ipv6Addr>).transpose()?;
        let generation = map(MAP_ARRAY, 4, 4, 1)?;
        // The programs keep the maps that they name.
        let maps = program::Maps {
            ipv4_flows: number(&ipv4_flows),
            ipv6_flows: ipv6_flows.as_ref().map(number),
            generation: number(&generation),
        };
        let [(ingress, _), (egress, _)] = PROGRAMS;
        let object = elf(&[(ingress, program::ingress(maps)), (egress, program::egress(maps))])?;
        let mut loader = EbpfLoader::new();
        // Asked for only when the kernel has refused; without it a refusal would always be an invalid argument.
        let loaded = loader.btf(None).verifier_log_level(VerifierLogLevel::DEBUG).load(&object);
        let mut programs = loaded.map_err(failed("load", "programs"))?;
        for (name, _) in PROGRAMS {
            classifier(&mut programs, name)?.load().map_err(|error| match error {
                ProgramError::LoadError { io_error, verifier_log } => {
                    tracing::debug!(%verifier_log, "the kernel refuses {name}");
                    refused("load", name, io_error)
                }
                error => failed("load", name)(error),
            })?;
        }
        let generation = Array::try_from(Map::Array(generation)).map_err(failed("open", "generation"))?;
        let mut path = Self { programs, generation, current: 0 };
        path.forget()?;
        Ok(path)
    }

    /// Has the interface's packets go through the programs; false when they do already.
    ///
    /// # Errors
    /// ENODEV when the interface is gone.
    pub fn attach(&mut self, interface: &str) -> Result<bool, KernelError> {
        let mut added = false;
        for (name, side) in PROGRAMS {
            let program = classifier(&mut self.programs, name)?;
            let mut attach = || {
                let options = NlOptions { priority: PRIORITY, handle: HANDLE, classid: None };
                program.attach_with_options(interface, side, TcAttachOptions::Netlink(options))
            };
            let mut done = attach();
            if done.as_ref().is_err_and(|error| errno(error) != Some(Errno::EEXIST)) {
                prepare(interface);
                done = attach();
            }
            match done {
                Ok(link) => {
                    // Not to be removed with this process.
                    std::mem::forget(program.take_link(link).map_err(failed("attach to", interface))?);
                    added = true;
                }
                Err(error) if errno(&error) == Some(Errno::EEXIST) => {}
                Err(error) => return Err(refused("attach to", interface, io_error(error))),
            }
        }
        Ok(added)
    }

    /// Forgets all flows, and whatever packets under way would have had remembered.
    pub(crate) fn forget(&mut self) -> Result<(), KernelError> {
        self.current = self.current.checked_add(1).unwrap_or(1);
        self.generation.set(0, u32::from(self.current), 0).map_err(failed("set", "generation"))
    }
}

/// Gives an interface the qdisc that holds filters. The kernel drops what an interface that is up sends
/// at that moment, so a new one has it before.
pub(crate) fn prepare(interface: &str) {
    // It has one; or the attaching that follows tells what is wrong.
    let _ = qdisc_add_clsact(interface);
}

/// Removes the programs from an interface, whichever netd attached them; false when there are none.
pub fn detach(interface: &str) -> Result<bool, KernelError> {
    let mut removed = false;
    for (_, side) in PROGRAMS {
        let link = SchedClassifierLink::attached(interface, side, PRIORITY, HANDLE, None);
        let done = link.map_err(|error| ProgramError::from(TcError::from(error))).and_then(Link::detach);
        match done.map_err(|error| (errno(&error), error)) {
            Ok(()) => removed = true,
            // No such interface, no filter, or none of its own: no qdisc for them, or one that shares another's.
            Err((Some(Errno::ENODEV | Errno::ENOENT | Errno::EINVAL | Errno::EOPNOTSUPP), _)) => {}
            Err((_, error)) => return Err(refused("detach from", interface, io_error(error))),
        }
    }
    Ok(removed)
}

fn flow_map<A: Address>() -> Result<MapData, KernelError> {
    map(MAP_LRU_HASH, program::Key::<A>::BYTES, program::VALUE_BYTES, FLOWS)
}

fn map(kind: u32, key_bytes: u32, value_bytes: u32, entries: u32) -> Result<MapData, KernelError> {
    let map = aya_obj::Map::new_from_params(kind, key_bytes, value_bytes, entries, 0);
    MapData::create(map, "trellis", None).map_err(|error| match error {
        aya::maps::MapError::CreateError { io_error, .. } => refused("make", "map", io_error),
        error => failed("make", "map")(error),
    })
}

fn number(map: &MapData) -> i32 {
    map.fd().as_fd().as_raw_fd()
}

fn classifier<'a>(programs: &'a mut Ebpf, name: &str) -> Result<&'a mut SchedClassifier, KernelError> {
    let program = programs.program_mut(name).ok_or_else(|| failed("find", name)("not loaded"))?;
    program.try_into().map_err(failed("find", name))
}

/// The only form in which aya takes programs.
fn elf(programs: &[(&str, Vec<u8>)]) -> Result<Vec<u8>, KernelError> {
    let endianness = if cfg!(target_endian = "little") { object::Endianness::Little } else { object::Endianness::Big };
    let mut file = Object::new(object::BinaryFormat::Elf, object::Architecture::Bpf, endianness);
    let section = file.add_section(Vec::new(), b"classifier".to_vec(), object::SectionKind::Text);
    for (name, code) in programs {
        let value = file.append_section_data(section, code, 8);
        file.add_symbol(Symbol {
            name: name.as_bytes().to_vec(),
            value,
            size: code.len() as u64,
            kind: object::SymbolKind::Text,
            scope: object::SymbolScope::Linkage,
            weak: false,
            section: SymbolSection::Section(section),
            flags: object::SymbolFlags::None,
        });
    }
    file.write().map_err(failed("write", "programs"))
}

fn errno(error: &ProgramError) -> Option<Errno> {
    match error {
        ProgramError::TcError(TcError::NetlinkError(error)) | ProgramError::NetlinkError(error) => {
            error.raw_os_error().map(Errno::from_raw)
        }
        ProgramError::TcError(TcError::IoError(error)) => error.raw_os_error().map(Errno::from_raw),
        _ => None,
    }
}

fn io_error(error: ProgramError) -> io::Error {
    errno(&error).map_or_else(|| io::Error::other(error), io::Error::from)
}

fn refused(verb: &'static str, object: &str, source: io::Error) -> KernelError {
    KernelError::Refused { verb, object: format!("{object} of the eBPF fast path"), source }
}

fn failed<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
    verb: &'static str,
    object: &str,
) -> impl Fn(E) -> KernelError {
    move |error| refused(verb, object, io::Error::other(error))
}
