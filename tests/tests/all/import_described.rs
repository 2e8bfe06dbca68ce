//! `luna import` of disks that a descriptor describes: OVF packages in all their forms, and VMDKs that are more than a flat file.

use super::import::{Web, img, import, names, refused};
use anyhow::ensure;
use luna_tests::{Cluster, Result, Setup, io, run_in, tool};
use std::{
    ffi::OsStr,
    fs,
    os::unix::{ffi::OsStrExt, fs::FileExt},
    path::{Path, PathBuf},
};

const DISK_BYTES: usize = 1 << 20;
const SYSTEM_FILE: &str = r#"<File ovf:id="f1" ovf:href="app-1.vmdk"/>"#;
const SYSTEM_DISK: &str = r#"<Disk ovf:diskId="system" ovf:fileRef="f1" ovf:capacity="1048576"/>"#;

/// An export folder with the disk `app-1.vmdk`, and a volume to import it to.
pub(super) struct Export {
    pub(super) cluster: Cluster,
    dir: PathBuf,
    pub(super) content: Vec<u8>,
}

impl Export {
    pub(super) fn new(name: &str) -> Result<Self> {
        let cluster = Cluster::with(name, Setup { hosts: 1, ..Setup::default() })?;
        let dir = cluster.dir.join("export");
        fs::create_dir(&dir)?;
        let mut content = io::Aligned::pattern(256 << 10, 1).bytes().to_vec();
        content.resize(DISK_BYTES, 0);
        fs::write(dir.join("base"), &content)?;
        let export = Self { cluster, dir, content };
        export.shell("qemu-img convert -f raw -O vmdk -o subformat=streamOptimized base app-1.vmdk")?;
        Ok(export)
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.dir.join(name).display().to_string()
    }

    pub(super) fn volume(&self) -> String {
        self.cluster.path(0, "").display().to_string()
    }

    pub(super) fn shell(&self, script: &str) -> Result {
        run_in(&self.dir, "sh", &["-ec", script]).map(drop)
    }

    fn describe(&self, files: &str, disks: &str) -> Result {
        let text = format!("<Envelope xmlns:ovf='urn:ovf'><References>{files}</References><DiskSection>{disks}</DiskSection></Envelope>");
        Ok(fs::write(self.dir.join("app.ovf"), text)?)
    }

    /// The import must succeed, and leave exactly these images. They are then removed.
    pub(super) fn yields(&self, words: &[&str], wanted: &[(&str, &[u8])]) -> Result {
        import(&self.cluster, &[words, &[&self.volume()]].concat())?.ok(words[0])?;
        let found = names(&self.cluster.path(0, ""))?;
        ensure!(found.iter().eq(wanted.iter().map(|(name, _)| name)), "{words:?} has created {found:?}");
        for (name, content) in wanted {
            ensure!(fs::read(self.cluster.path(0, name))? == *content, "{words:?}: {name} has the wrong content");
            fs::remove_file(self.cluster.path(0, name))?;
        }
        Ok(())
    }

    /// The import of a single disk must succeed with this warning. The image is then removed.
    pub(super) fn warns(&self, words: &[&str], wanted: &str) -> Result {
        let image = self.cluster.path(0, "warned.raw");
        let out = import(&self.cluster, &[words, &[&image.display().to_string()]].concat())?.ok(words[0])?;
        ensure!(out.err.contains(wanted), "{words:?} has not warned with '{wanted}': {out:?}");
        Ok(fs::remove_file(image)?)
    }

    /// The import must fail, leave nothing behind, and not suggest a raw import.
    pub(super) fn refuses(&self, words: &[&str], wanted: &str) -> Result {
        let out = import(&self.cluster, &[words, &[&self.volume()]].concat())?;
        let is_right = out.code == 1 && out.err.lines().count() == 1 && out.err.contains(wanted) && !out.err.contains("--format raw");
        ensure!(is_right, "{words:?} was not refused with '{wanted}': {out:?}");
        let left = names(&self.cluster.path(0, ""))?;
        ensure!(left.is_empty(), "{words:?} has left {left:?}");
        Ok(())
    }
}

#[test]
fn a_package_is_verified_before_any_image_appears() -> Result {
    let export = Export::new("ovf-manifest")?;
    let web = Web::start_reliable(export.dir.clone())?;
    let sources = [export.path("app.ova"), export.path("app.ovf"), web.url("app.ovf")];
    let second_disk = SYSTEM_DISK.replace("system", "data").replace("f1", "f2");
    export.describe(&format!(r#"{SYSTEM_FILE}<File ovf:id="f2" ovf:href="app-2.img"/>"#), &format!("{SYSTEM_DISK}{second_disk}"))?;
    let mut damaged = export.content.clone();
    damaged[..4096].fill(0);
    for (source, bits) in sources.iter().zip([1, 256, 512]) {
        let pack = "tar -cf app.ova app.ovf app-1.vmdk app-2.img app.mf";
        export.shell(&format!("cp base app-2.img; sha{bits}sum --tag app.ovf app-1.vmdk app-2.img >app.mf; {pack}"))?;
        export.yields(&[source], &[("app-1.raw", &export.content), ("app-2.raw", &export.content)])?;
        fs::write(export.path("app-2.img"), &damaged)?;
        export.shell(pack)?;
        export.refuses(&[source], &format!("its SHA{bits} checksum differs"))?;
    }
    export.refuses(&[&export.path("app-2.img")], "checksum differs")?;
    export.yields(&[&sources[0], "--no-verify"], &[("app-1.raw", &export.content), ("app-2.raw", &damaged)])?;
    export.shell("echo >>app.ovf")?;
    export.refuses(&[&sources[1]], "app.ovf is damaged or was modified")?;
    export.shell("truncate -s 50 app.mf")?;
    export.refuses(&[&sources[1]], "line 1 is not")?;
    export.shell("rm app.mf; truncate -s 512K app-2.img")?;
    export.refuses(&[&sources[1]], "of a declared capacity")?;
    export.describe(&SYSTEM_FILE.replace("/>", " ovf:size='7'/>"), SYSTEM_DISK)?;
    export.refuses(&[&sources[1]], "declares a size of 7")?;
    let twin = SYSTEM_FILE.replace("f1", "f2").replace("app-1", "lost/app-1");
    export.describe(&format!("{SYSTEM_FILE}{twin}"), &format!("{SYSTEM_DISK}{second_disk}"))?;
    export.refuses(&[&sources[1]], "but has only app-1.vmdk")?;
    export.describe(&SYSTEM_FILE.replace("app-1.vmdk", "../outside.vmdk"), SYSTEM_DISK)?;
    export.shell("cp app-1.vmdk ../outside.vmdk")?;
    export.refuses(&[&sources[1]], "--allow")?;
    for (script, wanted) in [
        ("printf '<Envelope>\\nR&D</Envelope>' >app.ovf", "not well-formed XML at line 2, column 2"),
        ("truncate -s 17M app.ovf", "limit of 16 MiB"),
        ("yes '<a>' | head -9999 >app.ovf", "100 levels"),
    ] {
        export.shell(&format!("{script}; tar -cf app.ova app.ovf app-1.vmdk"))?;
        export.refuses(&[&sources[0]], wanted)?;
    }
    export.cluster.finish()
}

#[test]
fn an_archive_that_may_have_lost_files_is_refused() -> Result {
    let export = Export::new("ova-end")?;
    let wanted = [("app-1.raw", &export.content[..])];
    let ova = export.path("cut.ova");
    export.describe(SYSTEM_FILE, SYSTEM_DISK)?;
    export.shell("sha1sum app.ovf app-1.vmdk >app.mf; tar -b1 -cf cut.ova app.ovf app-1.vmdk")?;
    export.warns(&[&ova], "no usable manifest")?;
    for (script, flaw) in [
        ("truncate -s -1024 cut.ova", "no end-of-archive marker"),
        ("truncate -s +2M cut.ova", "more zeros than"),
        ("truncate -s -2047K cut.ova; cat app.mf >>cut.ova", "zeros in place of a tar header"),
    ] {
        export.shell(script)?;
        export.refuses(&[&ova], flaw)?;
    }
    export.warns(&[&ova, "--no-verify"], "may be lost")?;
    export.shell("qemu-img convert -O vmdk base sparse.vmdk; tar -cf cut.ova sparse.vmdk app.mf")?;
    export.shell("bytes=$(stat -c%s cut.ova); truncate -s 128K cut.ova; truncate -s $bytes cut.ova")?;
    export.refuses(&[&ova], "like a download that stopped")?;
    export.shell("tar -b1 -cf cut.ova app.ovf app.mf app-1.vmdk; truncate -s -1024 cut.ova; cp cut.ova ova.img")?;
    export.yields(&[&ova], &wanted)?;
    refused(&export.cluster, &[&export.path("ova.img"), &export.volume()], "begins like an OVA")?;
    refused(&export.cluster, &[&ova, &format!("{}/none/", export.volume())], "none does not exist")?;

    export.shell("qemu-img create -f qcow2 seed.qcow2 2M; tar -cf cut.ova app.ovf seed.qcow2")?;
    export.refuses(&[&ova], "nothing shows that the unlisted image")?;
    export.shell("cp app-1.vmdk new.vmdk; tar -cf cut.ova app.ovf new.vmdk")?;
    export.warns(&[&ova], "new.vmdk, is used for it")?;
    export.shell("cp app.ovf copy.ovf")?;
    export.describe(SYSTEM_FILE, &format!("{}<Disk ovf:diskId='logs' ovf:capacity='512'/>", SYSTEM_DISK.replace("f1", "app-1.vmdk")))?;
    export.shell("tar -cf cut.ova app.ovf copy.ovf app-1.vmdk")?;
    export.refuses(&[&ova], "define different disks")?;
    export.yields(&[&ova, "--only", "app-1.vmdk"], &wanted)?;
    export.cluster.finish()
}

#[test]
fn a_manifest_applies_however_a_file_is_reached() -> Result {
    let export = Export::new("ovf-reach")?;
    let ovf = export.path("app.ovf");
    export.describe(&SYSTEM_FILE.replace("app-1.vmdk", "top.vmdk"), SYSTEM_DISK)?;
    export.shell("qemu-img convert -O vmdk -o subformat=monolithicFlat base w.vmdk; qemu-img create -f vmdk -b w.vmdk -F vmdk top.vmdk")?;
    export.shell("sha1sum app.ovf top.vmdk w.vmdk w-flat.vmdk >app.mf; echo >>app.ovf")?;
    export.refuses(&[&ovf], "change its line in the manifest to: SHA1(app.ovf)= ")?;
    export.warns(&[&export.path("top.vmdk")], "app.ovf is damaged or was modified")?;
    export.shell("echo damage | dd of=w-flat.vmdk conv=notrunc")?;
    export.warns(&[&ovf, "--no-verify"], "w-flat.vmdk is damaged")?;
    export.shell("cp app.ovf old.ovf; mv app.ovf new.ovf")?;
    for source in ["new.ovf", "w.vmdk", "w-flat.vmdk"] {
        let out = import(&export.cluster, &[&export.path(source), &export.volume(), "--ignore-overlays"])?;
        ensure!(out.code == 1 && out.err.contains("w-flat.vmdk is damaged"), "{source}: {out:?}");
    }

    let disk = SYSTEM_DISK.replace("1048576\"", "2097152\" ovf:format='vmdk.html#streamOptimized'");
    export.describe(&SYSTEM_FILE.replace("app-1.vmdk", "base"), &disk)?;
    export.shell("rm app.mf")?;
    export.refuses(&[&ovf], "use --no-verify")?;
    export.shell("sha1sum base >app.mf")?;
    export.yields(&[&ovf], &[("base.raw", &export.content)])?;
    export.cluster.finish()
}

#[test]
fn a_delta_that_is_named_directly_keeps_its_parent() -> Result {
    let export = Export::new("ovf-delta")?;
    let disks = format!(r#"{SYSTEM_DISK}<Disk ovf:diskId="web" ovf:fileRef="f2" ovf:parentRef="system"/>"#);
    export.shell("mkdir disks ../pool; qemu-img create -f vmdk top.vmdk 1M; cp top.vmdk disks; cp top.vmdk ../pool/blob")?;
    export.shell("mkdir links; ln -s ../../pool/blob links/top.vmdk; gzip -k top.vmdk")?;
    for path in ["disks/top.vmdk", "links/top.vmdk", "top.vmdk.gz"] {
        export.describe(&format!(r#"{SYSTEM_FILE}<File ovf:id="f2" ovf:href="{path}"/>"#), &disks)?;
        export.yields(&[&export.path(path.trim_end_matches(".gz"))], &[("top.raw", &export.content)])?;
    }
    export.shell("truncate -s -12 app.ovf; cp app-1.vmdk p.vmdk")?;
    export.refuses(&[&export.path("top.vmdk")], "it names that disk")?;
    export.warns(&[&export.path("p.vmdk")], "is not checked against it")?;
    export.cluster.finish()
}

#[test]
fn compressed_and_chunked_disks_are_imported() -> Result {
    let export = Export::new("ovf-chunks")?;
    let wanted = [("app-1.raw", &export.content[..])];
    export.shell("gzip -k app-1.vmdk; tar -czf plain.ova app-1.vmdk.gz")?;
    export.yields(&[&export.path("app-1.vmdk.gz")], &wanted)?;
    export.yields(&[&export.path("plain.ova")], &wanted)?;
    export.shell("head -c -9 app-1.vmdk.gz >cut.vmdk; mv app-1.vmdk.gz app-1.vmdk")?;
    export.refuses(&[&export.path("cut.vmdk")], "damaged or incomplete")?;
    export.describe(SYSTEM_FILE, SYSTEM_DISK)?;
    export.yields(&[&export.path("")], &wanted)?;

    let bytes = fs::metadata(export.path("app-1.vmdk"))?.len();
    let chunk_bytes = bytes.div_ceil(3);
    let attributes = format!(" ovf:compression='gzip' ovf:size='{bytes}' ovf:chunkSize='{chunk_bytes}'/>");
    export.describe(&SYSTEM_FILE.replace("/>", &attributes), SYSTEM_DISK)?;
    export.shell(&format!("split -d -a 9 -b {chunk_bytes} app-1.vmdk app-1.vmdk.; rm app-1.vmdk; sha256sum app-1.vmdk.* >app.mf"))?;
    export.shell(
        "tar -cf app.ova app.ovf app.mf app-1.vmdk.*; tar -cf gap.ova app.ovf app-1.vmdk.*[02]; tar -cf end.ova app.ovf app-1.vmdk.*[01]",
    )?;
    export.yields(&[&export.path("app.ova")], &wanted)?;
    export.refuses(&[&export.path("gap.ova")], "app-1.vmdk.000000001 is missing")?;
    export.refuses(&[&export.path("end.ova"), "--no-verify"], "a chunk is missing")?;
    export.shell("cp base raw.img.000000000")?;
    export.refuses(&[&export.path("raw.img.000000000")], "one chunk")?;
    export.cluster.finish()
}

#[test]
fn empty_disks_are_created_and_changes_are_merged() -> Result {
    let export = Export::new("ovf-layers")?;
    let logs = r#"<Disk ovf:diskId="logs" ovf:fileRef="" ovf:capacity="${size}" ovf:capacityAllocationUnits="byte * 2^20"/>"#;
    let ovf = export.path("app.ovf");
    export.describe(SYSTEM_FILE, &format!("{SYSTEM_DISK}{logs}"))?;
    export.refuses(&[&ovf], "the property 'size'")?;
    export.describe(SYSTEM_FILE, &format!("{SYSTEM_DISK}{logs}<Property ovf:key='size' ovf:value='2'/>"))?;
    export.yields(&[&ovf], &[("app-1.raw", &export.content), ("app-logs.raw", &vec![0; 2 << 20])])?;
    let single = export.cluster.path(0, "single.raw");
    let out = import(&export.cluster, &[&ovf, &single.display().to_string()])?.ok("one name for one disk with data")?;
    ensure!(out.err.contains("logs (empty"), "the empty disk is not mentioned: {out:?}");
    fs::remove_file(single)?;

    // The changes overwrite data with zeros, and add data. The first delta names a parent of its own, as those of VMware do.
    let mut merged = export.content.clone();
    merged[64 << 10..128 << 10].fill(0);
    merged[512 << 10..576 << 10].fill(9);
    let files = format!(r#"{SYSTEM_FILE}<File ovf:id="f2" ovf:href="top"/>"#);
    let disks = format!(r#"{SYSTEM_DISK}<Disk ovf:diskId="web" ovf:fileRef="f2" ovf:parentRef="system"/>"#);
    export.describe(&files, &disks)?;
    for create in ["-f vmdk -b app-1.vmdk -F vmdk top", "-f qcow2 top 1M"] {
        export.shell(&format!("qemu-img create {create}; qemu-io -c 'write -P 0 64k 64k' -c 'write -P 9 512k 64k' top"))?;
        export.shell("tar -cf app.ova app.ovf top app-1.vmdk")?;
        export.yields(&[&export.path("app.ova")], &[("app-1.raw", &export.content), ("top.raw", &merged)])?;
    }
    export.yields(&[&export.path("top")], &[("top.raw", &merged)])?;
    export.refuses(&[&ovf, "--only", "system"], "is the parent of top")?;
    export.refuses(&[&export.path("app-1.vmdk")], "--ignore-overlays")?;
    export.shell("qemu-img create -f vmdk -b app-1.vmdk -F vmdk top; qemu-img create -f vmdk app-1.vmdk 1M")?;
    export.refuses(&[&ovf, "--only", "web"], "does not match its parent")?;
    export.shell("rm app-1.vmdk")?;
    export.refuses(&[&ovf, "--only", "web"], "app-1.vmdk, which is missing")?;
    export.cluster.finish()
}

#[test]
fn a_vmdk_descriptor_gets_one_verdict_on_every_way() -> Result {
    let export = Export::new("vmdk-judge")?;
    let web = Web::start_reliable(export.dir.clone())?;
    let plain = luna_tests::vmfs::description("esx-flat.vmdk", DISK_BYTES as u64, 1).replace("version=1", "version=5");
    let write = |text: String| {
        fs::write(export.path("esx.vmdk"), text)?;
        export.shell("tar -cf esx.ova esx.vmdk esx-flat.vmdk")
    };
    export.shell("cp base esx-flat.vmdk")?;
    let descriptors = [export.path("esx.vmdk"), export.path("esx.ova"), web.url("esx.vmdk")];
    write(plain.replace("#DDB", "ddb.iofilters = \"vmwarelwd\""))?;
    for source in &descriptors {
        export.yields(&[source], &[("esx.raw", &export.content)])?;
    }
    export.refuses(&[&descriptors[0], "--format", "raw"], "is a descriptor")?;
    export.shell("cp esx.vmdk copy.txt")?;
    export.refuses(&[&export.path("copy.txt")], "--format vmdk")?;
    let many_extents = "RW 1 ZERO\n".repeat(9000);
    for (from, to, wanted) in [
        ("esx-flat.vmdk", "vsan://52a1/7c", "ovftool"),
        ("VMFS \"", "VMFSRDM \"", "raw device mapping"),
        ("#DDB", "ddb.iofilters = \"cache\"", "I/O filter 'cache'"),
        ("UTF-8\"", "windows-1252\"\n# Büro", "declares the encoding windows-1252, but contains UTF-8 at line 4, column 4"),
        ("#DDB", &many_extents, "limit of 8192 extents"),
        ("#DDB", "ddb.iofilters = \"vmwarevmcrypt\"", "is encrypted"),
    ] {
        write(plain.replace(from, to))?;
        descriptors.iter().try_for_each(|source| export.refuses(&[source], wanted))?;
    }
    export.refuses(&[&web.url("esx-flat.vmdk")], "is encrypted")?;
    export.refuses(&[&descriptors[1], "--only", "esx-flat.vmdk"], "is encrypted")?;
    export.shell("gzip -k esx-flat.vmdk; mv esx.vmdk renamed.vmdk")?;
    export.refuses(&[&export.path("esx-flat.vmdk.gz")], "is encrypted")?;
    export.refuses(&[&export.path("esx-flat.vmdk")], "is encrypted")?;
    export.cluster.finish()
}

#[test]
fn an_image_remembers_its_source() -> Result {
    let export = Export::new("ovf-source")?;
    let web = Web::start_reliable(export.dir.clone())?;
    let image = export.cluster.path(0, "app-1.raw").display().to_string();
    let recorded = || tool("getfattr", &["--only-values", "-n", "user.luna.import.source", &image]);
    let url = web.url("app-1.vmdk?dsName=store");
    let with_secrets = format!("{}&token=secret", url.replace("://", "://root:secret@"));
    import(&export.cluster, &[&with_secrets, &image])?.ok("a URL")?;
    ensure!(recorded()? == url, "{}", recorded()?);
    refused(&export.cluster, &[&with_secrets, &image], &format!("imported from {url}. Another export"))?;
    let file = export.dir.join("app-1.vmdk").canonicalize()?.display().to_string();
    let out = import(&export.cluster, &[&file, &image])?;
    ensure!(out.code == 1 && out.err.contains(&url) && !out.err.contains("--force"), "{out:?}");
    import(&export.cluster, &[&file, &image, "--force"])?.ok("--force")?;
    ensure!(recorded()? == file, "{}", recorded()?);
    let out = import(&export.cluster, &[&with_secrets.replace("app-1", "none"), &export.volume()])?;
    ensure!(out.code == 1 && !out.err.contains("secret"), "{out:?}");

    // --force would also replace the second image, which belongs to another VM.
    fs::rename(&image, export.cluster.path(0, "app-logs.raw"))?;
    fs::write(&image, "unknown source")?;
    export.describe(SYSTEM_FILE, &format!("{SYSTEM_DISK}<Disk ovf:diskId='logs' ovf:capacity='512'/>"))?;
    refused(&export.cluster, &[&export.path("app.ovf"), &export.volume()], "another source")?;
    export.cluster.finish()
}

#[test]
fn any_file_name_works_and_none_forges_a_line() -> Result {
    let export = Export::new("ovf-names")?;
    let name = |bytes: &[u8]| PathBuf::from(OsStr::from_bytes(bytes));
    let odd = b"caf\xe9\nforged\x1b[2J";
    let dir = export.dir.join(name(odd));
    let volume = export.cluster.path(0, name(odd));
    fs::create_dir(&dir)?;
    fs::create_dir(&volume)?;
    let vmdk = name(odd).with_extension("vmdk");
    img(&["convert", "-O", "vmdk", "-o", "subformat=monolithicFlat", &export.path("base"), &export.path("parts.vmdk")])?;
    fs::rename(export.path("parts.vmdk"), dir.join(&vmdk))?;
    fs::rename(export.path("parts-flat.vmdk"), dir.join("parts-flat.vmdk"))?;
    fs::rename(export.path("app-1.vmdk"), export.dir.join(&vmdk))?;
    export.shell("tar -cf odd.ova caf*.vmdk")?;
    let longest = volume.join("x".repeat(255));
    let default = volume.join(vmdk.with_extension("raw"));
    let ova = export.dir.join("odd.ova");
    for (words, image) in [
        (&[&*dir.join(&vmdk), &volume][..], &default),
        (&[&ova, &volume, Path::new("--only"), &vmdk], &default),
        (&[&ova, &longest], &longest),
    ] {
        let out = export.cluster.luna(&[&[Path::new("import")], words].concat())?.ok("an odd name")?;
        let printed = format!("{}{}", out.out, out.err);
        ensure!(
            printed.lines().filter(|line| !line.contains("no usable manifest")).count() == 2
                && !printed.contains("\nforged")
                && !printed.contains('\x1b'),
            "{out:?}"
        );
        let mut start = vec![0; 4096];
        fs::File::open(image)?.read_exact_at(&mut start, 0)?;
        ensure!(export.content.starts_with(&start), "{words:?}: wrong content");
        fs::remove_file(image)?;
    }
    fs::remove_dir(volume)?;
    export.describe(&SYSTEM_FILE.replace("app-1", "a&#10;forged&#x202e;"), SYSTEM_DISK)?;
    export.refuses(&[&export.path("app.ovf")], r"a\nforged\u{202e}.vmdk")?;
    export.cluster.finish()
}
