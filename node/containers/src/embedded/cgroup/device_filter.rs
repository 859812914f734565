//! The device controller of cgroup v2: an eBPF program that the kernel runs when a process opens or creates a device.
//!
//! Source: Linux, `cgroup-v2.rst` ("Device controller") and `uapi/linux/bpf.h`; RFC 9669 for the instructions.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use libcontainer::oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType};

const BPF_PROG_LOAD: u32 = 5;
const BPF_PROG_ATTACH: u32 = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// The programs of descendant groups run in addition to this one, so they can only deny more.
const BPF_F_ALLOW_MULTI: u32 = 2;

// Opcodes. Except for a load, the second operand is the immediate value.
const LOAD_U16: u8 = 0x69;
const LOAD_U32: u8 = 0x61;
const MOVE: u8 = 0xb7;
const JUMP_IF_NOT_EQUAL: u8 = 0x55;
const JUMP_IF_ANY_BIT: u8 = 0x45;
const EXIT: u8 = 0x95;

// Registers.
const RESULT: u8 = 0;
const CONTEXT: u8 = 1;

/// The instructions that load a field of `bpf_cgroup_dev_ctx` into the result register, on a little-endian machine.
const LOAD_TYPE: Instruction = Instruction::load(LOAD_U16, 0);
const LOAD_ACCESS: Instruction = Instruction::load(LOAD_U16, 2);
const LOAD_MAJOR: Instruction = Instruction::load(LOAD_U32, 4);
const LOAD_MINOR: Instruction = Instruction::load(LOAD_U32, 8);

const TYPE_BLOCK: i32 = 1;
const TYPE_CHARACTER: i32 = 2;
const ACCESS_BITS: [(char, i32); 3] = [('m', 1), ('r', 2), ('w', 4)];

/// Denies the processes of a cgroup all device access that no rule allows. The filter lives as long as the cgroup.
pub fn attach(group: &Path, rules: &[LinuxDeviceCgroup]) -> io::Result<()> {
    #[repr(C)]
    struct Load {
        program_type: u32,
        instruction_count: u32,
        instructions: u64,
        license: u64,
    }

    let group = File::open(group)?;
    let instructions = compile(rules);
    let load = Load {
        program_type: BPF_PROG_TYPE_CGROUP_DEVICE,
        instruction_count: instructions.len().try_into().map_err(io::Error::other)?,
        instructions: instructions.as_ptr() as u64,
        license: c"".as_ptr() as u64,
    };
    // SAFETY: both addresses outlive the call, and its result is a new descriptor that nothing else owns.
    let program = unsafe { OwnedFd::from_raw_fd(bpf(BPF_PROG_LOAD, &load)?) };

    let attach = [
        group.as_raw_fd() as u32,
        program.as_raw_fd() as u32,
        BPF_CGROUP_DEVICE,
        BPF_F_ALLOW_MULTI,
    ];
    // SAFETY: these attributes have no addresses.
    unsafe { bpf(BPF_PROG_ATTACH, &attach) }.map(drop)
}

/// Calls bpf(2).
///
/// # Safety
///
/// `attributes` must be a prefix of the command's `bpf_attr`, and the addresses in it must be valid.
unsafe fn bpf<T>(command: u32, attributes: &T) -> io::Result<i32> {
    // SAFETY: the kernel reads no more than the given size; the caller guarantees the content.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
            std::ptr::from_ref(attributes),
            size_of::<T>(),
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result as i32)
    }
}

/// Returns a program with one block for each rule. A block returns 1, unless a mismatch jumps to the next one.
fn compile(rules: &[LinuxDeviceCgroup]) -> Vec<Instruction> {
    let mut program = Vec::new();
    for rule in rules.iter().filter(|rule| rule.allow()) {
        program.extend(compile_rule(rule));
    }
    program.extend(exit_with(0));
    program
}

/// Returns the block for one rule that allows access.
fn compile_rule(rule: &LinuxDeviceCgroup) -> Vec<Instruction> {
    let kind = match rule.typ() {
        Some(LinuxDeviceType::B) => Some(TYPE_BLOCK),
        Some(_) => Some(TYPE_CHARACTER),
        None => None,
    };
    let major = rule.major().map(|major| major as i32);
    let minor = rule.minor().map(|minor| minor as i32);
    let access = rule.access().as_deref().unwrap_or_default();
    let denied = ACCESS_BITS
        .iter()
        .filter(|(letter, _)| !access.contains(*letter))
        .map(|(_, bit)| bit)
        .sum();
    let checks = [
        (LOAD_TYPE, JUMP_IF_NOT_EQUAL, kind),
        (LOAD_MAJOR, JUMP_IF_NOT_EQUAL, major),
        (LOAD_MINOR, JUMP_IF_NOT_EQUAL, minor),
        (LOAD_ACCESS, JUMP_IF_ANY_BIT, Some(denied)),
    ];

    // The block is built backwards, so that each jump skips the instructions that are already there.
    let mut block = exit_with(1).to_vec();
    for (load, opcode, value) in checks.into_iter().rev() {
        let Some(value) = value else { continue };
        let jump = Instruction::new(opcode, block.len() as i16, value);
        block.splice(..0, [load, jump]);
    }
    block
}

fn exit_with(result: i32) -> [Instruction; 2] {
    [
        Instruction::new(MOVE, 0, result),
        Instruction::new(EXIT, 0, 0),
    ]
}

#[derive(Clone, Copy)]
#[repr(C)]
struct Instruction {
    opcode: u8,
    /// The source register in the upper four bits, the destination in the lower.
    registers: u8,
    offset: i16,
    immediate: i32,
}

impl Instruction {
    const fn new(opcode: u8, offset: i16, immediate: i32) -> Self {
        Self {
            opcode,
            registers: RESULT,
            offset,
            immediate,
        }
    }

    const fn load(opcode: u8, offset: i16) -> Self {
        Self {
            opcode,
            registers: CONTEXT << 4 | RESULT,
            offset,
            immediate: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use serde_json::json;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn the_kernel_allows_only_what_a_rule_allows() {
        let roots = super::super::hierarchies().unwrap();
        let root = roots
            .iter()
            .find(|root| root.join("cgroup.controllers").exists())
            .expect("cgroup v2 is mounted");
        let group = root.join(format!("shoal-device-filter-{}", std::process::id()));
        let mut rules = vec![
            json!({"allow": true, "type": "b", "major": 1, "minor": 7, "access": "rwm"});
            1000
        ];
        rules.extend([
            json!({"allow": false, "access": "rwm"}),
            json!({"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rwm"}),
            json!({"allow": true, "type": "c", "major": 1, "minor": 5, "access": "r"}),
            json!({"allow": true, "type": "c", "major": 2, "access": "rw"}),
            json!({"allow": true, "access": "m"}),
        ]);
        let rules: Vec<LinuxDeviceCgroup> = serde_json::from_value(rules.into()).unwrap();
        let script = "echo 0 >$0/cgroup.procs; for name in null zero full; do \
                      true </dev/$name && echo read $name; true >/dev/$name && echo write $name; done";
        std::fs::create_dir(&group).unwrap();
        let output = attach(&group, &rules)
            .and_then(|()| Command::new("sh").args(["-c", script]).arg(&group).output());
        std::fs::remove_dir(&group).unwrap();
        assert_eq!(
            String::from_utf8_lossy(&output.unwrap().stdout),
            "read null\nwrite null\nread zero\n"
        );
    }
}
