# Written by nodeagent, for nodeagent-ports.service: load | hold | await.
set -eu
rules=/etc/nodeagent/ports/rules.nft

table() {
    echo "table inet $1 {"
    echo "$2"
    cat "$rules"
    echo "}"
    # Whoever has knocked stays let in, for the time that is left. Older kernels list a timeout.
    if grep -q '^set knocked ' "$rules"; then
        nft list set inet nodeagent knocked 2>/dev/null |
            grep -oE '[0-9.]+( timeout [0-9a-z]+)? expires [0-9a-z]+' |
            sed "s/.*/add element inet $1 knocked { & }/"
    fi
    grep -q '^chain published ' "$rules" || return 0
    # Where systemd has cgroup v1, it keeps its tree of v2 below `unified`.
    for group in system.slice/docker.service unified/system.slice/docker.service; do
        if [ -e "/sys/fs/cgroup/$group/cgroup.events" ]; then
            echo "add rule inet $1 input socket cgroupv2 level 2 \"$group\" jump published"
        fi
    done
}

case $1 in
load) # in one transaction; without the file, the table goes
    {
        echo "table inet nodeagent"
        echo "delete table inet nodeagent"
        [ ! -e "$rules" ] || table nodeagent ""
    } >"$RUNTIME_DIRECTORY/plain.nft"
    nft -f "$RUNTIME_DIRECTORY/plain.nft"
    ;;
hold)
    table nodeagent_held "flags owner" >"$RUNTIME_DIRECTORY/held.nft"
    nft --check -f "$RUNTIME_DIRECTORY/held.nft"
    rm -f "$RUNTIME_DIRECTORY/commands"
    mkfifo "$RUNTIME_DIRECTORY/commands"
    exec <>"$RUNTIME_DIRECTORY/commands"
    echo "include \"$RUNTIME_DIRECTORY/held.nft\"" >&0
    exec nft --interactive
    ;;
await)
    until sleep 0.2 && nft list tables | grep -q nodeagent_held; do
        kill -0 "$MAINPID"
    done
    ;;
esac
