use super::*;

fn header(kind: EntryType, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(0o644);
    header.set_cksum();
    header
}

/// Returns the sizes of the entries, and how many bytes of the archive were read.
fn read(archive: impl Read) -> (Result<Vec<u64>, String>, u64) {
    let mut stream = ForwardSeek::new(archive);
    let mut sizes = Vec::new();
    let result = read_entries(
        &mut stream,
        |error| error.to_string(),
        |entry| {
            sizes.push(entry.size());
            Ok(())
        },
    );
    (result.map(|()| sizes), stream.position)
}

/// Returns paths, links and contents.
fn contents(archive: &[u8]) -> Result<Vec<(String, String, Vec<u8>)>, String> {
    let mut found = Vec::new();
    read_entries(
        io::Cursor::new(archive),
        |error| error.to_string(),
        |entry| {
            let shown = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            let path = shown(entry.path());
            let link = shown(entry.link());
            let mut content = Vec::new();
            entry
                .read_to_end(&mut content)
                .map_err(|error| error.to_string())?;
            found.push((path, link, content));
            Ok(())
        },
    )?;
    Ok(found)
}

#[test]
fn headers_are_limited_and_content_is_not() {
    let end = [0; 1024];
    for kind in [
        EntryType::GNULongName,
        EntryType::GNULongLink,
        EntryType::XHeader,
    ] {
        for (bytes, fits) in [(HEADER_BYTES_MAX, true), (64 * HEADER_BYTES_MAX, false)] {
            let long = header(kind, bytes);
            let file = header(EntryType::Regular, 0);
            let text = format!("{bytes} a=").into_bytes();
            let filler = io::repeat(b'a').take(bytes - text.len() as u64 - 1);
            let text = text.chain(filler).chain(&b"\n"[..]);
            let archive = long
                .as_bytes()
                .chain(text)
                .chain(&file.as_bytes()[..])
                .chain(&end[..]);
            let (result, read) = read(archive);
            if fits {
                assert_eq!(result, Ok(vec![0]), "{kind:?}");
            } else {
                assert_eq!(
                    result,
                    Err("archive/tar: header field too long".to_owned()),
                    "{kind:?}"
                );
                assert!(
                    read < 2 * HEADER_BYTES_MAX,
                    "{kind:?}: {read} bytes were read"
                );
            }
        }
        let endless = Repeat(*header(kind, 0).as_bytes(), 0);
        assert_eq!(
            read(endless).0,
            Err("archive/tar: header field too long".to_owned()),
            "{kind:?} without end"
        );
    }
    let large = header(EntryType::Regular, 64 * HEADER_BYTES_MAX);
    let content = io::repeat(b'a').take(64 * HEADER_BYTES_MAX);
    let file = header(EntryType::Regular, 0);
    let archive = large
        .as_bytes()
        .chain(content)
        .chain(&file.as_bytes()[..])
        .chain(&end[..]);
    let (result, _) = read(archive);
    assert_eq!(
        result,
        Ok(vec![64 * HEADER_BYTES_MAX, 0]),
        "content is skipped"
    );
    assert!(
        read(&large.as_bytes()[..]).0.is_err(),
        "an archive that ends too early"
    );
    for kind in [
        EntryType::Regular,
        EntryType::XGlobalHeader,
        EntryType::XHeader,
    ] {
        assert!(
            read(&header(kind, u64::MAX).as_bytes()[..]).0.is_err(),
            "{kind:?} of all bytes that there can be"
        );
    }
}

/// The map of a sparse file is kept in memory, and an archive can make it as long as it likes.
///
/// Guards against CVE-2023-25153, CVE-2026-32288: documents and sizes fill the memory.
#[test]
fn maps_of_sparse_files_are_headers_too() {
    let mut sparse = header(EntryType::GNUSparse, 0);
    sparse.as_gnu_mut().unwrap().isextended = [1];
    sparse.set_cksum();
    let mut more = [b'0'; 512];
    more[504..].fill(1);
    let (result, read_bytes) = read(sparse.as_bytes().chain(Repeat(more, 0)));
    assert_eq!(result, Err("archive/tar: header field too long".to_owned()));
    assert!(read_bytes < 2 * HEADER_BYTES_MAX);

    let mut numbers = [b'\n'; 512];
    numbers.as_chunks_mut().0.fill(*b"9\n");
    let records = records(&[
        ("GNU.sparse.major", b"1"),
        ("GNU.sparse.minor", b"0"),
        ("GNU.sparse.realsize", b"9"),
    ]);
    let file = header(EntryType::Regular, 1 << 40);
    let count = format!("{:0>511}\n", 1 << 30);
    let archive = records
        .chain(&file.as_bytes()[..])
        .chain(count.as_bytes())
        .chain(Repeat(numbers, 0));
    let (result, read_bytes) = read(archive);
    assert_eq!(result, Err("archive/tar: header field too long".to_owned()));
    assert!(read_bytes < 2 * HEADER_BYTES_MAX);
}

/// Returns a PAX header for the next entry.
fn records(records: &[(&str, &[u8])]) -> io::Cursor<Vec<u8>> {
    let mut builder = tar::Builder::new(Vec::new());
    builder
        .append_pax_extensions(records.iter().copied())
        .unwrap();
    let mut bytes = builder.into_inner().unwrap();
    bytes.truncate(bytes.len() - 1024);
    io::Cursor::new(bytes)
}

#[test]
fn records_may_hold_any_bytes_and_the_last_one_counts() {
    let file = header(EntryType::Regular, 0);
    let found = |list: &[(&str, &[u8])]| {
        let mut archive = records(list).into_inner();
        archive.extend(file.as_bytes());
        contents(&archive).map(|found| found[0].0.clone())
    };
    assert_eq!(
        found(&[("SCHILY.xattr.user.a", b"1\n\n2"), ("path", b"a\nb")]).unwrap(),
        "a\nb"
    );
    assert_eq!(found(&[("path", b"a"), ("path", b"b")]).unwrap(), "b");
    assert_eq!(
        found(&[("path", b"")]).unwrap(),
        "",
        "an empty value leaves the header's own"
    );
    assert!(
        found(&[("size", b"many")])
            .unwrap_err()
            .contains("invalid number: many")
    );
    for damaged in [
        "5 a=b\n", "99 a=b\n", "6 a-b\n", "x a=b\n", "6a=bc\n", "0 a=b\n",
    ] {
        assert!(
            PaxRecords::parse(damaged.as_bytes().to_vec()).is_err(),
            "{damaged}"
        );
    }
}

#[test]
fn links_and_directories_have_no_content_whatever_their_header_says() {
    let mut archive = Vec::new();
    for kind in [
        EntryType::Link,
        EntryType::Symlink,
        EntryType::Directory,
        EntryType::Fifo,
        EntryType::Char,
    ] {
        archive.extend(header(kind, 4096).as_bytes());
    }
    archive.extend(header(EntryType::Regular, 3).as_bytes());
    archive.extend(b"end");
    let found = contents(&archive).unwrap();
    assert_eq!(
        (found.len(), &*found[5].2),
        (6, &b"end"[..]),
        "the padding of the last entry may be missing"
    );
}

#[test]
fn a_trailing_slash_marks_a_directory_in_old_archives() {
    for (kind, name, want) in [
        (0, "a/", EntryType::Directory),
        (b'0', "a/", EntryType::Regular),
        (0, "a", EntryType::Regular),
    ] {
        let mut old = Header::new_old();
        old.set_path(name).unwrap();
        old.as_old_mut().linkflag = [kind];
        old.set_size(0);
        old.set_cksum();
        let mut found = None;
        let archive = io::Cursor::new(old.as_bytes());
        let read = read_entries(archive, Some, |entry| {
            found = Some(entry.kind());
            Ok(())
        });
        assert!(read.is_ok());
        assert_eq!(found, Some(want), "{name} of type {kind}");
    }
}

#[test]
fn damaged_maps_of_sparse_files_are_refused() {
    let version = [
        ("GNU.sparse.major", &b"0"[..]),
        ("GNU.sparse.minor", b"1"),
        ("GNU.sparse.size", b"9"),
    ];
    for (name, map, want) in [
        ("right", &b"0,1,8,1"[..], None),
        ("beyond the end", b"0,1,9,1", Some("overlap or exceed")),
        ("twice", b"0,1,0,1", Some("overlap or exceed")),
        ("backwards", b"8,1,0,1", Some("overlap or exceed")),
        ("too much data", b"0,1", Some("does not match its map")),
        ("half a piece", b"0,1,8", Some("lacks a length")),
        (
            "far beyond the end",
            b"0,1,18446744073709551615,1",
            Some("overlap or exceed"),
        ),
    ] {
        let mut list = version.to_vec();
        list.push(("GNU.sparse.map", map));
        let mut archive = records(&list).into_inner();
        archive.extend(header(EntryType::Regular, 2).as_bytes());
        archive.extend(b"ab");
        let found = contents(&archive);
        match want {
            None => assert_eq!(found.unwrap()[0].2, b"a\0\0\0\0\0\0\0b", "{name}"),
            Some(want) => assert!(
                found.as_ref().is_err_and(|error| error.contains(want)),
                "{name}: {found:?}"
            ),
        }
    }
    let mut unknown =
        records(&[("GNU.sparse.major", b"2"), ("GNU.sparse.minor", b"0")]).into_inner();
    unknown.extend(header(EntryType::Regular, 0).as_bytes());
    assert!(
        contents(&unknown)
            .unwrap_err()
            .contains("unknown format version")
    );
}

struct Repeat([u8; 512], usize);

impl Read for Repeat {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = (&self.0[self.1..]).read(buffer)?;
        self.1 = (self.1 + count) % self.0.len();
        Ok(count)
    }
}
