#!/bin/bash
# Prints a transcript of what a program's commands print for scripts to read: outputs.sh BINARY > outputs/COMMIT.out
# Needs root. It runs three servers in a network, mounts and processes of its own. Commands that fail are left out, with a note on stderr.
set -u
if [ -z "${INSIDE:-}" ]; then
    INSIDE=$(mktemp -d); export INSIDE
    trap 'rm -rf --one-file-system "$INSIDE"' EXIT
    mkdir "$INSIDE/bin"; ln -s "$(realpath "$1")" "$INSIDE/bin/brickraft"
    unshare --net --uts --mount --pid --fork --kill-child --mount-proc --propagation private bash "$0"
    exit
fi
mount --bind "$INSIDE" /srv && cd /srv && ip link set lo up && hostname host || exit
export PATH=/srv/bin:$PATH LC_ALL=C
br() { brickraft --mode script "$@"; }
wait_for() { local end=$((SECONDS + 60)); until "$@" > wait.log 2>&1; do [ $SECONDS -lt $end ] || { cat wait.log >&2; exit 1; }; sleep 0.2; done; }
show() { local out; if out=$(set -o pipefail; eval "$1"); then printf '$ %s\n%s\n' "$1" "$out"; else echo "failed: $1" >&2; fi; }
both() { for line; do show "br $line"; show "br $line --json"; done; }
in_sync() { br volume heal "$1" info > heal.log && grep -q 'in sync' heal.log && ! grep 'out of sync' heal.log; }

# Each command with each of its flags.
flags() {
    local help sub
    help=$(brickraft "$@" -h)
    { echo; grep -oP '^ {2,6}(-\w, )?--?[\w-]+' <<< "$help" | tr , '\n'; } | sed "s/^ */brickraft $* /"
    for sub in $(sed -n '/^Commands:/,/^$/p' <<< "$help" | grep -oP '^  \K(?!help)[a-z-]+'); do flags "$@" "$sub"; done
}
show flags
show "br config default | grep -oP '^#? ?\K[a-z-]+(?= = )'"

for n in 1 2 3; do
    host=127.0.0.$n
    brickraft server --name s$n --data-dir /srv/s$n --listen-client-urls http://$host:2379 --advertise-client-urls http://$host:2379 \
        --listen-peer-urls http://$host:2380 --initial-advertise-peer-urls http://$host:2380 --listen-brick-addr $host:24007 > s$n.log 2>&1 &
    wait_for br peer status --server $host
done
show 'br peer probe 127.0.0.2'
show 'br peer probe 127.0.0.3 --json'
show 'br volume create v replica 2 127.0.0.{1,2}:/srv/v$((++n)) force'
show 'br volume start v'
wait_for in_sync v
mkdir m rw ro u
brickraft mount 127.0.0.1:v m > mount.log 2>&1 &
wait_for mountpoint m
both 'volume set v cluster.min-free-disk 0%'
show 'br volume profile v start'
mkdir m/dir; echo data > m/dir/file; sync m/dir/file; cat m/dir/file > /dev/null
wait_for in_sync v
both 'peer status' 'pool list' 'member list' 'volume list' 'volume info v' 'volume status v' 'volume status v clients' \
    'volume heal v info' 'volume heal v info summary' 'volume get v all' 'volume get v auth.allow' 'volume top v write' 'volume check v'
show 'br member list -w table'
show "br volume status v detail | cut -d: -f1"
show "br volume profile v info | grep -v '[A-Z]\{4\}'"
show "curl -fsS 127.0.0.1:2379/health"
show "curl -fsS 127.0.0.1:2379/version"
show "curl -fsS 127.0.0.1:2379/metrics | grep '^# TYPE'"
# These depend on the machine, so only their fields count. `status` exits with 1 if a disk is nearly full.
show 'br volume status v detail --json # fields'
show 'br volume profile v info cumulative --json # fields'
show 'br status --json || [ $? = 1 ] # fields'
show 'br volume quota v enable'
both 'volume quota v limit-usage /dir 10MB' 'volume quota v limit-objects /dir 100'
is_counted() { ! br volume quota v list 2>&1 | grep -i count; }
wait_for is_counted
both 'volume quota v list' 'volume quota v list-objects' 'volume reset v auth.allow'
show "br stats m --json | grep -oP '^  \"\w+\"'"
show "br stats m --metrics | grep '^# TYPE'"
umount m

both 'snapshot save s.db' 'snapshot status s.db'
for form in simple table json fields; do show "br snapshot status s.db -w $form"; done
show 'br snapshot restore s.db --data-dir restored'
show 'br snapshot restore s.db --data-dir restored2 --json'
brickraft union -o br=/srv/rw=rw:/srv/ro=ro u > union.log 2>&1 &
wait_for mountpoint u
both 'union list /srv/u'
umount u

show 'br volume add-brick v 127.0.0.{2,3}:/srv/w$((++n)) force'
wait_for in_sync v
br volume rebalance v start --wait >&2
both 'volume rebalance v status'
if br volume snapshot --help > /dev/null 2>&1; then
    for name in from to; do br volume create $name 127.0.0.1:/srv/$name force && br volume start $name; done >&2
    wait_for br volume check from
    show 'br volume snapshot create one from no-timestamp description text'
    show 'br volume snapshot create two from no-timestamp --json # fields'
    both 'volume snapshot '{'diff one two','config from',jobs}
    show 'br volume snapshot list from'
    show "br volume snapshot info one | sed '/UUID/s/:.*//'"
    for verb in 'list from' 'info one' 'status from'; do show "br volume snapshot $verb --json # fields"; done
    show 'br volume snapshot delete one'
    show 'br volume snapshot delete two --json # fields'
    wait_for br volume geo-replication from 127.0.0.1::to create
    both 'volume geo-replication from '{sync,verify,config}
    show 'br volume geo-replication from status --json # fields'
    show 'br volume snapshot schedule add daily from daily --keep 2'
    show 'br volume snapshot schedule list --json # fields'
    both 'peer set 127.0.0.3 rack a' 'peer maintenance 127.0.0.3 0'
    show 'br pool spare list'
    show 'br pool spare list --json # fields'
fi
show 'br volume stop v'
show 'br volume delete v'
show 'br volume info v; [ $? = 1 ]'
br cluster secure >&2
show 'br credential create app --read-only --json'
both 'credential list'
