# Usage: as_user.sh PROGRAM SCRIPT, in an empty directory and a private mount namespace.
# Runs SCRIPT as `nobody`, with what a distribution gives its users: subordinate ids, /dev/fuse and a runtime directory.
set -eu
mkdir system home home/run
mount -t tmpfs -o mode=755 none system
mknod -m 666 system/fuse c 10 229
echo nobody:200000:65536 >system/ids
mount --bind system/fuse /dev/fuse
mount --bind system/ids /etc/subuid
mount --bind system/ids /etc/subgid
mount -t tmpfs none /dev/shm
touch system/brickraft
mount --bind "$1" system/brickraft
cp "$2" system/script
chmod 755 .
chown -R nobody:nogroup home
program=$PWD/system/brickraft
cd home
setpriv --reuid nobody --regid nogroup --clear-groups env -i PATH=/usr/bin:/usr/sbin LC_ALL=C HOME="$PWD" TMPDIR="$PWD" \
    XDG_RUNTIME_DIR="$PWD/run" BRICKRAFT="$program" bash -euo pipefail ../system/script
