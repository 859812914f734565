//! Explains why a program that exists cannot be executed: its script has CRLF line ends, or its interpreter is missing.
//!
//! The kernel reports both as "No such file or directory". Source: execve(2), "Interpreter scripts"; elf(5).

use std::path::Path;

/// Number of bytes at the start of a program that are read. An interpreter that is named later is not checked.
pub const HEAD_BYTES: usize = 8192;

/// Upper bound on the first line of a script. Source: Linux, `BINPRM_BUF_SIZE`.
const LINE_BYTES_MAX: usize = 256;

/// Interpreters that fail if their argument ends with a carriage return. Others, such as Perl, ignore it.
const STRICT_INTERPRETERS: [&str; 5] = ["env", "sh", "ash", "bash", "dash"];

/// What the start of a program says about its interpreter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Interpreter {
    /// The program needs this file: the interpreter of a script, or the dynamic loader of a binary.
    Path(String),
    /// The first line of a script ends with a carriage return, which becomes part of a name or an option.
    CarriageReturn,
}

impl Interpreter {
    /// Reads the start of a program. Returns `None` if it needs no interpreter, or if its format is unknown.
    pub fn of(head: &[u8]) -> Option<Self> {
        match head.strip_prefix(b"#!") {
            Some(script) => of_script(script),
            None => {
                let path = head.get(loader_offset(head)?..)?;
                let path = std::ffi::CStr::from_bytes_until_nul(path).ok()?;
                Some(Self::Path(path.to_str().ok()?.to_owned()))
            }
        }
    }

    /// Returns the error for a `program` that lacks this interpreter.
    pub fn failure_message(&self, program: &str) -> String {
        match self {
            Self::Path(path) => format!(
                "exec {program}: its interpreter {path:?} does not exist; install that in the image, or use a program \
                 that was made for this image"
            ),
            Self::CarriageReturn => format!(
                "exec {program}: the script has Windows line ends (CRLF); save it with LF line ends, and keep them \
                 with '*.sh text eol=lf' in .gitattributes"
            ),
        }
    }
}

/// Reads what follows `#!`.
fn of_script(script: &[u8]) -> Option<Interpreter> {
    let line = script.split(|byte| matches!(byte, b'\n' | 0)).next()?;
    if line.len() > LINE_BYTES_MAX {
        return None;
    }

    let line = str::from_utf8(line).ok()?.trim_matches([' ', '\t']);
    let (path, argument) = line.split_once([' ', '\t']).unwrap_or((line, ""));
    let name = Path::new(path).file_name()?.to_str()?;

    // `env -S` splits its argument at a carriage return, too.
    let is_split = name == "env" && argument.trim_start().starts_with('-');
    let is_strict = STRICT_INTERPRETERS.contains(&name) && !is_split;
    if path.ends_with('\r') || (is_strict && argument.ends_with('\r')) {
        return Some(Interpreter::CarriageReturn);
    }
    Some(Interpreter::Path(path.to_owned()))
}

/// Returns true for a binary that needs no dynamic loader.
pub fn is_static(elf: &[u8]) -> bool {
    is_elf(elf) && loader_offset(elf).is_none()
}

/// Returns true for a 64-bit binary in little-endian byte order.
fn is_elf(head: &[u8]) -> bool {
    head.starts_with(b"\x7fELF\x02\x01")
}

/// Returns the position in a binary at which it names its dynamic loader.
fn loader_offset(elf: &[u8]) -> Option<usize> {
    const PT_INTERP: u32 = 3;
    if !is_elf(elf) {
        return None;
    }

    // The program header table: `e_phoff`, `e_phentsize` and `e_phnum`.
    let table = usize::try_from(u64::from_le_bytes(bytes_at(elf, 32)?)).ok()?;
    let entry_size = usize::from(u16::from_le_bytes(bytes_at(elf, 54)?));
    let entries = usize::from(u16::from_le_bytes(bytes_at(elf, 56)?));
    let entry = (0..entries)
        .map(|index| table.saturating_add(index * entry_size))
        .find(|entry| bytes_at(elf, *entry) == Some(PT_INTERP.to_le_bytes()))?;

    // The entry's `p_offset`.
    usize::try_from(u64::from_le_bytes(bytes_at(elf, entry + 8)?)).ok()
}

/// Returns the `N` bytes at `offset`; `None` if they are out of bounds.
fn bytes_at<const N: usize>(data: &[u8], offset: usize) -> Option<[u8; N]> {
    data.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_ends_are_blamed_only_if_they_break_the_script() {
        let path = |path: &str| Some(Interpreter::Path(path.to_owned()));
        let line_ends = Some(Interpreter::CarriageReturn);
        for (script, want) in [
            ("#!/bin/sh\necho\r\n", path("/bin/sh")),
            ("#! /bin/bash\t-e ", path("/bin/bash")),
            ("#!/usr/bin/perl -w\r\n", path("/usr/bin/perl")),
            ("#!/usr/bin/env -S node\r\n", path("/usr/bin/env")),
            ("#!/bin/sh\r\necho\r\n", line_ends.clone()),
            ("#!/bin/sh \r\n", line_ends.clone()),
            ("#!/bin/bash -e\r\n", line_ends.clone()),
            ("#!/usr/bin/env python3\r\n", line_ends),
            ("#!\n", None),
            ("echo\r\n", None),
            ("", None),
        ] {
            assert_eq!(Interpreter::of(script.as_bytes()), want, "{script:?}");
        }
    }

    #[test]
    fn a_binary_names_its_loader() {
        let mut elf = vec![0; 120];
        elf[..6].copy_from_slice(b"\x7fELF\x02\x01");
        (elf[32], elf[54], elf[56]) = (64, 56, 1);
        assert!(is_static(&elf));

        (elf[64], elf[72]) = (3, 120);
        elf.extend(b"/lib/ld.so\0");
        assert!(!is_static(&elf));
        assert_eq!(
            Interpreter::of(&elf),
            Some(Interpreter::Path("/lib/ld.so".to_owned()))
        );
        for length in 0..elf.len() {
            assert_eq!(Interpreter::of(&elf[..length]), None, "{length}");
        }
    }
}
