//! The `bpf` system call, and the instruction encoding for the agent's two BPF programs: the device
//! filter and the DNS resolver's socket lookup.

use rustix::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::ffi::c_int;
use std::io::{Error, Result};

pub const ADD: u8 = 0x07;
pub const AND: u8 = 0x57;
pub const CALL: u8 = 0x85;
pub const COPY: u8 = 0xbf;
pub const EXIT: u8 = 0x95;
pub const JUMP_ANY_BIT: u8 = 0x45;
pub const JUMP_EQUAL: u8 = 0x15;
pub const JUMP_UNEQUAL: u8 = 0x55;
pub const LOAD_32: u8 = 0x61;
/// Loads a 64-bit immediate, and occupies two instruction slots.
pub const SET_64: u8 = 0x18;
pub const SET: u8 = 0xb7;
pub const SHIFT_RIGHT: u8 = 0x77;
pub const STORE_32: u8 = 0x63;

const MAP_CREATE: c_int = 0;
const MAP_UPDATE: c_int = 2;
const PROGRAM_LOAD: c_int = 5;
const PROGRAM_ATTACH: c_int = 8;
const LINK_CREATE: c_int = 28;

/// Encodes a BPF instruction from its opcode, registers, offset and immediate value.
pub fn instruction(code: u8, target: u8, source: u8, offset: i16, value: u32) -> u64 {
    u64::from(code)
        | u64::from(target | source << 4) << 8
        | u64::from(offset.cast_unsigned()) << 16
        | u64::from(value) << 32
}

/// Loads a device filter program and attaches it to a cgroup.
pub fn attach_device_filter(cgroup: &impl AsFd, program: &[u64]) -> Result<()> {
    const TYPE_CGROUP_DEVICE: u32 = 15;
    const ATTACH_CGROUP_DEVICE: u32 = 6;
    /// `BPF_F_ALLOW_MULTI`, which lets a nested container engine attach more device filters. A
    /// device access must then pass all of them.
    const ALLOW_MULTI: u32 = 2;
    let loaded = load(TYPE_CGROUP_DEVICE, 0, program)?;
    let attributes =
        [pair(fd_number(cgroup), fd_number(&loaded)), pair(ATTACH_CGROUP_DEVICE, ALLOW_MULTI)];
    // SAFETY: the attributes hold no pointer.
    unsafe { call(PROGRAM_ATTACH, &attributes) }.map(drop)
}

/// Loads a BPF program that chooses the socket for incoming packets, and attaches it to the network
/// namespace. It stays attached until the returned descriptor is closed.
pub fn attach_socket_lookup(namespace: &impl AsFd, program: &[u64]) -> Result<OwnedFd> {
    const TYPE_SK_LOOKUP: u32 = 30;
    const ATTACH_SK_LOOKUP: u32 = 36;
    let loaded = load(TYPE_SK_LOOKUP, ATTACH_SK_LOOKUP, program)?;
    let attributes = [pair(fd_number(&loaded), fd_number(namespace)), pair(ATTACH_SK_LOOKUP, 0)];
    // SAFETY: the attributes hold no pointer, and the command returns a new descriptor.
    unsafe { call(LINK_CREATE, &attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Creates a sockmap from small integer keys to sockets.
pub fn socket_map(sockets: &[(u8, &dyn AsFd)]) -> Result<OwnedFd> {
    const TYPE_SOCKMAP: u32 = 15;
    let entries = sockets.iter().map(|(key, _)| u32::from(*key) + 1).max().unwrap_or(1);
    // The `bpf_attr` fields for creating a map: map type, key size, value size and number of
    // entries.
    let attributes = [pair(TYPE_SOCKMAP, 4), pair(8, entries)];
    // SAFETY: the attributes hold no pointer, and the command returns a new descriptor.
    let map = unsafe { OwnedFd::from_raw_fd(call(MAP_CREATE, &attributes)?) };
    for (key, socket) in sockets {
        let (key, value) = (u32::from(*key), u64::from(fd_number(socket)));
        let attributes =
            [fd_number(&map).into(), &raw const key as u64, &raw const value as u64, 0];
        // SAFETY: key and value have the sizes that the map was created with, and outlive the call.
        unsafe { call(MAP_UPDATE, &attributes) }?;
    }
    Ok(map)
}

/// Returns a descriptor as the `u32` that BPF attributes and instructions use.
pub fn fd_number(fd: &impl AsFd) -> u32 {
    fd.as_fd().as_raw_fd().cast_unsigned()
}

fn load(kind: u32, attach_type: u32, program: &[u64]) -> Result<OwnedFd> {
    let mut attributes = [0; 9];
    attributes[0] = pair(kind, u32::try_from(program.len()).map_err(Error::other)?);
    attributes[1] = program.as_ptr() as u64;
    attributes[2] = c"Apache-2.0".as_ptr() as u64;
    attributes[8] = pair(0, attach_type);
    // SAFETY: the program has the given length, the licence ends in a zero byte, both outlive the call, and the
    // command returns a new descriptor.
    unsafe { call(PROGRAM_LOAD, &attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Packs two adjacent 32-bit fields of `union bpf_attr`, for a little-endian CPU.
fn pair(first: u32, second: u32) -> u64 {
    u64::from(first) | u64::from(second) << 32
}

/// Issues the `bpf` system call. `attributes` holds the leading fields of a `union bpf_attr`.
///
/// # Safety
///
/// Each pointer in `attributes` must be valid for `command`.
unsafe fn call(command: c_int, attributes: &[u64]) -> Result<RawFd> {
    // SAFETY: the kernel reads only the given size of `attributes`, and the caller guarantees that
    // the pointers in it are valid.
    let outcome = unsafe {
        libc::syscall(libc::SYS_bpf, command, attributes.as_ptr(), size_of_val(attributes))
    };
    if outcome < 0 {
        return Err(Error::last_os_error());
    }
    RawFd::try_from(outcome).map_err(Error::other)
}
