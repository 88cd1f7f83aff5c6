#!/usr/bin/env bash
# Creates a base image for testnet/Dockerfile without an image registry, from packages of this
# machine's Debian release and conda-forge's build of the Python in .python-version. Needs root,
# debootstrap, micromamba and a running Docker engine.
#
#   scripts/base_image.sh p2pfl-torrent-base
set -euo pipefail

name=${1:?"name of the image"}
python=$(<"$(dirname "$0")/../.python-version")
suite=$(. /etc/os-release && echo "$VERSION_CODENAME")

# Find the mirror that apt uses, in either format of its configuration.
mirror=$(
    {
        cat /etc/apt/sources.list.d/debian.sources | awk '/^URIs:/ {print $2}'
        cat /etc/apt/sources.list /etc/apt/sources.list.d/*.list |
            awk '$1 == "deb" {for (i = 2; i <= NF; i++) if ($i ~ /\/debian\/?$/) print $i}'
    } 2>/dev/null | head -n 1
) || true # one of the formats is usually missing

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
debootstrap --variant=minbase --include=ca-certificates \
    "$suite" "$root" ${mirror:+"$mirror"} >"$root.log" || { tail -n 20 "$root.log" >&2; exit 1; }
rm -f "$root.log"

micromamba create --yes --quiet --override-channels --channel conda-forge \
    --prefix "$root/opt/python" --relocate-prefix /opt/python "python=$python" >/dev/null
ln -s /opt/python/bin/python3 "$root/usr/local/bin/python3"

# Remove caches and manuals, and this machine's settings, which debootstrap copies.
rm -rf "$root"/var/cache/apt/* "$root"/var/lib/apt/lists/* "$root"/var/log/* \
    "$root"/usr/share/{doc,info,locale,man}/* "$root"/opt/python/conda-meta
for file in etc/apt/sources.list etc/resolv.conf etc/hostname; do
    : >"$root/$file"
done

tar -C "$root" --numeric-owner -c . | docker import - "$name" >/dev/null
echo "Created the image $name from Debian $suite, with Python $python."
