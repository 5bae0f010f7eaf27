#!/bin/bash
# Makes this machine a one-node cluster, deploys the README's example, and runs `diagnose`.
# .github/workflows/ubuntu.yml runs it on GitHub, and the campaign `manual_and_build` in the lab.
set -euo pipefail

usage() {
    cat >&2 <<'END'
usage: tools/smoke_test.sh --yes [--program FILE] [--settings FILE]

Run it only on a disposable machine, as a user who has passwordless sudo and can run `docker buildx`.
It starts sshd, adds a key to your authorized_keys, installs nodeagent and restarts Docker, and it
undoes none of this.

  --yes            confirm that this machine is disposable
  --program FILE   test this single-file release (default: install the checkout with pipx)
  --settings FILE  the cluster.yaml to start with (default: none)
END
    exit 2
}

# Records in the log which versions were tested.
describe_machine() {
    grep PRETTY_NAME /etc/os-release
    uname --kernel-release --machine
    python3 --version
    dpkg-query --list | awk '$1 ~ /^.i/ && $2 ~ /^(docker|containerd|moby)/ {print $2, $3}'
    grep --with-filename . /etc/docker/daemon.json || true
}

install_nodeagent() {
    mkdir bin
    PATH=$PWD/bin:$PATH
    if [[ $program ]]; then
        install "$program" bin/nodeagent
    else
        PIPX_HOME=$PWD/pipx PIPX_BIN_DIR=$PWD/bin pipx install --python python3 "$checkout"
    fi
}

# bootstrap works over SSH, even if the node is this machine. A runner's sshd may not be running,
# and refuses the key if others can write to the home directory.
allow_ssh_login() {
    ssh-keygen -q -t ed25519 -N '' -f key
    mkdir -p ~/.ssh
    cat key.pub >>~/.ssh/authorized_keys
    chmod go-w ~ ~/.ssh ~/.ssh/authorized_keys
    sudo ssh-keygen -A
    sudo systemctl start ssh
    eval "$(ssh-agent -s)"
    ssh-add key
}

finish() {
    local exit_code=$?
    set +e
    if ((exit_code)) && [[ -e /etc/nodeagent ]]; then
        sudo journalctl --no-pager --lines 300 --unit 'nodeagent*' --unit docker
        sudo /usr/local/bin/nodeagent diagnose --all
    fi
    [[ ${SSH_AGENT_PID-} ]] && ssh-agent -k >/dev/null
    exit "$exit_code"
}

is_confirmed='' program='' settings=''
while (($#)); do
    case $1 in
    --yes) is_confirmed=1 ;;
    --program)
        program=$(realpath -e "${2:?$1 needs a file}")
        shift
        ;;
    --settings)
        settings=$(realpath -e "${2:?$1 needs a file}")
        shift
        ;;
    *) usage ;;
    esac
    shift
done
[[ $is_confirmed ]] || usage

checkout=$(dirname "$(dirname "$(realpath "$0")")")
cd "$(mktemp -d)"
unset SSH_AGENT_PID # `finish` ends only the agent that this script starts
trap finish EXIT

describe_machine
install_nodeagent
allow_ssh_login

# The source address of the default route. No packet is sent.
address=$(ip -4 -oneline route get 192.0.2.1 | sed -E 's/.* src ([0-9.]+).*/\1/')
echo "server1 $(id -un)@$address" >machines.txt
for file in Dockerfile compose.yaml; do
    sed -n "/^# $file\$/,/^\`\`\`\$/p" "$checkout/README.md" | sed '$d' >"$file"
done
echo 'Hello, world' >index.html
if [[ $settings ]]; then
    mkdir -m 700 demo
    cp "$settings" demo/cluster.yaml
fi

set -x
# No firewall can be between this machine and itself, hence --open.
nodeagent bootstrap demo machines.txt --open --yes
nodeagent deploy demo # on a node, a command does not look for the directory
answer=$(curl --silent --show-error --fail --max-time 20 "http://$address")
[[ $answer == 'Hello, world' ]]
nodeagent status demo
nodeagent diagnose demo --wait --timeout 180
