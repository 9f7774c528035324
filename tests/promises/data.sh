#!/bin/bash
# Data as users of a release have it, and whether a program still reads all of it.
#   data.sh make BINARY OUT.tar.xz    writes it with a release's program
#   data.sh check BINARY IN.tar.xz    opens it with another one, compares, changes it and opens it again
# Needs root and etcdctl. Each call has a network, mounts and processes of its own; all data lies in /srv there.
set -eu
what=$1 program=$(realpath "$2")
if [ -z "${INSIDE:-}" ]; then
    archive=$(realpath -m "$3") srv=$(mktemp -d)
    rc=0
    INSIDE=$srv unshare --net --mount --pid --fork --kill-child --mount-proc --propagation private bash "$0" "$what" "$program" "$archive" || rc=$?
    rm -rf --one-file-system "$srv"
    exit $rc
fi
archive=$3
mount --bind "$INSIDE" /srv
cd /srv
ip link set lo up
export ETCDCTL_API=3 ETCDCTL_ENDPOINTS=127.0.0.1:2379
fail() { echo "$*" >&2; exit 1; }
wait_for() { local end=$((SECONDS + 60)); until "$@" > /srv/wait.log 2>&1; do [ $SECONDS -lt $end ] || fail "after a minute: $*: $(cat /srv/wait.log)"; sleep 0.2; done; }

# The background shell may truncate the log only after grep has seen the last run's "ready".
dev_start() { rm -f /srv/dev.log; "$program" dev --dir /srv/dev --mount /srv/m > /srv/dev.log 2>&1 & dev=$!; wait_for grep -q ^ready /srv/dev.log; }
dev_stop() { kill -INT "$dev"; wait "$dev" || fail "dev ended badly: $(tail -1 /srv/dev.log)"; }
# Branches lie in an image, since copies of files have other inode numbers, by which unions know them.
image() { mkdir -p b && mount -o loop branches.img b; }
union() { "$program" union -o "br=/srv/b/rw=rw:/srv/b/low1=ro:/srv/b/low2=ro,lazy-cpup=1M" /srv/u; }
union_stop() { umount /srv/u; sleep 1; }
# numbers FROM TO: content that tells where a piece of it is missing
numbers() { seq -f '%010.0f' "$1" "$2"; }

# What is in a tree: names, kinds, modes, owners, sizes, link targets, times, contents, attributes.
tree() {
    (cd "$1" && find . -path ./lost+found -prune -o -printf '%P %y %m %U:%G %l' \( -type f -printf ' %n %s %T@' -o -true \) -printf '\n' | sort
        find . -type f -print0 | sort -z | xargs -0 sha256sum
        find . \( -type f -o -type d \) -print0 | sort -z | xargs -0 getfattr -h -d -m '^user\.' 2> /dev/null
        getfacl -R -p . 2> /dev/null)
}
keys() { etcdctl get '' --from-key; etcdctl get old --rev=2 --print-value-only; etcdctl role get reader; etcdctl user get ann --detail; }
volumes() { "$program" volume list; "$program" volume info dev | grep -o 'replica [0-9]*\|brick-[0-9]' | sort -u; }

fill_tree() {
    mkdir -p "$1/docs/deep/er" "$1/empty"
    numbers 1 40000 > "$1/docs/long"
    echo short > "$1/docs/deep/er/short"
    : > "$1/nothing"
    truncate -s 3M "$1/holes" && numbers 1 5 | dd of="$1/holes" bs=1 seek=1500000 conv=notrunc status=none
    ln "$1/docs/long" "$1/second name"
    ln -s docs/long "$1/link"
    mkfifo "$1/pipe"
    chmod 4751 "$1/nothing"; chown 1234:4321 "$1/docs/deep"; chmod 2775 "$1/docs/deep"
    setfattr -n user.colour -v green "$1/docs/long"
    setfacl -m u:1234:rw "$1/docs/deep/er/short"; setfacl -d -m g:4321:rx "$1/empty"
    echo gone > "$1/gone"; rm "$1/gone"; mv "$1/docs/deep/er" "$1/docs/moved"
    touch -d '2020-02-02 02:02:02.123456789 UTC' "$1/docs/long"
}

# Since 0.2.0: a secured cluster of real servers, with volumes of several groups. It lies in an image, so that inode numbers and
# ctimes are as the release left them.
cluster_image() { mkdir -p c && mount -o loop cluster.img c; }
br() { "$program" --mode script "$@"; }
bricks() { local volume=$1 n; shift; for n; do echo "127.0.0.${n%[a-z]}:/srv/c/$volume.$n"; done; }
server() {
    local host=127.0.0.$1
    "$program" server --name "s$1" --data-dir "/srv/c/s$1" --listen-client-urls "http://$host:2379" --advertise-client-urls "http://$host:2379" \
        --listen-peer-urls "http://$host:2380" --initial-advertise-peer-urls "http://$host:2380" --listen-brick-addr "$host:24007" >> "s$1.log" 2>&1 &
    servers+=($!)
    wait_for br peer status --server "$host"
}
cluster_start() { servers=(); for n in 1 2 3; do server $n; done; }
cluster_stop() { kill "${servers[@]}"; for pid in "${servers[@]}"; do wait "$pid" || fail "a server failed: $(tail -n 3 s?.log)"; done; }
attach() { mkdir -p "$1"; "$program" mount -f "127.0.0.1:$1" "$1" -o credential=/srv/c/app.credential >> mount.log 2>&1 & mounted=$!; wait_for mountpoint "$1"; }
detach() { umount "$1"; wait "$mounted" || fail "the mount of $1 failed: $(tail -n 3 mount.log)"; }
definitions() {
    br volume list
    for volume in wide grown; do br volume info $volume | grep -o '127[0-9.]*:/srv[^ ]*'; done
    br volume get wide client.ssl | grep -ow 'on\|off'
    br volume get wide cluster.min-free-disk | grep -o '[0-9]*%'
    br credential list | grep -ow app
    etcdctl get leased --write-out=fields | grep '"Lease"\|"Value"'
}
# Directories in every group, one that is spread over all of them, and names whose data is in another group.
fill_groups() {
    fill_tree "$1"
    mkdir "$1/spread"; setfattr -n user.brickraft.spread -v 1 "$1/spread"
    for i in $(seq 16); do mkdir "$1/d$i"; for name in "d$i/stays" "d$i/moves" "spread/f$i"; do numbers "$i" 30 > "$1/$name"; done; done
    for i in $(seq 8); do mv "$1/d$i/moves" "$1/d$((i + 8))/moved"; ln "$1/d$i/stays" "$1/d$((i + 8))/linked"; done
    mv "$1/d1" "$1/d2/below"
}
# Since 0.3.0: striped files and quotas. units FROM TO: MiBs that differ from each other, and compress well.
units() { for n in $(seq "$1" "$2"); do yes "unit $n" | head -c 1M; done; }
write_at() { dd of="$1" bs=1M seek="$2" iflag=fullblock oflag=seek_bytes conv=notrunc,fsync status=none; }
fill_stripes() {
    mkdir "$1"
    { units 1 8; echo end; } > "$1/dense"; ln "$1/dense" "$1/linked"
    # Its chunks are shorter than their shares of its size.
    echo first | write_at "$1/sparse" 5000000; echo last | write_at "$1/sparse" 7000000; truncate -s 10M "$1/sparse"
    units 1 7 > "$1/regrown"; truncate -s 4500000 "$1/regrown"; echo again | write_at "$1/regrown" 6000000; echo more >> "$1/regrown"
}
change_stripes() {
    for file in "$1"/{dense,sparse,regrown}; do units 20 21 | write_at "$file" 7500000; truncate -s 9000000 "$file"; done
}
quotas() { br volume quota wide list; br volume quota wide list-objects; }
has_quotas() { quotas | diff -b quotas.txt -; }
make_tenants() {
    br volume set wide features.shard-block-size 4MB
    attach wide; fill_stripes wide/large; mkdir wide/small; numbers 1 1000 > wide/small/file; detach wide
    [ "$(find c/wide.*/.brickraft/far -type f -name '????737472697065*' | wc -l)" -ge 12 ] || fail "the files are not striped"
    br volume quota wide enable
    br volume quota wide limit-usage /large 1GB 60; br volume quota wide limit-usage /small 64KB; br volume quota wide limit-objects /small 10
}
check_tenants() {
    wait_for has_quotas
    attach wide
    units 1 1 | write_at wide/small/more 0 2>&1 | grep -q 'quota exceeded' || fail "the limit on bytes is not enforced"
    touch wide/small/{1..20} 2>&1 | grep -q 'quota exceeded' || fail "the limit on objects is not enforced"
    fill_stripes model; change_stripes model; change_stripes wide/large
    detach wide; attach wide
    diff -rq model wide/large || fail "the striped files are wrong after a change"
    detach wide
}
make_cluster() {
    truncate -s 4G cluster.img; mkfs.ext4 -q -N 16384 -O ^has_journal cluster.img; cluster_image
    cluster_start
    br peer probe 127.0.0.2; br peer probe 127.0.0.3; br cluster secure
    br credential create app --read-only --output /srv/c/app.credential
    etcdctl put leased held --lease "$(etcdctl lease grant 1000000000 | cut -d' ' -f2)"
    br volume create wide replica 2 $(bricks wide 1a 2a 2b 3b 3c 1c) force
    br volume set wide client.ssl on cluster.min-free-disk 7%
    br volume create grown replica 2 $(bricks grown 1a 2a) force
    for volume in wide grown; do br volume start $volume; wait_for br status; attach $volume; fill_groups $volume; detach $volume; done
    br volume add-brick grown $(bricks grown 2b 3b) force; br volume rebalance grown start --wait
    if br volume quota --help > /dev/null 2>&1; then make_tenants; fi
    for volume in wide grown; do attach $volume; tree $volume > $volume.txt; detach $volume; done
    wait_for br status
    definitions > definitions.txt
    # Usage is counted in the background.
    if grep -q ^large wide.txt; then sleep 10; quotas > quotas.txt; fi
    "$program" snapshot save /srv/cluster.db
    # All at once, so that no brick leaves its group after the snapshot.
    kill -KILL "${servers[@]}"; wait
    fstrim c; wait_for umount c
}
check_volumes() {
    wait_for br status
    for volume in wide grown; do
        attach $volume
        tree $volume | diff $volume.txt - || fail "volume $volume is not as it was, $1"
        for dir in $volume/d? $volume/spread; do echo "$1" > "$dir/written"; [ "$(cat "$dir/written")" = "$1" ]; rm "$dir/written"; done
        detach $volume
    done
}
check_cluster() {
    cluster_image
    br brick export --to /srv/exported c/wide.{1a,2b,3c} > export.log 2>&1 || fail "$(tail -n 3 export.log)"
    diff <(grep '^[0-9a-f]\{64\}' wide.txt) <(tree exported | grep '^[0-9a-f]\{64\}') || fail "the export does not hold the files"
    for round in first second; do
        cluster_start
        check_volumes "at the $round start"
        definitions | diff definitions.txt - || fail "the definitions are not as they were, at the $round start"
        if br mount 127.0.0.1:wide wide > refused.log 2>&1; then fail "a mount without a credential was admitted"; fi
        if [ -e quotas.txt ] && [ $round = second ]; then check_tenants; fi
        cluster_stop
    done
}
# The snapshot with the bricks as they were when it was taken.
check_cluster_backup() {
    wait_for umount c; rm cluster.img; tar -xJf "$archive" cluster.img; cluster_image
    for n in 1 2 3; do
        rm -r "c/s$n"
        br snapshot restore /srv/cluster.db --data-dir "/srv/c/s$n" --name "s$n" --initial-advertise-peer-urls "http://127.0.0.$n:2380" \
            --initial-cluster s1=http://127.0.0.1:2380,s2=http://127.0.0.2:2380,s3=http://127.0.0.3:2380 > restore.log 2>&1 || fail "$(tail -1 restore.log)"
    done
    cluster_start
    wait_for br status
    br cluster secure; rm c/app.credential; br credential create app2 --read-only --output /srv/c/app.credential
    check_volumes "after the restore"
    if [ -e quotas.txt ]; then wait_for has_quotas; fi
    cluster_stop
}

# Since 0.4.0: checksums, snapshots and geo-replication. Servers 4 and 5 are two clusters, with the volumes `origin` and `mirror`.
sites_image() { mkdir -p c origin mirror past; mount -o loop sites.img c; }
sites_start() { servers=(); server 4; server 5; }
site() { br --server "127.0.0.$1" "${@:2}"; }
geo() { site 4 volume geo-replication origin "$@"; }
# with_mount SITE:VOLUME DIR COMMAND...
with_mount() { "$program" mount -f "127.0.0.$1" "$2" >> mount.log 2>&1 & mounted=$!; wait_for mountpoint "$2"; "${@:3}"; detach "$2"; }
# Snapshots and copies list their names in another order.
by_name() { awk '/^# file: / { file = $0 } { print file, $0 }' | sort; }
same_tree() { tree "$1" | by_name | diff <(by_name < "$2.txt") - || fail "$1 differs from $2.txt"; }
take() { site 4 volume snapshot create "$1" origin no-timestamp description "kept $1"; tree origin > "$1.txt"; }
history() {
    site 4 volume snapshot list origin | grep -ow 'first\|second\|tenant'
    site 4 volume snapshot info first | grep -o 'kept first'
    site 4 volume snapshot diff first second | sort
    site 4 volume snapshot schedule list | grep -ow yearly | sort -u
    geo config | grep -i interval
}
fill_origin() {
    fill_groups origin; fill_stripes origin/large; units 30 30 > origin/guarded; mkdir origin/home; numbers 1 99 > origin/home/file
    take first
    change_stripes origin/large; rm -r origin/d3; mv origin/d4 origin/d5/; chmod 600 origin/holes; echo more >> origin/docs/long
    site 4 volume snapshot create tenant origin/home no-timestamp
    take second
    geo sync
    # The next release has to send these.
    rm origin/large/sparse origin/home/file; mv origin/d6 origin/renamed; echo unsent | write_at origin/docs/long 70000
    tree origin > origin.txt
}
make_sites() {
    truncate -s 4G sites.img; mkfs.ext4 -q -N 16384 -O ^has_journal sites.img; sites_image; sites_start
    site 4 volume create origin replica 2 $(bricks origin 4a 4b 4c 4d) force; site 4 volume set origin features.shard-block-size 4MB
    site 5 volume create mirror $(bricks mirror 5a) force
    site 4 volume start origin; site 5 volume start mirror; site 4 cluster secure; site 5 cluster secure
    site 5 credential create site4 --receive mirror --output /srv/site4.credential
    wait_for geo 127.0.0.5::mirror create credential /srv/site4.credential
    geo config interval 7m
    site 4 volume snapshot schedule add yearly origin '0 0 1 1 *' --keep 2
    with_mount 4:origin origin fill_origin
    history > history.txt
    cluster_stop; fstrim c; wait_for umount c
}
# Damages another block in each copy. Only the release's checksums can tell which blocks are right.
rot() {
    local copy offset=1000
    for copy in c/origin.*/guarded; do
        touch -r "$copy" times; echo rot | write_at "$copy" $offset; touch -r times "$copy"; offset=$((offset + 500000))
    done
}
change_origin() {
    same_tree origin origin
    numbers 1 99 | cmp - origin/home/.snaps/tenant/file || fail "the snapshot of a directory is not as it was"
    units 40 41 | write_at origin/large/dense 7000000; rm -r origin/d7
    tree origin > changed.txt
}
check_sites() {
    wait_for umount c; sites_image; rot; sites_start
    wait_for site 4 volume snapshot diff first second
    history | diff history.txt - || fail "the snapshots or the session are not as they were"
    with_mount 5:mirror mirror same_tree mirror second
    with_mount 4:origin origin change_origin
    for name in first second; do with_mount 4:/snaps/$name/origin past same_tree past $name; done
    geo sync; geo verify
    with_mount 5:mirror mirror same_tree mirror changed
    # The old versions also work at the newest format level.
    wait_for site 4 volume upgrade origin
    site 4 volume snapshot delete second; site 4 volume snapshot restore first
    with_mount 4:origin origin same_tree origin first
    cluster_stop
}

case $what in
make)
    mkdir m u
    dev_start
    etcdctl put old first; etcdctl put old second
    for i in $(seq 50); do etcdctl put "key/$i" "$(numbers "$i" "$((i * 9))")"; done
    etcdctl del key/7; etcdctl role add reader; etcdctl role grant-permission reader read key/ --prefix=true
    etcdctl user add ann:secret; etcdctl user grant-role ann reader
    fill_tree m
    "$program" snapshot save /srv/backup.db
    keys > keys.txt; volumes > volumes.txt; tree m > m.txt
    dev_stop
    # Unions: whiteouts, opaque and renamed directories, copies whole and lazy, hard links of lower files.
    truncate -s 64M branches.img; mkfs.ext4 -q branches.img; image; mkdir -p b/rw b/low1/docs b/low2/d
    fill_tree b/low2; echo upper > b/low1/docs/upper; numbers 1 300000 > b/low2/huge; echo x > b/low2/removed; echo x > b/low2/d/below
    union
    rm u/removed; rm -r u/d; mkdir u/d; echo new > u/d/new; mv u/docs u/papers; echo more >> "u/second name"
    echo CHANGED | dd of=u/huge bs=1 seek=2000000 conv=notrunc status=none; sync u/huge
    tree u > u.txt
    union_stop
    wait_for umount b; sleep 1
    make_cluster
    if br volume geo-replication --help > /dev/null 2>&1; then make_sites; fi
    tar --xattrs --xattrs-include='*' --acls --sparse --hole-detection=raw -cJf "$archive" dev backup.db cluster.db *.img ./*.txt
    ;;
check)
    tar --xattrs --xattrs-include='*' --acls -xJf "$archive"
    # tar does not keep the hard links of a FIFO.
    for brick in dev/brick-?; do find "$brick/.brickraft" -type p -exec ln -f "$brick/pipe" {} ';'; done
    mkdir -p m u; image
    for round in first second; do
        dev_start
        keys | diff keys.txt - || fail "keys are not as they were, at the $round start"
        volumes | diff volumes.txt - || fail "volumes are not as they were, at the $round start"
        tree m | diff m.txt - || fail "the volume is not as it was, at the $round start"
        for n in 1 2; do cmp "dev/brick-$n/docs/long" m/docs/long || fail "brick $n is no plain copy"; done
        echo "$round" > m/written; [ "$(cat m/written)" = "$round" ]; rm m/written
        dev_stop
        union
        tree u | diff u.txt - || fail "the union is not as it was, at the $round mount"
        echo "$round" > u/written; [ "$(cat u/written)" = "$round" ]; rm u/written
        union_stop
    done
    if [ -e cluster.img ]; then check_cluster; check_cluster_backup; fi
    if [ -e sites.img ]; then check_sites; fi
    "$program" snapshot restore /srv/backup.db --data-dir /srv/restored --name m0 --initial-cluster m0=http://127.0.0.1:2380 \
        --initial-advertise-peer-urls http://127.0.0.1:2380 > restore.log 2>&1 || fail "$(tail -1 restore.log)"
    "$program" server --name m0 --data-dir /srv/restored > server.log 2>&1 &
    wait_for etcdctl get old
    keys | diff keys.txt - || fail "the backup does not hold the keys"
    ;;
esac
