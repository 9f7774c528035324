#!/bin/bash
# node.sh COMMAND...: runs a command on a stand-in for a Kubernetes node's machine, which has its own namespaces, cgroups (v1) and system
# directories, and no route outside. Its files go to the current directory. All its processes and mounts end with the command.
set -eu
PATH=$PATH:/usr/sbin:/sbin
hierarchies=$(cut -d: -f2 /proc/self/cgroup | sed 's/^$/unified/')
if [ $$ != 1 ]; then
    groups=()
    remove_groups() { for group in "${groups[@]}"; do [ ! -d "$group" ] || find "$group" -depth -type d -delete || return 1; done; }
    trap 'remove_groups || { sleep 10; remove_groups; }' EXIT
    for name in $hierarchies; do
        group=/sys/fs/cgroup/${name#name=}$(sed -n "s/^[0-9]*:${name#unified}://p" /proc/self/cgroup)/brickraft-node-$$
        mkdir "$group"
        groups+=("$group")
        [ "$name" != cpuset ] || for file in cpuset.{cpus,mems}; do cat "$group/../$file" > "$group/$file"; done
    done
    (
        for group in "${groups[@]}"; do echo 0 > "$group/cgroup.procs"; done
        exec timeout --foreground --signal=KILL 3600 unshare --net --pid --uts --ipc --cgroup --mount-proc --kill-child bash "$0" "$@"
    )
    exit
fi
hostname node1
ip link set lo up
# The node, and the Services of the API server and of DNS: no kube-proxy is needed.
for address in 10.9.0.10 10.96.0.1 10.96.0.10; do ip address add $address/32 dev lo; done
mount -t sysfs none /sys
mount -o remount,bind,ro /sys
mount -t tmpfs none /sys/fs/cgroup
for name in $hierarchies; do
    case $name in name=*) type="cgroup -o none,$name" ;; unified) type=cgroup2 ;; *) type="cgroup -o $name" ;; esac
    mount --mkdir -t $type none "/sys/fs/cgroup/${name#name=}"
done
mkdir lib log etc etc.work sysctl
mount --bind lib /var/lib
mount --bind log /var/log
mount -t tmpfs none /run
mount -t overlay -o "lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc.work" none /etc
rm -f /etc/hosts /etc/resolv.conf
printf '127.0.0.1 localhost\n10.9.0.10 node1\n' > /etc/hosts
# Nothing listens there: the node itself knows no Services.
echo 'nameserver 127.0.0.1' > /etc/resolv.conf
# Kubelet sees the values that it wants, and can change none.
for directory in /proc/sys/{vm,kernel,fs}; do mount --bind -o ro $directory $directory; done
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    echo ${setting#*=} > sysctl/${setting#*/}
    mount --bind -o ro sysctl/${setting#*/} /proc/sys/${setting%=*}
done
mount --make-rshared /
"$@"
