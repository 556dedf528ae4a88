//! Builds the BPF filter for the devices that the container may use: Docker's default rules plus
//! the requested rules.
//!
//! By default the container may create any device node, but cannot open the agent's port or the
//! disks.

use crate::syscalls::bpf::{
    AND, COPY, EXIT, JUMP_ANY_BIT, JUMP_UNEQUAL, LOAD_32, SET, SHIFT_RIGHT, instruction,
};
use berth_model::container::device::{Device, DeviceKind};
use berth_model::guest::GuestSpec;
use berth_model::volume::Mount;

/// The character devices that runc allows: null, zero, full, random, urandom, tty, console, ptmx, tun, terminals.
const ALLOWED: [(u32, Option<u32>); 10] = [
    (1, Some(3)),
    (1, Some(5)),
    (1, Some(7)),
    (1, Some(8)),
    (1, Some(9)),
    (5, Some(0)),
    (5, Some(1)),
    (5, Some(2)),
    (10, Some(200)),
    (136, None),
];

/// BPF registers. The kernel passes the context in r1 and reads the verdict from r0.
const CONTEXT: u8 = 1;
const KIND: u8 = 2;
const MAJOR: u8 = 3;
const MINOR: u8 = 4;
const ACCESS: u8 = 5;

pub fn requested(spec: &GuestSpec) -> Vec<Device> {
    let devices = spec.volumes.iter().filter_map(|text| match Mount::read(text) {
        Mount::Device(device) => Some(device),
        Mount::Own(_)
        | Mount::Unknown(_)
        | Mount::Volume(_)
        | Mount::Copy(_)
        | Mount::Secret(_)
        | Mount::Socket(_) => None,
    });
    devices.collect()
}

pub fn is_privileged(spec: &GuestSpec) -> bool {
    requested(spec).contains(&Device::privileged())
}

/// Builds a program that allows an access if a single rule permits all of its access bits.
pub fn filter(requested: &[Device]) -> Vec<u64> {
    let mut program = vec![
        instruction(LOAD_32, KIND, CONTEXT, 0, 0),
        instruction(LOAD_32, MAJOR, CONTEXT, 4, 0),
        instruction(LOAD_32, MINOR, CONTEXT, 8, 0),
        instruction(COPY, ACCESS, KIND, 0, 0),
        instruction(SHIFT_RIGHT, ACCESS, 0, 0, 16),
        instruction(AND, KIND, 0, 0, 0xffff),
    ];
    let rule =
        |kind, major, minor, access| Device { kind, major, minor, access, path: String::new() };
    let defaults = ALLOWED
        .map(|(major, minor)| rule(DeviceKind::Character, Some(major), minor, Device::FULL_ACCESS));
    let mknod = rule(DeviceKind::All, None, None, Device::MKNOD);
    program.extend([&mknod].into_iter().chain(&defaults).chain(requested).flat_map(allow));
    program.extend(verdict(false));
    program
}

/// Compiles one rule. Each failed comparison jumps to the next rule.
fn allow(rule: &Device) -> Vec<u64> {
    let kind = match rule.kind {
        DeviceKind::All => None,
        DeviceKind::Block => Some(1),
        DeviceKind::Character => Some(2),
    };
    let tests = [
        (JUMP_UNEQUAL, MINOR, rule.minor),
        (JUMP_UNEQUAL, MAJOR, rule.major),
        (JUMP_UNEQUAL, KIND, kind),
        (JUMP_ANY_BIT, ACCESS, Some(u32::from(Device::FULL_ACCESS & !rule.access))),
    ];
    let mut program = verdict(true).to_vec();
    for (code, register, value) in tests {
        if let Some(value) = value {
            program.insert(0, instruction(code, register, 0, program.len() as i16, value));
        }
    }
    program
}

fn verdict(allowed: bool) -> [u64; 2] {
    [instruction(SET, 0, 0, 0, allowed.into()), instruction(EXIT, 0, 0, 0, 0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: u32 = 1;
    const CHARACTER: u32 = 2;
    const MKNOD: u32 = 1;
    const READ: u32 = 2;
    const READ_WRITE: u32 = 6;

    /// Interprets the filter as the kernel would. Supports only the instructions that the filter
    /// uses.
    fn run(program: &[u64], kind: u32, access: u32, major: u32, minor: u32) -> bool {
        let context = [kind | access << 16, major, minor];
        let (mut registers, mut at) = ([0u64; 11], 0);
        loop {
            let instruction = program[at];
            at += 1;
            let target = (instruction >> 8 & 15) as usize;
            let source = (instruction >> 12 & 15) as usize;
            let (offset, value) = (usize::from((instruction >> 16) as u16), instruction >> 32);
            match instruction as u8 {
                LOAD_32 => registers[target] = u64::from(context[offset / 4]),
                COPY => registers[target] = registers[source],
                SHIFT_RIGHT => registers[target] >>= value,
                AND => registers[target] &= value,
                SET => registers[target] = value,
                JUMP_ANY_BIT => at += offset * usize::from(registers[target] & value != 0),
                JUMP_UNEQUAL => at += offset * usize::from(registers[target] != value),
                EXIT => return registers[0] != 0,
                other => panic!("instruction {other:#x}"),
            }
        }
    }

    #[test]
    fn default_filter_allows_only_docker_devices() {
        let program = filter(&[]);
        let allows = |kind, access, major, minor| run(&program, kind, access, major, minor);
        for minor in 0..300 {
            let memory = [3, 5, 7, 8, 9].contains(&minor);
            assert_eq!(allows(CHARACTER, READ_WRITE, 1, minor), memory, "1:{minor}");
            assert_eq!(allows(CHARACTER, READ, 5, minor), minor <= 2, "5:{minor}");
            assert_eq!(allows(CHARACTER, READ_WRITE, 10, minor), minor == 200, "10:{minor}");
            assert!(allows(CHARACTER, READ_WRITE, 136, minor));
            assert!(allows(BLOCK, MKNOD, 254, minor) && allows(CHARACTER, MKNOD, 243, minor));
            assert!(!allows(BLOCK, READ, 254, minor) && !allows(BLOCK, READ, 136, minor));
            assert!(!allows(CHARACTER, READ, 243, minor));
            assert!(!allows(CHARACTER, READ_WRITE | MKNOD, 243, minor));
        }
    }

    #[test]
    fn requested_rule_allows_only_its_devices_and_access() {
        let (kind, access, path) = (DeviceKind::Block, Device::READ, String::new());
        let loops = Device { kind, major: Some(7), minor: None, access, path };
        let program = filter(std::slice::from_ref(&loops));
        assert!(run(&program, BLOCK, READ, 7, 9));
        assert!(!run(&program, BLOCK, READ_WRITE, 7, 9));
        assert!(!run(&program, CHARACTER, READ, 7, 9) && !run(&program, BLOCK, READ, 254, 9));
        let all =
            Device { kind: DeviceKind::All, major: None, access: Device::FULL_ACCESS, ..loops };
        assert!(run(&filter(&[all]), BLOCK, READ_WRITE, 254, 9));
    }
}
