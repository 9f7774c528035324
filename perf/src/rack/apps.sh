# The functions that the rows of apps.rs call. It sets A and B (the two mounts), MIB, PACKAGES, PG_SCALE and TIME_PERCENT.
cd /run

# Scales a duration, and rounds it up to whole seconds.
seconds() { echo $((($1 * TIME_PERCENT + 99) / 100)); }

# Runs a function unless it has succeeded before, so that any row can run without the others.
once() { [ -e "$1.done" ] || { "$1"; touch "$1.done"; }; }

make_inputs() {
    head -c "${MIB}M" /dev/urandom >data
    { echo 'create table t(a);'; seq 150 | sed 's/.*/insert into t values(&);\n.print/'; } >inserts.sql
    mkdir site
    (cd "$(/usr/bin/python3 -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')"; cp -a $PACKAGES /run/site)
    find site | wc -l >entries
}

make_image() { dd if=data of="$A/image" bs=1M conv=fsync; }

image_iops() {
    fio --name=job --filename="$A/image" --size="${MIB}M" --direct=1 --ioengine=libaio --runtime="$((50 * TIME_PERCENT))ms" --time_based \
        --output-format=terse --terse-version=3 "$@" >output
    # Fields 8 and 49 are the reads and the writes per second.
    awk -F';' '$1 == 3 { print $8 + $49 }' output
}

write_halves() {
    blocks=$((MIB * 4))
    dd if=data of="$A/checkpoint" bs=64k count=$blocks conv=notrunc,fsync &
    dd if=data of="$B/checkpoint" bs=64k count=$blocks seek=$blocks conv=notrunc,fsync
    wait $!
    echo $((MIB / 2))
}

# Prints how many of the commits were done in time.
commit_rows() {
    timeout "$(seconds 8)" stdbuf -oL sqlite3 -bail "$A/db" '.read inserts.sql' >output || [ $? = 124 ]
    wc -l <output
}

copy_site() {
    rsync -a site "$A/"
    { sleep "$(seconds 6)"; touch site.aged; } &
}

# The rows that use the site must not measure the end of its copying.
aged_site() {
    once copy_site
    until [ -e site.aged ]; do sleep 0.1; done
}

commit_site() (
    cd "$A/site"
    git init -q
    git add .
    git -c user.name=a -c user.email=a@example.org commit -qm one
)

# Starts Python $1 times, or until the time is up, and prints how often.
start_python() {
    deadline=$(($(date +%s) + $(seconds 8)))
    for count in $(seq "$1"); do
        PYTHONPATH="$B/site" /usr/bin/python3 -B -c 'import asyncio, email.mime.text, json, unittest, urllib.request, xml.dom.minidom'
        [ "$(date +%s)" -lt $deadline ] || break
    done
    echo "$count"
}

pg() {
    setpriv --reuid postgres --regid postgres --clear-groups env PGHOST=/run/pg PATH="$(printf %s: /usr/lib/postgresql/*/bin)$PATH" "$@"
}

make_pg_dirs() { install -d -o postgres -m 700 pg "$A/pg"; }

init_database() { pg initdb "$A/pg" >output; }

start_database() {
    once make_pg_dirs
    once init_database
    pg pg_ctl -D "$A/pg" -o "-k /run/pg -h '' -B 16MB" -l /run/pg/log start
    pg pgbench -i -s "$PG_SCALE"
}
