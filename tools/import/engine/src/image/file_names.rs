//! Finds the files of a VMDK whose names are spelled differently in the descriptor and in the directory.
//!
//! VMware on Windows writes the descriptor in the system's encoding, and copy or archive tools can alter file names. qemu-img compares
//! bytes and would not find the files, so it gets a rewritten descriptor in a temporary directory, with symbolic links to them.
//!
//! Invariant: only files in the VMDK's own directory are matched.

use super::{
    super::vmdk::{HEAD_BYTES, judge, may_be_descriptor},
    source::{Source, is_vmdk},
};
use anyhow::{Context, Result, bail, ensure};
use encoding_rs::Encoding;
use luna_client::escape::escaped;
use luna_client::images::{VmdkName, vmdk_names};
use luna_client::temporary::Scratch;
use luna_descriptors::text;
use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    fs::File,
    io::Read,
    os::unix::{ffi::OsStrExt, fs::symlink},
    path::{Path, PathBuf},
};

/// A character takes up to four bytes, and a file name at most 255.
const MAX_LINK_NAME_CHARS: usize = 50;
/// At most this many directory entries are compared.
const MAX_FILES: usize = 1 << 16;

/// The encodings of the systems that VMware runs on, and of programs that pack files there.
fn encodings() -> [&'static Encoding; 20] {
    use encoding_rs as e;
    [
        e::UTF_8,
        e::WINDOWS_1252,
        e::GBK,
        e::SHIFT_JIS,
        e::BIG5,
        e::EUC_KR,
        e::WINDOWS_1251,
        e::WINDOWS_1250,
        e::WINDOWS_1253,
        e::WINDOWS_1254,
        e::WINDOWS_1255,
        e::WINDOWS_1256,
        e::WINDOWS_1257,
        e::WINDOWS_1258,
        e::WINDOWS_874,
        e::IBM866,
        e::KOI8_R,
        e::EUC_JP,
        e::ISO_8859_2,
        e::MACINTOSH,
    ]
}

/// Decodes a name and converts it to lowercase, because Windows file names are case-insensitive.
fn decode_name(name: &[u8], encoding: &'static Encoding) -> Option<String> {
    Some(encoding.decode_without_bom_handling_and_without_replacement(name)?.to_lowercase())
}

/// The lowercase texts that a file name can stand for.
pub(super) fn possible_names(name: &[u8]) -> BTreeSet<String> {
    if name.is_ascii() {
        return [String::from_utf8_lossy(name).to_lowercase()].into();
    }
    encodings().into_iter().filter_map(|encoding| decode_name(name, encoding)).collect()
}

/// Whether `name` from a descriptor matches `file` in any of the encodings.
pub(super) fn can_mean(name: &[u8], file: &str) -> bool {
    possible_names(name).contains(&file.to_lowercase())
}

/// The directory of the VMDK.
struct Directory {
    path: PathBuf,
    files: Vec<OsString>,
    /// Indexes into `files`, by each possible decoding of their names.
    by_decoded_name: BTreeMap<String, BTreeSet<usize>>,
}

impl Directory {
    fn read(path: &Path) -> Result<Self> {
        let entries = path.read_dir().with_context(|| format!("cannot list {}", path.display()))?;
        let files: Vec<OsString> = entries.flatten().take(MAX_FILES).map(|entry| entry.file_name()).collect();
        let mut by_decoded_name = BTreeMap::<String, BTreeSet<usize>>::new();
        for (n, file) in files.iter().enumerate() {
            possible_names(file.as_bytes()).into_iter().for_each(|text| _ = by_decoded_name.entry(text).or_default().insert(n));
        }
        Ok(Self { path: path.to_owned(), files, by_decoded_name })
    }

    /// Finds the file that `name` in the descriptor `own` refers to.
    fn find(&self, name: &[u8], encoding: Option<&'static Encoding>, own: &Path) -> Option<PathBuf> {
        let exact = || self.files.iter().find(|file| file.as_bytes() == name);
        let as_declared = || {
            let wanted = decode_name(name, encoding?)?;
            let mut all = self.files.iter().filter(|file| file.to_str().is_some_and(|file| file.to_lowercase() == wanted));
            all.next().filter(|_| all.next().is_none())
        };
        let only = || {
            let all: BTreeSet<usize> =
                possible_names(name).iter().filter_map(|text| self.by_decoded_name.get(text)).flatten().copied().collect();
            all.first().filter(|_| all.len() == 1).map(|n| &self.files[*n])
        };
        // The extents of web.vmdk are named web-s001.vmdk and so on. A tool that altered the descriptor's name altered theirs in the same
        // way.
        let alike = || {
            let part = name.iter().rposition(|byte| *byte == b'-').filter(|_| !name.is_ascii())?;
            let wanted = [own.file_stem()?.as_bytes(), &name[part..]].concat();
            self.files.iter().find(|file| file.as_bytes() == wanted)
        };
        let found = self.path.join(exact().or_else(as_declared).or_else(only).or_else(alike)?);
        // a link could lead out of the directory
        let is_here = found.canonicalize().is_ok_and(|real| real.parent() == Some(&*self.path) && real.is_file());
        is_here.then_some(found)
    }
}

/// Rewritten descriptors, with names that qemu-img can resolve.
struct Copies {
    scratch: Scratch,
    /// Maps each link in `scratch` to the original file.
    real: BTreeMap<PathBuf, PathBuf>,
}

impl Copies {
    /// Chooses and records the name of a link to `file`.
    fn link(&mut self, file: &Path) -> PathBuf {
        let name = file.file_name().unwrap_or_default().to_string_lossy().replace(['"', ':', '\n', '\r'], "_");
        // Keep only the end of the name, because the conversion and the prefix lengthen it.
        let at = name.char_indices().rev().nth(MAX_LINK_NAME_CHARS - 1).map_or(0, |(at, _)| at);
        let link = self.scratch.path().join(format!("{}-{}", self.real.len(), &name[at..]));
        self.real.insert(link.clone(), file.to_owned());
        link
    }

    /// Writes the descriptor `file` to `to`, with its file names replaced by links. Returns `false` if a file is missing and qemu-img can
    /// report that itself.
    fn copy(&mut self, file: &Path, to: &Path, dir: &Directory) -> Result<bool> {
        ensure!(self.real.len() < MAX_FILES, "{} names too many files", file.display());
        let Some(Descriptor { bytes: text, encoding, is_edited }) = read_descriptor(file)? else {
            return Ok(symlink(file, to).map(|()| true)?);
        };
        let mut new = Vec::new();
        let mut done = 0;
        for VmdkName { range, is_parent } in vmdk_names(&text) {
            let name = &text[range.clone()];
            new.extend_from_slice(&text[done..range.start]);
            done = range.end;
            if name.contains(&b'/') {
                // A name with a directory is not respelled.
                new.extend_from_slice(dir.path.join(OsStr::from_bytes(name)).as_os_str().as_bytes());
                continue;
            }
            let Some(found) = dir.find(name, encoding, file).filter(|found| !is_parent || is_vmdk(found)) else {
                if !is_edited && std::str::from_utf8(&text).is_ok() {
                    return Ok(false);
                }
                let name = encoding.unwrap_or(encoding_rs::WINDOWS_1252).decode_without_bom_handling(name).0;
                bail!("{} is incomplete: {name} is not in its directory; copy all files of the disk there", file.display());
            };
            let link = self.link(&found);
            if is_parent {
                ensure!(self.real.values().filter(|real| **real == found).count() < 2, "{} is its own parent", found.display());
                if !self.copy(&found, &link, dir)? {
                    return Ok(false);
                }
            } else {
                symlink(&found, &link)?;
            }
            new.extend_from_slice(link.file_name().unwrap_or_default().as_bytes());
        }
        new.extend_from_slice(&text[done..]);
        // The names of the links are in UTF-8, whatever the original declares.
        let lines = new.split_inclusive(|byte| *byte == b'\n').filter(|line| !text::is_declaration(line));
        std::fs::write(to, Vec::from_iter(lines).concat())?;
        Ok(true)
    }
}

/// A VMDK descriptor.
struct Descriptor {
    bytes: Vec<u8>,
    /// The encoding of the file names, if the descriptor declares one.
    encoding: Option<&'static Encoding>,
    /// An editor saved the descriptor in a form that qemu-img cannot read: as UTF-16, with a byte order mark, or with trailing spaces.
    is_edited: bool,
}

/// Strips trailing whitespace from all lines. Returns `None` if there is none.
fn tidy(text: &[u8]) -> Option<Vec<u8>> {
    let is_untidy = |line: &[u8]| line.contains(&b'\r') || line.ends_with(b" ") || line.ends_with(b"\t");
    let lines: Vec<&[u8]> = text.split(|byte| *byte == b'\n').map(|line| line.trim_suffix(b"\r")).collect();
    let one = |line: &&[u8]| line.split(|byte| *byte == b'\r').map(<[u8]>::trim_ascii_end).collect::<Vec<_>>().join(&b'\n');
    lines.iter().copied().any(is_untidy).then(|| lines.iter().map(one).collect::<Vec<_>>().join(&b'\n'))
}

/// Reads a VMDK descriptor. Returns `None` if the file is not one.
fn read_descriptor(file: &Path) -> Result<Option<Descriptor>> {
    let mut bytes = Vec::new();
    File::open(file)
        .and_then(|f| f.take(HEAD_BYTES as u64).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", file.display()))?;
    // A rewritten descriptor would hide damage, such as an excessive size.
    judge(&escaped(file), &bytes)?;
    let decoded = text::decode(&bytes);
    let marked = Encoding::for_bom(&bytes).map(|_| decoded.text.into_bytes());
    let encoding = if marked.is_some() { Some(encoding_rs::UTF_8) } else { decoded.encoding };
    let text = marked.as_deref().unwrap_or(&bytes);
    if !may_be_descriptor(text) {
        return Ok(None);
    }
    let edited = tidy(text).or(marked);
    Ok(Some(Descriptor { encoding, is_edited: edited.is_some(), bytes: edited.unwrap_or(bytes) }))
}

/// A VMDK with a rewritten descriptor.
pub(super) struct Respelled {
    /// The source to pass to qemu-img instead of the original.
    pub(super) source: Source,
    copies: Copies,
}

impl Respelled {
    /// The original file for a name in the rewritten descriptor, for messages.
    pub(super) fn real<'a>(&'a self, name: &'a str) -> &'a Path {
        self.copies.real.get(Path::new(name)).map_or(Path::new(name), PathBuf::as_path)
    }
}

/// Rewrites a descriptor so that its file names resolve. Returns `None` if that is unnecessary, or if the source is not a descriptor.
///
/// Call this only if `--format` or the file name implies a VMDK, because a guest can write a descriptor to its raw disk.
pub(super) fn respell(source: &Source) -> Result<Option<Respelled>> {
    let Some(text) = read_descriptor(&source.file)? else { return Ok(None) };
    let path = source.file.parent().unwrap_or(&source.file);
    let is_known = |name: &[u8]| std::str::from_utf8(name).is_ok_and(|name| path.join(name).exists());
    if !text.is_edited && vmdk_names(&text.bytes).into_iter().all(|name| is_known(&text.bytes[name.range])) {
        return Ok(None);
    }
    let dir = Directory::read(path)?;
    let scratch = Scratch::create().context("cannot create a temporary directory")?;
    let to = scratch.path().join("disk.vmdk");
    let mut copies = Copies { scratch, real: BTreeMap::new() };
    if !copies.copy(&source.file, &to, &dir)? {
        return Ok(None);
    }
    let source = Source {
        names: source.names.clone(),
        allowed: source.allowed.iter().chain(copies.real.values()).cloned().collect(),
        has_declared_parent: source.has_declared_parent,
        accepts_newer_files: source.accepts_newer_files,
        ..Source::file(&source.name, &to)?
    };
    Ok(Some(Respelled { source, copies }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use luna_descriptors::vmdk;
    use std::fs;

    /// A VMDK in a directory with these files. Its text is in this encoding.
    fn scene(encoding: &'static Encoding, own: &str, text: &str, files: &[&[u8]]) -> (Scratch, Source) {
        let scratch = Scratch::create().expect("a directory");
        let dir = scratch.path().canonicalize().expect("a path");
        files.iter().for_each(|name| fs::write(dir.join(OsStr::from_bytes(name)), "x").expect("a file"));
        let file = dir.join(own);
        let label = encoding.name();
        let text = format!("# Disk DescriptorFile\nversion=1\nencoding=\"{label}\"\n{text}");
        fs::write(&file, encoding.encode(&text).0).expect("a file");
        let source = Source::file(&file.display().to_string(), &file).expect("a source");
        (scratch, source)
    }

    /// The names of the files that qemu-img gets.
    fn found(source: &Source) -> Result<Option<Vec<Vec<u8>>>> {
        let Some(respelled) = respell(source)? else { return Ok(None) };
        let text = fs::read_to_string(&respelled.source.file)?;
        judge("the copy", text.as_bytes())?;
        let extents = vmdk::extents(&text).into_iter().filter_map(|extent| extent.file);
        let real = |name: String| respelled.source.file.with_file_name(name).canonicalize();
        Ok(Some(extents.map(|name| Ok(real(name)?.file_name().unwrap_or_default().as_bytes().to_owned())).collect::<Result<_>>()?))
    }

    #[test]
    fn names_in_other_encodings_are_found() {
        use encoding_rs::{BIG5, GBK, SHIFT_JIS, UTF_8, WINDOWS_1252};
        for (encoding, own, part, file) in [
            (WINDOWS_1252, "Büro.vmdk", "Büro-s001.vmdk", "Büro-s001.vmdk".as_bytes()),
            (GBK, "服务器.vmdk", "服务器-s001.vmdk", "服务器-s001.vmdk".as_bytes()),
            // the second byte of some of these characters is a backslash
            (SHIFT_JIS, "表示.vmdk", "表示-s001.vmdk", "表示-s001.vmdk".as_bytes()),
            (BIG5, "功能.vmdk", "功能-s001.vmdk", "功能-s001.vmdk".as_bytes()),
            // unpacked as bytes, and with the wrong encoding
            (WINDOWS_1252, "web.vmdk", "Büro-s001.vmdk", b"B\xfcro-s001.vmdk"),
            (UTF_8, "web.vmdk", "Büro-s001.vmdk", b"B\xfcro-s001.vmdk"),
            (GBK, "B_ro.vmdk", "服务器-s001.vmdk", b"B_ro-s001.vmdk"),
            (UTF_8, "Bu\u{308}ro.vmdk", "Büro-s001.vmdk", "Bu\u{308}ro-s001.vmdk".as_bytes()),
            (UTF_8, "web.vmdk", "Web-s001.vmdk", b"web-s001.vmdk"),
        ] {
            let text = format!("RW 8 SPARSE \"{part}\"\n");
            let (_scratch, source) = scene(encoding, own, &text, &[file, b"other-s001.vmdk", b"other-s002.vmdk"]);
            assert_eq!(found(&source).expect("readable"), Some(vec![file.to_vec()]), "{} {part}", encoding.name());
        }
    }

    #[test]
    fn a_text_that_an_editor_has_saved_is_read() {
        let text = "# Disk DescriptorFile\r\nversion=1\r\nencoding=\"GBK\"\r\nRW 8 SPARSE \"Büro-s001.vmdk\"\r\n";
        let utf16 = |order: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(order).collect::<Vec<u8>>();
        let saved = [
            [&b"\xef\xbb\xbf"[..], text.as_bytes()].concat(),
            [&b"\xff\xfe"[..], &utf16(u16::to_le_bytes)].concat(),
            [&b"\xfe\xff"[..], &utf16(u16::to_be_bytes)].concat(),
            text.replace("GBK", "UTF-8").replace("\r\n", " \n").into_bytes(),
            text.replace("GBK", "UTF-8").replace("\r\n", "\r").into_bytes(),
        ];
        for bytes in saved {
            let (_scratch, source) = scene(encoding_rs::UTF_8, "web.vmdk", "", &["Büro-s001.vmdk".as_bytes()]);
            fs::write(&source.file, bytes).expect("a file");
            assert_eq!(found(&source).expect("readable"), Some(vec!["Büro-s001.vmdk".as_bytes().to_vec()]));
            let copy = fs::read_to_string(respell(&source).expect("readable").expect("a copy").source.file).expect("UTF-8");
            assert!(copy.starts_with("# Disk DescriptorFile") && copy.contains("version=1"), "{copy:?}");
        }
    }

    #[test]
    fn long_names_are_found() {
        let name = [&vec![b'\xfc'; 200][..], b"-s001.vmdk"].concat();
        let text = format!("RW 8 SPARSE \"{}-s001.vmdk\"\n", "ü".repeat(200));
        let (_scratch, source) = scene(encoding_rs::WINDOWS_1252, "web.vmdk", &text, &[&name]);
        assert_eq!(found(&source).expect("readable"), Some(vec![name]));
        let (_scratch, source) =
            scene(encoding_rs::UTF_8, "web.vmdk", "RW 8 SPARSE \"WEB-s001.vmdk\"\n", &[b"web-s001.vmdk", b"Web-s001.vmdk"]);
        assert_eq!(found(&source).expect("readable"), None, "either could be meant");
    }

    #[test]
    fn a_text_with_right_names_stays_as_it_is() {
        let (_scratch, source) = scene(encoding_rs::UTF_8, "Büro.vmdk", "RW 8 SPARSE \"Büro-s001.vmdk\"\n", &["Büro-s001.vmdk".as_bytes()]);
        assert_eq!(found(&source).expect("readable"), None);
        let (_scratch, source) = scene(encoding_rs::UTF_8, "web.vmdk", "RW 8 SPARSE \"web-s001.vmdk\"\n", &[]);
        assert_eq!(found(&source).expect("readable"), None, "qemu-img says what is missing");
    }

    #[test]
    fn no_file_elsewhere_is_found() {
        let (scratch, source) = scene(encoding_rs::WINDOWS_1252, "Büro.vmdk", "RW 8 FLAT \"Büro-flat.vmdk\" 0\n", &[]);
        let refusal = |source: &Source| found(source).expect_err("a missing file").to_string();
        assert!(refusal(&source).contains("Büro-flat.vmdk is not in its directory"), "{}", refusal(&source));
        symlink("/etc/passwd", scratch.path().join("Büro-flat.vmdk")).expect("a link");
        assert!(refusal(&source).contains("Büro-flat.vmdk is not in its directory"));
    }

    #[test]
    fn the_parent_is_copied_too() {
        let text = "parentFileNameHint=\"Büro.vmdk\"\nRW 8 SPARSE \"Büro-000001-s001.vmdk\"\n";
        let files = ["Büro-s001.vmdk".as_bytes(), "Büro-000001-s001.vmdk".as_bytes()];
        let (_scratch, source) = scene(encoding_rs::WINDOWS_1252, "Büro-000001.vmdk", text, &files);
        let parent = "# Disk DescriptorFile\nencoding=\"windows-1252\"\nRW 8 SPARSE \"Büro-s001.vmdk\"\n";
        fs::write(source.file.with_file_name("Büro.vmdk"), encoding_rs::WINDOWS_1252.encode(parent).0).expect("a file");
        let respelled = respell(&source).expect("readable").expect("other names");
        let copy = fs::read_to_string(&respelled.source.file).expect("a text");
        let name = copy.split('"').nth(1).expect("a parent");
        let parent = respelled.source.file.with_file_name(name);
        assert_eq!(respelled.real(&parent.display().to_string()), source.file.with_file_name("Büro.vmdk"));
        let part = vmdk::extents(&fs::read_to_string(&parent).expect("a text"))[0].file.clone().expect("a part");
        assert!(parent.with_file_name(part).canonicalize().expect("a file").ends_with("Büro-s001.vmdk"));
    }
}
