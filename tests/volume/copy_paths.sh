# Sends one tree with every kind of object along every path that copies it. Each path starts from the result of the one before.
# Arguments: the program, the server's name, a directory on its disk, and two mount points.
set -eux
program=$1 host=$2 disk=$3 mnt=$4 mnt2=$5
brickraft() { "$program" --mode script "$@" < /dev/null; }
mount_volume() { brickraft mount "$host:$1" "$2" -o "acl,log-file=$2.log"; }
unmount() { brickraft mount --umount none "$1"; }

# `check PATH DIRECTORY`
check() {
    differences=$(rsync -nacHAXi --delete --modify-window=-1 "$disk/expected/" "$2/")
    [ -z "$differences" ] || { echo "$1 has changed the tree: $differences"; exit 1; }
    [ "$(stat -c %b "$2/sparse")" -lt 2048 ] || { echo "$1 has filled a hole"; exit 1; }
}
# The same through a new mount, which has cached nothing.
check_volume() { mount_volume "$2" "$mnt2"; check "$1" "$mnt2/$3"; unmount "$mnt2"; }

mkdir -p "$disk/expected" "$disk/adopted"
cd "$disk/expected"
mkdir -p d{1..6}/sub empty
for dir in d{1..6}; do echo $dir > $dir/sub/file; done
ln d1/sub/file d2/link; ln d1/sub/file d3/link
: > nothing; echo x > $'odd\xff\n'; echo x > "$(printf 'n%.0s' {1..255})"
head -c 13000001 /dev/urandom > large; head -c 300K /dev/zero > zeros
for at in 0 3 41; do echo x | dd of=sparse bs=1M seek=$at conv=notrunc status=none; done; truncate -s 64M sparse
fallocate -l 3M reserved
ln -s ../nowhere d4/symlink; ln -P d4/symlink d5/symlink; mkfifo fifo; mknod character c 1 3; mknod block b 7 200
python3 -c 'import socket; socket.socket(socket.AF_UNIX).bind("socket")'
chown -h 1234:4321 large d6 d4/symlink fifo; chmod 6755 large; chmod 3770 d6; chmod 0 nothing
setfattr -n user.text -v blue d1 large; setfattr -n user.empty zeros; setfattr -h -n trusted.binary -v 0x00ff d4/symlink d2
setfacl -m u:56:r,g:7:rx d3 zeros fifo; setfacl -m d:g:78:rwx d3
touch -h -d '2001-02-03 04:05:06.123456789' large d1 d4/symlink socket; touch -d '1960-01-01' zeros
cd /

cp -a "$disk/expected" "$disk/adopted/tree"
brickraft volume create v "$host:$disk/adopted" adopt
brickraft volume set v features.shard on features.shard-block-size 4MB
brickraft volume start v
check_volume adoption v tree
# All later bricks and the export inherit this, and must not pass it on.
setfacl -m d:u:4000:rwx "$disk"

brickraft volume add-brick v "$host:$disk/"{a,b}
brickraft volume remove-brick v "$host:$disk/adopted" start --wait
brickraft volume remove-brick v "$host:$disk/adopted" commit
check_volume rebalance v tree

# The copies of the large files are striped, so the later paths have those too.
mount_volume v "$mnt"
cp -a "$mnt/tree" "$mnt/copy"
check_volume copy_file_range v copy

brickraft volume snapshot create s v no-timestamp
check_volume snapshot /snaps/s/v copy
rm -r "$mnt/copy"
unmount "$mnt"
brickraft volume snapshot restore s
check_volume restore v copy

brickraft volume snapshot clone clone s
brickraft volume start clone
check_volume clone clone copy

brickraft volume create target "$host:$disk/"{c,d}
brickraft volume start target
for command in "$host::target create" "$host::target start" sync; do brickraft volume geo-replication clone $command; done
check_volume geo-replication target copy
brickraft volume geo-replication clone demote
brickraft volume geo-replication target promote

brickraft volume add-brick target replica 2 "$host:$disk/"{e,f} force
brickraft volume heal target --wait
brickraft volume remove-brick target replica 1 "$host:$disk/"{c,d} force
check_volume heal target copy

brickraft volume stop target
brickraft brick export --to "$disk/exported" "$disk/"{e,f}
check export "$disk/exported/copy"

# A union copies up what changes, here through the times. Its branches pass on their ACL and their group.
mount_volume v "$mnt"
mkdir -m 2775 "$disk/upper" "$mnt/upper"; chgrp 4444 "$disk/upper" "$mnt/upper"; setfacl -m d:u:4000:rwx "$mnt/upper"
unmount "$mnt"
for upper in "$disk/upper" "$host:v/upper"; do
    brickraft union -o "br=$upper=rw:$disk/exported=ro" "$mnt"
    find "$mnt/copy" -depth -exec touch -ah {} +
    check "copy-up to $upper" "$mnt/copy"
    umount "$mnt"
done
