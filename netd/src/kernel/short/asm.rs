//! As much of eBPF's instruction set as [`super::program`] needs, with labels to jump to.
//!
//! RFC 9669 names the instructions; they are written here as the kernel wants them, eight bytes each.

/// A register. `R0` holds a call's answer, `R1` to `R5` its arguments; `R6` to `R9` outlive calls.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum Reg {
    R0,
    R1,
    R2,
    R3,
    R4,
    R5,
    R6,
    R7,
    R8,
    R9,
    /// The end of the stack, which grows downwards.
    Frame,
}

/// How much is loaded or stored.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum Size {
    Byte = 0x10,
    Half = 0x08,
    Word = 0x00,
    Double = 0x18,
}

/// When to jump; comparisons are unsigned.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum If {
    Equal = 0x10,
    Greater = 0x20,
    /// Any bit in common.
    Intersects = 0x40,
    NotEqual = 0x50,
    AtMost = 0xb0,
}

/// Arithmetic on 64 bits.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum Op {
    Add = 0x00,
    And = 0x50,
    Move = 0xb0,
}

/// A place in the program that is jumped to, always forwards.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Label(usize);

/// The second operand: a register or a number.
#[derive(Clone, Copy)]
pub(super) enum Operand {
    Reg(Reg),
    Number(i32),
}

impl From<Reg> for Operand {
    fn from(reg: Reg) -> Self {
        Self::Reg(reg)
    }
}

impl From<i32> for Operand {
    fn from(number: i32) -> Self {
        Self::Number(number)
    }
}

/// A program as it grows.
#[derive(Default)]
pub(super) struct Code {
    instructions: Vec<[u8; 8]>,
    labels: usize,
    /// Jumps whose label is not placed yet.
    open: Vec<(Label, usize)>,
}

// Instruction classes and modes.
const LD_IMM64: u8 = 0x18;
const LDX_MEM: u8 = 0x61;
const STX_MEM: u8 = 0x63;
const ALU64: u8 = 0x07;
const JMP: u8 = 0x05;
const FROM_REGISTER: u8 = 0x08;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
/// What the number of a 64-bit load names instead of being one (linux/bpf.h).
const PSEUDO_MAP_FD: u8 = 1;
const PSEUDO_MAP_VALUE: u8 = 2;

impl Code {
    fn push(&mut self, opcode: u8, dst: Reg, src: u8, offset: i16, number: i32) {
        // The two registers share a byte; which half is whose depends on the byte order.
        let registers = if cfg!(target_endian = "little") { src << 4 | dst as u8 } else { (dst as u8) << 4 | src };
        let [low, high] = offset.to_ne_bytes();
        let [a, b, c, d] = number.to_ne_bytes();
        self.instructions.push([opcode, registers, low, high, a, b, c, d]);
    }

    pub(super) fn label(&mut self) -> Label {
        self.labels += 1;
        Label(self.labels)
    }

    /// The jumps to the label end here.
    pub(super) fn place(&mut self, label: Label) {
        let here = self.instructions.len();
        let (arrived, open) = std::mem::take(&mut self.open).into_iter().partition(|(to, _)| *to == label);
        self.open = open;
        for (_, from) in arrived as Vec<(Label, usize)> {
            let distance = i16::try_from(here - from - 1).unwrap_or(i16::MAX);
            self.instructions[from][2..4].copy_from_slice(&distance.to_ne_bytes());
        }
    }

    pub(super) fn load(&mut self, size: Size, to: Reg, from: Reg, offset: i16) {
        self.push(LDX_MEM | size as u8, to, from as u8, offset, 0);
    }

    pub(super) fn store(&mut self, size: Size, to: Reg, offset: i16, from: Reg) {
        self.push(STX_MEM | size as u8, to, from as u8, offset, 0);
    }

    pub(super) fn op(&mut self, op: Op, to: Reg, operand: impl Into<Operand>) {
        self.with_operand(ALU64 | op as u8, to, operand.into());
    }

    pub(super) fn jump(&mut self, when: If, left: Reg, right: impl Into<Operand>, to: Label) {
        self.open.push((to, self.instructions.len()));
        self.with_operand(JMP | when as u8, left, right.into());
    }

    pub(super) fn always(&mut self, to: Label) {
        self.open.push((to, self.instructions.len()));
        self.push(JMP, Reg::R0, 0, 0, 0);
    }

    fn with_operand(&mut self, opcode: u8, dst: Reg, operand: Operand) {
        match operand {
            Operand::Reg(src) => self.push(opcode | FROM_REGISTER, dst, src as u8, 0, 0),
            Operand::Number(number) => self.push(opcode, dst, 0, 0, number),
        }
    }

    /// The map itself, for a call.
    pub(super) fn map(&mut self, to: Reg, fd: i32) {
        self.push(LD_IMM64, to, PSEUDO_MAP_FD, 0, fd);
        self.push(0, Reg::R0, 0, 0, 0);
    }

    /// The address of an array's first element.
    pub(super) fn first_element(&mut self, to: Reg, fd: i32) {
        self.push(LD_IMM64, to, PSEUDO_MAP_VALUE, 0, fd);
        self.push(0, Reg::R0, 0, 0, 0);
    }

    /// Calls a helper by its number in linux/bpf.h.
    pub(super) fn call(&mut self, helper: i32) {
        self.push(CALL, Reg::R0, 0, 0, helper);
    }

    pub(super) fn exit(&mut self) {
        self.push(EXIT, Reg::R0, 0, 0, 0);
    }

    /// The finished program.
    pub(super) fn bytes(self) -> Vec<u8> {
        debug_assert!(self.open.is_empty(), "a jump leads nowhere");
        self.instructions.concat()
    }
}
