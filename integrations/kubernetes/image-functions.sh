# shellcheck shell=bash
# Functions that build a container image from a directory, without a container engine. The same files always give the same archive.

# libraries_of PROGRAM: prints the paths of its shared libraries, including the dynamic linker.
libraries_of() {
    local listing
    listing=$(LC_ALL=C ldd "$1" 2>&1) || [[ $listing = *"not a dynamic executable"* ]] || return
    if [[ $listing = *"not found"* ]]; then
        printf 'image: this host lacks a library of %s:\n%s\n' "$1" "$listing" >&2
        return 1
    fi
    sed -n 's|^[^/]*\(/.*\) (0x[0-9a-f]*)$|\1|p' <<<"$listing"
    # ldd omits the dynamic linker of a program that needs no library.
    LC_ALL=C readelf --program-headers "$1" 2>/dev/null | sed -n 's/.*program interpreter: \(.*\)]$/\1/p'
}

# add_program ROOT PROGRAM NAME: copies a program to ROOT/bin/NAME, and its libraries to their usual paths below ROOT.
add_program() {
    local root=$1
    local libraries
    local library
    install -D "$2" "$root/bin/$3"
    libraries=$(libraries_of "$2")
    for library in $libraries; do
        install -D "$library" "$root$library"
    done
}

reproducible_tar() {
    tar --create --sort=name --owner=0 --group=0 --numeric-owner --mtime="@${SOURCE_DATE_EPOCH:-0}" "$@"
}

# add_blob LAYOUT: stores standard input in an OCI image layout, and prints its SHA-256 digest.
add_blob() {
    local digest
    digest=$(tee "$1/blob" | sha256sum | cut -d ' ' -f 1) || return
    mv "$1/blob" "$1/blobs/sha256/$digest" && echo "$digest"
}

# descriptor LAYOUT TYPE DIGEST: prints the JSON members that refer to a blob.
descriptor() {
    printf '"mediaType": "application/vnd.oci.image.%s", "digest": "sha256:%s", "size": %s' "$2" "$3" "$(stat -c %s "$1/blobs/sha256/$3")"
}

oci_architecture() {
    case $(uname -m) in
    x86_64) echo amd64 ;;
    aarch64) echo arm64 ;;
    *) uname -m ;;
    esac
}

# write_image ROOT NAME:TAG ENTRYPOINT ARCHIVE: the archive is valid both as an OCI archive and as a Docker archive.
write_image() (
    root=$1
    name=$2
    entrypoint=$3
    archive=$4
    layout=$(mktemp -d)
    trap 'rm -rf "$layout" "$archive.partial"' EXIT
    mkdir -p "$layout/blobs/sha256"
    layer=$(reproducible_tar -C "$root" . | add_blob "$layout")
    config=$(add_blob "$layout" <<END
{
  "architecture": "$(oci_architecture)",
  "os": "linux",
  "created": "$(date -u -d "@${SOURCE_DATE_EPOCH:-0}" +%FT%TZ)",
  "config": {"Entrypoint": ["$entrypoint"], "Env": ["PATH=/bin"]},
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$layer"]}
}
END
    )
    manifest=$(add_blob "$layout" <<END
{
  "schemaVersion": 2,
  "mediaType": "application/vnd.oci.image.manifest.v1+json",
  "config": {$(descriptor "$layout" config.v1+json "$config")},
  "layers": [{$(descriptor "$layout" layer.v1.tar "$layer")}]
}
END
    )
    cat >"$layout/index.json" <<END
{
  "schemaVersion": 2,
  "manifests": [{
    $(descriptor "$layout" manifest.v1+json "$manifest"),
    "annotations": {"io.containerd.image.name": "$name", "org.opencontainers.image.ref.name": "$name"}
  }]
}
END
    echo '{"imageLayoutVersion": "1.0.0"}' >"$layout/oci-layout"
    printf '[{"Config": "blobs/sha256/%s", "RepoTags": ["%s"], "Layers": ["blobs/sha256/%s"]}]\n' "$config" "$name" "$layer" >"$layout/manifest.json"
    reproducible_tar -C "$layout" oci-layout index.json manifest.json blobs >"$archive.partial"
    mv "$archive.partial" "$archive"
)
