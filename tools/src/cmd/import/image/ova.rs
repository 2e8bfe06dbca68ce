//! Finds the disk images in an OVA, which is a tar archive with a VM's OVF descriptor and its images.

use super::{inspect::recognize, ovf};
use anyhow::{Result, ensure};
use std::{
    collections::BTreeSet,
    fs::File,
    io::{Read, Seek, SeekFrom},
    os::unix::fs::FileExt,
    path::Path,
};

/// A disk image in the archive.
pub(super) struct Disk {
    pub(super) name: String,
    pub(super) offset: u64,
    pub(super) len: u64,
    /// The image is split into several archive members, which qemu-img cannot read.
    pub(super) is_split: bool,
}

/// What is in the archive.
pub(super) struct Contents {
    pub(super) disks: Vec<Disk>,
    /// The images that the descriptor references but the archive lacks.
    pub(super) missing: Vec<String>,
}

/// The extensions of disk images. oVirt uses none, so a file also counts if the descriptor references it or it has an image header.
const EXTENSIONS: [&str; 7] = ["vmdk", "vhd", "vhdx", "vdi", "qcow2", "img", "raw"];
/// At most this much of an OVF descriptor is read.
const MAX_DESCRIPTOR_BYTES: u64 = 16 << 20;

/// Lists the images in the archive at `path`. Returns `None` if it is not a tar archive.
pub(super) fn disks(path: &Path) -> Result<Option<Contents>> {
    // Opening a FIFO would block forever.
    if !path.is_file() {
        return Ok(None);
    }
    let mut file = File::open(path)?;
    let mut head = [0; 512];
    if file.read_exact(&mut head).is_err() || !head[257..].starts_with(b"ustar") {
        return Ok(None);
    }
    let size = file.seek(SeekFrom::End(0))?;
    file.rewind()?;
    let data = file.try_clone()?;
    let mut files = Vec::new();
    let mut named = BTreeSet::new();
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let mut entry = entry?;
        let name = entry.path()?.file_name().unwrap_or_default().to_string_lossy().into_owned();
        // macOS adds a small file with attributes for each file
        if name.starts_with("._") || entry.header().entry_type().is_dir() {
            continue;
        }
        ensure!(
            name != "ova.xml",
            "it is an XVA from XenServer or XCP-ng; export its disks with 'xe vdi-export format=vhd', and import those"
        );
        if extension(&name) == "ovf" {
            let mut text = Vec::new();
            entry.by_ref().take(MAX_DESCRIPTOR_BYTES).read_to_end(&mut text)?;
            match ovf::disk_files(&text) {
                Ok(files) => named.extend(files),
                // The images can still be recognized by their extensions and headers.
                Err(error) => eprintln!("luna: warning: cannot parse {name} ({error}); check that all disks of the VM are imported"),
            }
        }
        let is_sparse = entry.pax_extensions()?.into_iter().flatten().flatten().any(|e| e.key_bytes().starts_with(b"GNU.sparse."));
        let is_whole = entry.header().entry_type().is_file() && !is_sparse;
        files.push((Disk { name, offset: entry.raw_file_position(), len: entry.size(), is_split: false }, is_whole));
    }
    // Classify the files in a second pass, because the descriptor can follow the images.
    let mut found = Vec::<Disk>::new();
    for (disk, is_whole) in files {
        let name = &disk.name;
        let extension = extension(&disk.name);
        // web.vmdk.000000000 and so on
        if extension.len() == 9 && extension.bytes().all(|b| b.is_ascii_digit()) {
            let name = name[..name.len() - 10].to_owned();
            match found.iter_mut().find(|disk| disk.is_split && disk.name == name) {
                Some(first) => first.len += disk.len,
                None => found.push(Disk { name, is_split: true, ..disk }),
            }
            continue;
        }
        let is_disk = |name: &str| named.contains(name) || EXTENSIONS.contains(&&*self::extension(name));
        ensure!(
            extension != "gz" || !is_disk(&name[..name.len() - 3]) && !is_disk(name),
            "{name} is compressed; unpack it with tar and gunzip, then import the image"
        );
        if is_disk(name) || begins_like_a_disk(&data, disk.offset, disk.len) {
            ensure!(is_whole, "{name} is stored in a way that luna cannot read; unpack it with tar");
            ensure!(disk.offset + disk.len <= size, "it is incomplete: {name} is truncated; copy it again");
            found.push(disk);
        }
    }
    ensure!(!found.is_empty(), "it is an archive without disk images");
    // If images were renamed without updating the descriptor, each missing name has an unreferenced image, and nothing is really missing.
    let missing: Vec<String> = named.iter().filter(|name| found.iter().all(|disk| disk.name != **name)).cloned().collect();
    let others = found.iter().filter(|disk| !named.contains(&disk.name)).count();
    Ok(Some(Contents { missing: if missing.len() > others { missing } else { Vec::new() }, disks: found }))
}

/// The file extension, in lowercase.
fn extension(name: &str) -> String {
    name.rsplit_once('.').map_or("", |(_, extension)| extension).to_lowercase()
}

fn begins_like_a_disk(archive: &File, offset: u64, len: u64) -> bool {
    let mut head = vec![0; len.min(512) as usize];
    archive.read_exact_at(&mut head, offset).is_ok() && recognize(&head).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An archive of these files.
    fn archive(files: &[(&str, &[u8])]) -> Result<Option<Contents>> {
        let path = std::env::temp_dir().join(format!("luna-ova-{}-{:x}", std::process::id(), fastrand::u64(..)));
        let mut builder = tar::Builder::new(File::create(&path)?);
        for (name, content) in files {
            let mut header = tar::Header::new_ustar();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            builder.append_data(&mut header, name, *content)?;
        }
        builder.into_inner()?;
        let found = disks(&path);
        std::fs::remove_file(&path)?;
        found
    }

    #[test]
    fn every_disk_of_an_archive_is_found_or_missed() {
        let ovf = br#"<Disk ovf:diskId="id" ovf:fileRef="file1"/><!-- <Disk ovf:fileRef="old"/> --><ovf:Disk ovf:fileRef = 'file2' />
            <Disk ovf:fileRef="file2"/><Disk ovf:capacity="9"/><Disk ovf:fileRef="cd"/><File ovf:href="tools.iso" ovf:id="cd"/>
            <File ovf:href="a%20&amp;.vmdk" ovf:id="file1"/><File ovf:id="file2" ovf:href="disks/3f0c-5a0e"/><File ovf:id="n" ovf:href="nvram"/>"#;
        let ovf = ("web.ovf", &ovf[..]);
        let qcow2 = b"QFI\xfb and so on";
        let names = |files: &[(&str, &[u8])]| {
            let Contents { disks, missing } = archive(files).expect("an archive").expect("a tar file");
            (disks.iter().map(|d| format!("{} {} {}", d.name, d.len, d.is_split)).collect::<Vec<_>>().join(", "), missing.join(", "))
        };
        for (files, found, missing) in [
            (&[("a &.vmdk", &b"1"[..]), ("3f0c-5a0e", b"raw"), ovf, ("nvram", b"3")][..], "a &.vmdk 1 false, 3f0c-5a0e 3 false", ""),
            (&[ovf, ("new.vmdk", b"1"), ("b.vmdk", b"2")], "new.vmdk 1 false, b.vmdk 1 false", ""),
            (&[ovf, ("a &.vmdk", b"1")], "a &.vmdk 1 false", "3f0c-5a0e"),
            (&[ovf, ("a &.vmdk", b"1"), ("tools.iso", b"2"), ("notes.gz", b"3")], "a &.vmdk 1 false", "3f0c-5a0e"),
            (&[ovf, ("a &.vmdk.000000000", b"1"), ("a &.vmdk.000000001", b"23"), ("b.vmdk", b"4")], "a &.vmdk 3 true, b.vmdk 1 false", ""),
            (&[("web.ovf", b"<Envelope>R&D"), ("a.vmdk", b"1")], "a.vmdk 1 false", ""),
            (&[("3f0c7c1e-5a0e", qcow2), ("._a.vmdk", b"1"), ("notes", b"QF")], "3f0c7c1e-5a0e 14 false", ""),
        ] {
            assert_eq!(names(files), (found.to_owned(), missing.to_owned()));
        }
        for (files, wanted) in [
            (&[ovf][..], "without disk images"),
            (&[("a.vmdk.gz", b"1")], "compressed"),
            (&[("ova.xml", b"<value/>"), ("Ref:7/00000000", b"1")], "XVA"),
        ] {
            assert!(archive(files).err().is_some_and(|e| e.to_string().contains(wanted)), "{wanted}");
        }
    }
}
