//! Instructions of BPF programs. `Documentation/bpf/standardization/instruction-set.rst` of Linux describes them.

use std::os::fd::{AsRawFd, BorrowedFd};

/// A register. A program starts with a pointer to its context in `R1`, and returns its result in `R0`. A call
/// overwrites `R0` to `R5`. `R10` points to the end of the stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Register {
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
    R10,
}

/// A function of the kernel that programs can call, with its number in linux/bpf.h.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
    /// Returns the address of the value in a map, or zero. Arguments: the map and the address of the key.
    MapLookup = 1,
    /// Arguments: the map, the addresses of the key and the value, and flags.
    MapUpdate = 2,
    /// Arguments: the map and the address of the key.
    MapDelete = 3,
    /// Returns the nanoseconds since the boot.
    NanosecondsSinceBoot = 5,
    RandomU32 = 7,
    /// Selects the events of a TCP connection for which its program runs. Arguments: the context and flags.
    SetTcpCallbacks = 59,
}

/// `struct bpf_insn` of linux/bpf.h.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instruction {
    opcode: u8,
    /// The destination register in the lower four bits, and the source register in the upper four.
    registers: u8,
    /// The distance of an access from the address in a register, or that of a jump from the next instruction.
    offset: i16,
    immediate: i32,
}

impl Instruction {
    const fn new(opcode: u8, destination: Register, source: Register, offset: i16, immediate: i32) -> Self {
        Self { opcode, registers: destination as u8 | (source as u8) << 4, offset, immediate }
    }

    pub const fn load_u32(destination: Register, address: Register, offset: i16) -> Self {
        Self::new(0x61, destination, address, offset, 0)
    }

    pub const fn load_u64(destination: Register, address: Register, offset: i16) -> Self {
        Self::new(0x79, destination, address, offset, 0)
    }

    pub const fn store_u32(address: Register, offset: i16, source: Register) -> Self {
        Self::new(0x63, address, source, offset, 0)
    }

    pub const fn store_u64(address: Register, offset: i16, source: Register) -> Self {
        Self::new(0x7b, address, source, offset, 0)
    }

    pub const fn set(destination: Register, value: i32) -> Self {
        Self::new(0xb7, destination, Register::R0, 0, value)
    }

    pub const fn copy(destination: Register, source: Register) -> Self {
        Self::new(0xbf, destination, source, 0, 0)
    }

    pub const fn add(destination: Register, value: i32) -> Self {
        Self::new(0x07, destination, Register::R0, 0, value)
    }

    pub const fn add_register(destination: Register, source: Register) -> Self {
        Self::new(0x0f, destination, source, 0, 0)
    }

    pub const fn subtract_register(destination: Register, source: Register) -> Self {
        Self::new(0x1f, destination, source, 0, 0)
    }

    pub const fn multiply(destination: Register, value: i32) -> Self {
        Self::new(0x27, destination, Register::R0, 0, value)
    }

    /// Replaces the lower 32 bits of a register by the remainder of their division, and clears the upper ones.
    pub const fn remainder_u32(destination: Register, divisor: Register) -> Self {
        Self::new(0x9c, destination, divisor, 0, 0)
    }

    pub const fn and(destination: Register, value: i32) -> Self {
        Self::new(0x57, destination, Register::R0, 0, value)
    }

    pub const fn shift_right(destination: Register, bits: i32) -> Self {
        Self::new(0x77, destination, Register::R0, 0, bits)
    }

    /// Loads the address of a map. This takes the place of two instructions.
    pub fn load_map(destination: Register, map: BorrowedFd<'_>) -> [Self; 2] {
        const MAP_DESCRIPTOR: Register = Register::R1;
        [
            Self::new(0x18, destination, MAP_DESCRIPTOR, 0, map.as_raw_fd()),
            Self::new(0, Register::R0, Register::R0, 0, 0),
        ]
    }

    pub const fn call(function: Function) -> Self {
        Self::new(0x85, Register::R0, Register::R0, 0, function as i32)
    }

    pub const fn exit() -> Self {
        Self::new(0x95, Register::R0, Register::R0, 0, 0)
    }

    pub const fn jump() -> Self {
        Self::new(0x05, Register::R0, Register::R0, 0, 0)
    }

    pub const fn jump_if_equal(register: Register, value: i32) -> Self {
        Self::new(0x15, register, Register::R0, 0, value)
    }

    pub const fn jump_if_not_equal(register: Register, value: i32) -> Self {
        Self::new(0x55, register, Register::R0, 0, value)
    }

    pub const fn jump_if_less(register: Register, value: i32) -> Self {
        Self::new(0xa5, register, Register::R0, 0, value)
    }

    pub const fn jump_if_registers_differ(register: Register, other: Register) -> Self {
        Self::new(0x5d, register, other, 0, 0)
    }

    /// Lets a jump skip this number of instructions.
    #[must_use]
    pub const fn over(self, instructions: i16) -> Self {
        Self { offset: instructions, ..self }
    }
}
