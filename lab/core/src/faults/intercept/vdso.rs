//! Makes a process's vDSO ask the kernel for the wall-clock time, so that the tracer sees the call.
//!
//! The start of each function becomes a jump to a stub in the vDSO's padding. The write gives the process its own copy
//! of the page. The stubs hold no offset: without a tracer they return the true time.

use std::{fs::File, io, os::unix::fs::FileExt};

use trellis_sandbox::ptrace::Tracee;

use super::{clock::WALL_CLOCKS, syscall};

const FUNCTIONS: [(&str, u64); 3] = [
    ("__vdso_time", syscall::TIME),
    ("__vdso_gettimeofday", syscall::GETTIMEOFDAY),
    ("__vdso_clock_gettime", syscall::CLOCK_GETTIME),
];
const AT_SYSINFO_EHDR: u64 = 33;
const PAGE_BYTES: usize = 4096;
const JUMP_BYTES: usize = 5;
const STUB_BYTES: usize = 64;
/// Of the ELF header and of a section header.
const HEADER_BYTES: usize = 64;
const SYMBOL_BYTES: usize = 24;
const SHT_DYNSYM: usize = 11;

/// The same for every 64-bit process on a kernel.
pub(super) struct Patch {
    image: Vec<u8>,
    /// For the end of the image.
    stubs: Vec<u8>,
    /// The offset of each function, and its new start.
    jumps: Vec<(usize, [u8; JUMP_BYTES])>,
}

impl Patch {
    pub fn new() -> io::Result<Self> {
        let (memory, base) = open(std::process::id().cast_signed())?;
        let mut image = vec![0; HEADER_BYTES];
        memory.read_exact_at(&mut image, base)?;
        image.resize(section_headers(&image).end.next_multiple_of(PAGE_BYTES), 0);
        memory.read_exact_at(&mut image, base)?;
        Self::plan(image).ok_or_else(|| io::Error::other("this kernel's vDSO has an unsupported layout"))
    }

    fn plan(image: Vec<u8>) -> Option<Self> {
        // Without padding, the stubs replace the last section header, which no running program reads.
        let origin = image.len().checked_sub(STUB_BYTES)?;
        let (mut stubs, mut jumps) = (Vec::new(), Vec::new());
        for (name, number) in FUNCTIONS {
            let (function, call) = (symbol(&image, name)?, stubs.len());
            // mov eax, NUMBER; syscall; ret
            stubs.extend([0xb8, u8::try_from(number).ok()?, 0, 0, 0, 0x0f, 0x05, 0xc3]);
            let mut entry = call;
            // Monotonic clocks stay in user space if the instructions that the jump replaces can be moved.
            if number == syscall::CLOCK_GETTIME
                && let Some((moved, next)) = prologue(&image, function)
            {
                entry = stubs.len();
                for clock in WALL_CLOCKS {
                    // cmp edi, CLOCK; je CALL
                    stubs.extend([0x83, 0xff, clock as u8, 0x74, call.wrapping_sub(stubs.len() + 5) as u8]);
                }
                stubs.extend(moved);
                stubs.extend(jump(origin + stubs.len(), next));
            }
            jumps.push((function, jump(function, origin + entry)));
        }
        (stubs.len() <= STUB_BYTES).then_some(Self { image, stubs, jumps })
    }

    /// Whether the stopped thread would continue in the middle of a jump.
    pub(crate) fn would_break(&self, tracee: Tracee) -> bool {
        let (Ok((_, base)), Ok(address)) = (open(tracee.0), tracee.instruction_pointer()) else { return false };
        let offset = address.wrapping_sub(base) as usize;
        self.jumps.iter().any(|(function, _)| (function + 1..function + JUMP_BYTES).contains(&offset))
    }

    /// No thread of the process may be running, unless it has the patch already.
    pub fn apply(&self, tracee: Tracee) -> io::Result<()> {
        let jumps = self.jumps.iter().map(|(function, jump)| (*function, &jump[..]));
        self.write(tracee, [(self.image.len() - STUB_BYTES, &self.stubs[..])].into_iter().chain(jumps))
    }

    /// The stubs stay, because a thread may be in one.
    pub fn revert(&self, tracee: Tracee) -> io::Result<()> {
        self.write(tracee, self.jumps.iter().map(|(function, _)| (*function, &self.image[*function..][..JUMP_BYTES])))
    }

    fn write<'a>(&self, tracee: Tracee, changes: impl Iterator<Item = (usize, &'a [u8])>) -> io::Result<()> {
        let (memory, base) = open(tracee.0)?;
        let mut current = vec![0; self.image.len()];
        memory.read_exact_at(&mut current, base)?;
        if current[..HEADER_BYTES] != self.image[..HEADER_BYTES] {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let mut missing = changes.filter(|(offset, bytes)| !current[*offset..].starts_with(bytes));
        missing.try_for_each(|(offset, bytes)| memory.write_all_at(bytes, base + offset as u64))
    }
}

/// A process's memory, and the address of its vDSO.
fn open(pid: i32) -> io::Result<(File, u64)> {
    let vector = procfs::process::Process::new(pid).and_then(|process| process.auxv()).map_err(io::Error::other)?;
    let base = *vector.get(&AT_SYSINFO_EHDR).ok_or(io::ErrorKind::Unsupported)?;
    Ok((File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))?, base))
}

/// Little-endian, and 0 beyond the end.
fn integer(bytes: &[u8], offset: usize, length: usize) -> usize {
    let field = bytes.get(offset..offset + length).unwrap_or_default();
    field.iter().rev().fold(0, |value, byte| value << 8 | usize::from(*byte))
}

/// The offsets here and in [`symbol`] are those of elf(5).
fn section_headers(image: &[u8]) -> std::ops::Range<usize> {
    let (start, count) = (integer(image, 40, 8), integer(image, 60, 2));
    start..start + count * HEADER_BYTES
}

fn symbol(image: &[u8], name: &str) -> Option<usize> {
    let sections: Vec<&[u8]> = image.get(section_headers(image))?.chunks(HEADER_BYTES).collect();
    let contents = |section: &[u8]| image.get(integer(section, 24, 8)..)?.get(..integer(section, 32, 8));
    let table = sections.iter().find(|section| integer(section, 4, 4) == SHT_DYNSYM)?;
    let (names, wanted) = (contents(sections.get(integer(table, 40, 4))?)?, format!("{name}\0"));
    let is_wanted =
        |symbol: &&[u8]| names.get(integer(symbol, 0, 4)..).is_some_and(|name| name.starts_with(wanted.as_bytes()));
    let offset = integer(contents(table)?.chunks(SYMBOL_BYTES).find(is_wanted)?, 8, 8);
    (offset + JUMP_BYTES <= image.len()).then_some(offset)
}

fn jump(from: usize, to: usize) -> [u8; JUMP_BYTES] {
    let [a, b, c, d] = (to.wrapping_sub(from + JUMP_BYTES) as u32).to_le_bytes();
    [0xe9, a, b, c, d]
}

/// The instructions that a jump at `function` replaces, and the offset at which the function goes on. `None` unless
/// they are known to work at any address.
fn prologue(image: &[u8], function: usize) -> Option<(&[u8], usize)> {
    let mut end = function;
    while end < function + JUMP_BYTES {
        end += match *image.get(end..)? {
            [0xe9, a, b, c, d, ..] => {
                let target = (end + JUMP_BYTES).checked_add_signed(i32::from_le_bytes([a, b, c, d]) as isize)?;
                return Some((&image[function..end], target));
            }
            // endbr64
            [0xf3, 0x0f, 0x1e, 0xfa, ..] => 4,
            // push
            [0x50..=0x57, ..] => 1,
            [0x41, 0x50..=0x57, ..] => 2,
            // mov between registers, and arithmetic on a register and a constant
            [0x40..=0x4f, 0x63 | 0x89, 0xc0..=0xff, ..] | [0x83, 0xc0..=0xff, _, ..] => 3,
            _ => return None,
        };
    }
    Some((&image[function..end], end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_position_independent_instructions_are_moved() {
        let frame = [0x55, 0x48, 0x89, 0xe5, 0x41, 0x57, 0x41, 0x56];
        assert_eq!(prologue(&frame, 0), Some((&frame[..6], 6)));
        let tail_call = [&[0; 16][..], &jump(16, 3)].concat();
        assert_eq!(prologue(&tail_call, 16), Some((&[][..], 3)));
        let relative_lea = [0x55, 0x48, 0x8d, 0x05, 0, 0, 0, 0];
        assert_eq!(prologue(&relative_lea, 0), None);
    }
}
