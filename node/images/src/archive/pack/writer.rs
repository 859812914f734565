//! A tar writer that keeps paths and link targets unchanged.
//!
//! The `tar` crate would normalize both, but a link's target must be preserved, and Docker's client relies on names
//! that begin with `./` or `/`. Source for long names: GNU tar, "Basic Tar Format".

use std::io::{self, Read, Write};

use tar::{Builder, EntryType, Header};

/// The name of an entry that holds a long name or target for the next one.
const LONG_LINK_NAME: &[u8] = b"././@LongLink";

/// An archive that is being written.
pub struct TarWriter<W: Write> {
    out: Builder<W>,
    /// Prefix of all paths.
    prefix: Vec<u8>,
}

impl<W: Write> TarWriter<W> {
    pub fn new(out: W, prefix: Vec<u8>) -> Self {
        Self {
            out: Builder::new(out),
            prefix,
        }
    }

    /// Writes a directory. The root has an empty path.
    pub fn directory(&mut self, header: Header, path: &[u8], content: &[u8]) -> io::Result<()> {
        match path {
            [] if self.prefix.is_empty() => self.file(header, b"./", content),
            [] => self.file(header, path, content),
            _ => self.file(header, &[path, b"/"].concat(), content),
        }
    }

    /// Writes a symbolic link, a hard link to an earlier entry, or, with an empty target, a FIFO or a device.
    pub fn link(&mut self, mut header: Header, path: &[u8], target: &[u8]) -> io::Result<()> {
        let prefix = if header.entry_type() == EntryType::Link {
            &self.prefix[..]
        } else {
            &[]
        };
        self.name(
            &mut header.as_old_mut().linkname,
            &[prefix, target].concat(),
            EntryType::GNULongLink,
        )?;
        self.file(header, path, io::empty())
    }

    pub fn file(&mut self, mut header: Header, path: &[u8], content: impl Read) -> io::Result<()> {
        self.name(
            &mut header.as_old_mut().name,
            &[&self.prefix, path].concat(),
            EntryType::GNULongName,
        )?;
        header.set_cksum();
        self.out.append(&header, content)
    }

    /// Writes PAX records for the next entry.
    pub fn extensions(&mut self, extensions: &[(String, Vec<u8>)]) -> io::Result<()> {
        self.out.append_pax_extensions(
            extensions
                .iter()
                .map(|(name, value)| (name.as_str(), value.as_slice())),
        )
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.out.get_mut().flush()
    }

    pub fn finish(self) -> io::Result<()> {
        self.out.into_inner()?.flush()
    }

    /// Fills a name field of a header. A name that does not fit is also written as an entry of the type `long`.
    fn name(&mut self, field: &mut [u8], name: &[u8], long: EntryType) -> io::Result<()> {
        let fitting = name.len().min(field.len());
        field[..fitting].copy_from_slice(&name[..fitting]);
        if fitting == name.len() {
            return Ok(());
        }

        let mut header = Header::new_gnu();
        header.as_old_mut().name[..LONG_LINK_NAME.len()].copy_from_slice(LONG_LINK_NAME);
        header.set_entry_type(long);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_size(name.len() as u64 + 1);
        header.set_cksum();
        self.out.append(&header, name.chain(&[0][..]))
    }
}
