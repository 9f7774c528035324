# Builds one image on unions and on fuse-overlayfs, compares the two, and runs it. The host's /usr provides the programs.
# It avoids what fuse-overlayfs 1.10 gets wrong: changing a lower FIFO or hard link, and refilling a recreated directory in the same step.
mkdir -p context/root/{usr,etc}
ln -s usr/bin usr/sbin usr/lib usr/lib64 context/root
cat >context/Containerfile <<'END'
FROM scratch
COPY root /
ENV PATH=/usr/bin:/usr/sbin
WORKDIR /data
RUN mkdir -p gone/deep opaque moved/deep to-file emptied && \
    for f in gone/deep/f opaque/old moved/deep/f to-file/f emptied/f to-dir removed renamed changed one program; do echo $f >$f; done && \
    ln one two && ln one three && ln -s one symlink && mkfifo fifo && chown -R 12:34 moved changed && \
    setfattr -n user.kept -v 1 changed && setfattr -n user.dropped -v 1 changed && setcap cap_net_raw+p program
RUN rm -r gone removed to-file to-dir three emptied/f && mkdir to-dir && echo new >to-file && \
    mv moved arrived && mv renamed arrived/ && echo more >>changed && setfattr -x user.dropped changed && \
    setfattr -n user.added -v 2 changed && chown -h 56:78 symlink && chmod 4755 program && ln changed link
USER 12:34
RUN echo own >arrived/own && rm -r arrived/deep && mkdir arrived/deep
USER 0
RUN rm -r opaque && mkdir fresh && echo new >fresh/new && mv fresh opaque && mkdir gone && echo back >removed && rmdir emptied
END
describe='cd /data; find . -printf "%p %y %m %U:%G %l\n" | sort; find . -type f | sort | xargs grep -H .
    find . -type f | sort | xargs getfattr -dm - -e hex; echo links $(find . -samefile link | sort) $(find . -samefile one | sort)'

# on STORE TOOL ARGUMENTS
on() {
    local program=$BRICKRAFT
    [ "$1" = ours ] || program=$(command -v fuse-overlayfs)
    "$2" --root "$PWD/$1" --runroot "$PWD/run/$1" --storage-driver overlay --storage-opt "overlay.mount_program=$program" "${@:3}"
}

for store in ours peer; do
    on $store buildah build --quiet --layers --timestamp 0 --pull-never --isolation chroot -v /usr:/usr:ro -t image context >/dev/null
    container=$(on $store buildah from --pull-never image)
    on $store buildah run --isolation chroot -v /usr:/usr:ro "$container" /bin/sh -ec "$describe" >$store.txt
    on $store buildah push --quiet image "dir:$store.image"
    for layer in $(grep -o 'sha256:[0-9a-f]*' $store.image/manifest.json | sed 1d | cut -d: -f2); do
        [ ! -e "$store.image/$layer" ] || tar -tvvf "$store.image/$layer" --xattrs --numeric-owner
    done >$store.layers
done
diff ours.txt peer.txt >&2
diff ours.layers peer.layers >&2
cat ours.txt ours.layers

podman() { on ours /usr/bin/podman --runtime runc --cgroup-manager cgroupfs --events-backend none "$@"; }
run() { podman run --pull never --network none --ulimit host -v /usr:/usr:ro "$@"; }
run --rm image sh -ec "$describe" | diff - ours.txt >&2
run --name shifted --uidmap 0:1:1000 image sh -ec 'echo shifted >>changed; touch new; chown 5:6 new'
podman commit --quiet shifted committed >/dev/null
run --rm committed stat -c 'committed %n %u:%g %s' changed new
