//! An intact source is imported, or the message says what it is and which step works. It is never called damaged.

use super::import::{import, refused};
use super::import_described::Export;
use anyhow::{Context, ensure};
use luna_tests::{Result, luna_bin, run};
use std::fs;

/// Makes `mbr`, a raw image with a boot signature.
const MAKE_MBR: &str = r"cp base mbr; printf '\125\252' | dd of=mbr bs=1 seek=510 conv=notrunc";
const VMX: &str = "scsi0:0.present = \"TRUE\"\r\nscsi0:0.fileName = \"web-000001.vmdk\"\r\n";

#[test]
fn the_backup_of_a_qcow2_image_is_not_called_raw() -> Result {
    let export = Export::new("nested")?;
    let cluster = &export.cluster;
    let on_volume = |name: &str| cluster.path(0, name).display().to_string();
    let image = on_volume("web.qcow2");
    let backup = export.path("monday.qcow2");
    export.shell(&format!("qemu-img convert -f raw -O qcow2 base {image}"))?;
    cluster.luna(&["snapshot", &image, "--name", "a"])?.ok("snapshot")?;
    cluster.luna(&["export", &format!("{image}@a"), &backup])?.ok("export")?;

    let out = import(cluster, &[&backup, &on_volume("misnamed.raw")])?.ok("import")?;
    ensure!(out.out.contains("in qcow2 format") && out.err.contains("give it the extension .qcow2"), "{out:?}");
    let out = import(cluster, &[&backup, &on_volume("restored.qcow2")])?.ok("import")?;
    ensure!(out.out.contains("in qcow2 format") && out.err.contains("its guest wrote"), "{out:?}");
    let out = import(cluster, &[&on_volume("restored.qcow2"), &on_volume("web.raw")])?.ok("the second import")?;
    ensure!(out.out.contains("in raw format") && fs::read(on_volume("web.raw"))? == export.content, "{out:?}");
    export.cluster.finish()
}

#[test]
fn data_after_a_gzip_stream_is_ignored_unless_it_may_belong_to_the_image() -> Result {
    let export = Export::new("trailer")?;
    let source = export.path("a.img.gz");
    let write = |script: &str| export.shell(&format!("({script}) >a.img.gz"));
    export.shell("gzip <base >whole; head -c 524288 base | gzip >first; tail -c +524289 base | gzip >second")?;
    for script in ["cat first second", "cat whole; head -c 9000 /dev/zero", "cat whole; echo signature"] {
        write(script)?;
        export.yields(&[&source], &[("a.raw", &export.content)]).context(script)?;
    }
    export.warns(&[&source], "10 bytes of trailing data")?;
    for (script, wanted) in [
        ("cat first; printf x; tail -c +2 second", "may be a part of the image"),
        ("cat first second; head -c 9000 /dev/zero", "may be a part of the image"),
        ("cat first; seq 100000", "may be a part of the image"),
        ("cat first; head -c 1 second", "damaged or incomplete"),
        ("head -c -4 whole; echo signature", "damaged or incomplete"),
    ] {
        write(script)?;
        export.refuses(&[&source], wanted).context(script)?;
    }

    export.shell(MAKE_MBR)?;
    write("head -c -100 mbr | gzip; echo signature")?;
    export.yields(&[&source], &[("a.raw", &fs::read(export.path("mbr"))?)])?;
    export.cluster.finish()
}

#[test]
fn an_ova_in_the_oldest_tar_format_is_imported() -> Result {
    let export = Export::new("tar-v7")?;
    export.shell("echo '<Envelope><References/></Envelope>' >app.ovf; tar --format=v7 -cf app.ova app.ovf app-1.vmdk")?;
    export.yields(&[&export.path("app.ova")], &[("app-1.raw", &export.content)])?;
    export.cluster.finish()
}

#[test]
fn other_files_are_identified() -> Result {
    let export = Export::new("intact")?;
    export.shell(MAKE_MBR)?;
    fs::write(export.path("settings"), VMX)?;
    let encrypt = "qemu-img create -f qcow2 --object secret,id=k,data=x -o encrypt.format=aes,encrypt.key-secret=k $f 1M";
    let crash = "qemu-img create -f qcow2 -o lazy_refcounts=on $f 1M; qemu-io -t writethrough -c 'write 0 64k' -c 'sigraise 9' $f || true";
    // The flags follow the block size, which is the first metadata item.
    let differencing = r"qemu-img create -f vhdx $f 8M; printf '\2' | dd of=$f bs=1 seek=3211268 conv=notrunc";
    let mut wrong = Vec::new();
    for (name, script, wanted) in [
        ("web.vmx", "cp settings $f", "web-000001.vmdk"),
        ("vmware", "mkdir $f; cp settings $f/web.vmx; touch $f/web.vmdk", "vmware/web-000001.vmdk"),
        ("hyperv", r#"mkdir -p "$f/web/Virtual Hard Disks"; touch "$f/web/Virtual Hard Disks/c.vhdx""#, "Disks/c.vhdx'"),
        ("web.vbox", "echo '<VirtualBox/>' >$f", "VirtualBox"),
        ("web.xml", "echo '<domain/>' >$f", "a text file"),
        ("web.nvram", "head -c 8684 base >$f", "firmware settings"),
        ("web.vmem", "cp base $f", "memory"),
        ("web.vbk", "cp base $f", "Veeam"),
        ("lfs.qcow2", "echo 'version https://git-lfs.github.com/spec/v1' >$f", "git lfs pull"),
        ("xz.ova", "tar -cJf $f app-1.vmdk", "unxz"),
        ("xz.img.gz", "xz <base >$f", "unxz"),
        ("old.img.lzma", "xz -F lzma <base >$f", "unlzma"),
        ("disk.ova", "cp app-1.vmdk $f", "extension .vmdk"),
        ("plain.img.gz", "cp mbr $f", "remove .gz"),
        ("raw.qcow2", "cp mbr $f", "--format raw"),
        ("parts.raw.aa", "split -n 2 base parts.raw.", "join all parts"),
        ("parts.vmdk.001", "split -n 2 -a 3 --numeric-suffixes=1 app-1.vmdk parts.vmdk.", "join all parts"),
        ("secret.qcow2", encrypt, "is encrypted"),
        ("crashed.qcow2", crash, "qemu-img check -r all"),
        ("child.avhdx", differencing, "Merge-VHD"),
    ] {
        export.shell(&format!("f={name}; {script}"))?;
        let out = import(&export.cluster, &[&export.path(name), &export.volume(), "--force"])?;
        let blames_the_file = ["damaged", "truncated", "copy it again"].iter().any(|words| out.err.contains(words));
        if out.code != 1 || blames_the_file || !out.err.contains(wanted) {
            wrong.push(format!("{name}: {out:?}"));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    export.shell("head -c -100 mbr >short.img")?;
    refused(&export.cluster, &[&export.path("short.img"), &export.volume()], "--format raw if it was published that way")?;
    export.cluster.finish()
}

#[test]
fn a_vmdk_may_have_more_extents_than_the_soft_limit_of_open_files() -> Result {
    let export = Export::new("extents")?;
    export.shell("split -n 128 -d -a 3 --additional-suffix=.vmdk base web-f")?;
    let mut text = "# Disk DescriptorFile\nversion=1\nCID=1a2b3c4d\nparentCID=ffffffff\ncreateType=\"twoGbMaxExtentFlat\"\n".to_owned();
    text.extend((0..128).map(|n| format!("RW 16 FLAT \"web-f{n:03}.vmdk\" 0\n")));
    fs::write(export.path("web.vmdk"), text)?;
    let luna = luna_bin().display().to_string();
    let import_with = |limits: &str| run("prlimit", &[limits, &luna, "import", &export.path("web.vmdk"), &export.volume()]);
    let out = import_with("--nofile=64:64")?;
    ensure!(out.code == 1 && out.err.contains("ulimit -n"), "{out:?}");
    import_with("--nofile=64:1024")?.ok("an import with a low soft limit")?;
    ensure!(fs::read(export.cluster.path(0, "web.raw"))? == export.content, "wrong content");
    export.cluster.finish()
}
