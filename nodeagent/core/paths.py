"""Where everything is on a node: files and directories, sockets and units.

Every path has a name here, and modules use that name, so this file is also the list of what the
program touches on a machine. Three directories determine how long a file lasts:

- /etc/nodeagent: what the operator gives the node;
- /var/lib/nodeagent (`STATE`): what must survive a reboot;
- /run/nodeagent (`RUN`): what is valid for one boot only.

`reset` removes all three. A new file in `STATE` that is valid only for this one machine has to be
added to two lists: the files that are removed from machine images
(`agent/operations/images.py`), and those that are moved away when a disk was cloned
(`agent/boot.py`).
"""

from pathlib import Path

# Configuration

SPEC = Path("/etc/nodeagent/node.yaml")
SECRETS = Path("/etc/nodeagent/secrets.json")
DISKS = Path("/etc/nodeagent/disks.json")  # the agent records the disks of STATE and data-root
# Written by the agent: the firewall rules for published ports, see agent/features/ports.py.
PORTS = Path("/etc/nodeagent/ports")
PORTS_RULES = PORTS / "rules.nft"
NFT = Path("/usr/sbin/nft")
# Written by the agent: the tunnel for overlay networks, see agent/features/encryption.py.
WIREGUARD = Path("/etc/nodeagent/wireguard")
WIREGUARD_SETTINGS = WIREGUARD / "settings.json"
WIREGUARD_PEERS = WIREGUARD / "peers.conf"
WG = Path("/usr/bin/wg")

# The machine

MACHINE_ID = Path("/etc/machine-id")
INSTANCE_ID = Path("/var/lib/cloud/data/instance-id")  # the provider's id, from cloud-init
PRODUCT_UUID = Path("/sys/class/dmi/id/product_uuid")
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
KERNEL_RELEASE = Path("/proc/sys/kernel/osrelease")
MOUNT_TABLE = Path("/proc/1/mounts")  # the machine's, and not that of the agent's sandbox
MOUNT_INFO = Path("/proc/1/mountinfo")  # the same, with each mount's device and parent
FSTAB = Path("/etc/fstab")
UDEV_DATA = Path("/run/udev/data")  # udev's properties of each device, by device number
IN_CONTAINER = Path("/run/systemd/container")  # https://systemd.io/CONTAINER_INTERFACE/

GRUB_DROP_IN = Path("/etc/default/grub.d/99-nodeagent.cfg")  # read in order; the last one prevails
GRUB_CONFIG = Path("/boot/grub/grub.cfg")
UPDATE_GRUB = Path("/usr/sbin/update-grub")

CLOUD_INIT_ENABLED = Path("/run/cloud-init/enabled")
CLOUD_INIT_RESULT = Path("/run/cloud-init/result.json")  # written when cloud-init has ended
CLOUD_INIT_SCRIPT = Path("/var/lib/cloud/scripts/per-boot/nodeagent")  # removed once it succeeded

# Where Debian's prometheus-node-exporter reads the metrics of other programs.
METRICS = Path("/var/lib/prometheus/node-exporter/nodeagent.prom")

LOGIN_MESSAGE = Path("/run/motd.d/nodeagent")  # pam_motd(8) shows it while the self-test fails

# These keep package upgrades from restarting an Engine outside of its node's update slot.
APT = Path("/etc/apt")
DPKG_INFO = Path("/var/lib/dpkg/info")  # NAME.md5sums exists while that package is installed
UNATTENDED_UPGRADES = Path("/etc/apt/apt.conf.d/99nodeagent")
NEEDRESTART = Path("/etc/needrestart/conf.d/nodeagent.conf")
REBOOT_REQUIRED = Path("/run/reboot-required")  # Debian's and Ubuntu's packages write it

# The user's Docker Engine

DAEMON_JSON = Path("/etc/docker/daemon.json")
DEFAULT_DATA_ROOT = Path("/var/lib/docker")
ENGINE_KEY = Path("/etc/docker/key.json")  # an Engine before 23.0 has its id from this key
ENGINE_TLS = Path("/etc/nodeagent/engine-tls")  # for the ports of the Engine and classic Swarm
ENGINE_AUTHORITIES = ENGINE_TLS / "ca.pem"
ENGINE_CERTIFICATE = ENGINE_TLS / "node.pem"  # followed by its private key
ENGINE_ENVIRONMENT = Path("/etc/nodeagent/engine.env")  # dockerd's token for Consul

# systemd units and drop-ins

UNITS = Path("/etc/systemd/system")
RUNTIME_UNITS = Path("/run/systemd/system")  # exists if systemd has booted this machine
ENGINE_DROP_IN = UNITS / "docker.service.d" / "nodeagent.conf"
ENGINE_PORT_SOCKET = UNITS / "nodeagent-engine-port.socket"
SYSTEM_ENGINE_AT_BOOT = UNITS / "multi-user.target.wants" / "nodeagent-engine.service"
SYSTEM_ENGINE_DROP_IN = UNITS / "nodeagent-engine.service.d" / "nodeagent.conf"
CONSUL_DROP_IN = UNITS / "nodeagent-consul.service.d" / "nodeagent.conf"
# With this drop-in, systemd does not restart Consul when it exits, until the next boot.
CONSUL_NO_RESTART_DROP_IN = Path("/run/systemd/system/nodeagent-consul.service.d/may-end.conf")

ENGINE_UNIT = "docker.service"
CONTAINERD_UNIT = "containerd.service"
ENGINE_SOCKET_UNIT = "docker.socket"
ENGINE_PORT_UNIT = ENGINE_PORT_SOCKET.name
SYSTEM_ENGINE_UNIT = "nodeagent-engine.service"
CONSUL_UNIT = "nodeagent-consul.service"
GRUB_UNIT = "nodeagent-grub.service"
METADATA_BLOCK_UNIT = "nodeagent-guard.service"
PORTS_UNIT = "nodeagent-ports.service"  # the step `ports` writes it
WIREGUARD_UNIT = "nodeagent-wireguard.service"  # the step `encryption` writes it
WIREGUARD_PACKAGES_UNIT = "nodeagent-wireguard-packages.service"  # transient
UPDATE_UNIT = "nodeagent-update.service"
BASELINE_UNIT = "nodeagent-picture.service"  # transient: the agent starts it with systemd-run
FDB_REPAIR_UNIT = "nodeagent-rows.service"  # likewise
SHUTDOWN_DRAIN_UNIT = "nodeagent-farewell.service"  # likewise
BACKUP_UNIT = "nodeagent-backup.service"  # likewise, as the next three
HEARTBEAT_UNIT = "nodeagent-heartbeat.service"
RESTORE_UNIT = "nodeagent-restore.service"
RENEWAL_UNIT = "nodeagent-renewal.service"  # of a manager's expired certificate
REDIRECT_UNIT = "nodeagent-redirect.service"
GOSSIP_REDIRECT_UNIT = "nodeagent-redirect-gossip.service"  # a restore must not wait for it
VOLUMES_UNIT = "nodeagent-volumes.service"  # transient
BLOCK_VOLUMES_UNIT = "nodeagent-block-volumes.service"  # transient
IDENTIFY_VOLUMES_UNIT = "nodeagent-identify-volumes.service"  # transient
GUARD_DIRECTORIES_UNIT = "nodeagent-guard-directories.service"  # transient
CHECK_DIRECTORIES_UNIT = "nodeagent-check-directories.service"  # transient
SELF_TEST_UNIT = "nodeagent-self-test.service"  # transient
VOLUME_IDENTITY_NAME = "nodeagent-identity"  # of a file next to a volume's directory `_data`
UNPAUSE_UNIT_PREFIX = "nodeagent-unpause-"  # of transient timers, and of their services
IMAGES_SOCKET_UNIT = "nodeagent-images.socket"  # where the Engine pulls the cluster's images
DNS_UNIT = "nodeagent-dns.service"
IDENTITY_UNIT = "nodeagent-identity.service"
AGENT_UNIT = "nodeagent.service"

# The program

PROGRAM = Path("/opt/nodeagent")
LAUNCHER = PROGRAM / "nodeagent"  # the script that starts the installed release
USER_DATA_FILES = Path("/opt/nodeagent/user-data")  # where cloud-init writes those of user-data
PACKAGES_PENDING = PROGRAM / "packages-pending"  # from user-data; locked while apt installs them
RELEASES = PROGRAM / "release"  # the release files, which new machines download from here
RELEASE_DIGEST = RELEASES / "sha256"  # of the release that is installed
# The program and Consul's image, while `bootstrap` starts over. `reset` does not remove it.
KEPT_DOWNLOADS = Path("/var/lib/nodeagent-downloads.tar")
# The ids of the containers that `bootstrap` or `reset` has to start again.
STOPPED_CONTAINERS = Path("/var/lib/nodeagent-containers")
RESTORE_FILES = PROGRAM / "restore"  # the backup that is being restored, by its SHA-256
CONSUL_OFFSET_FILE = PROGRAM / "consul-port-offset"
COMMAND = Path("/usr/local/bin/nodeagent")  # a link to LAUNCHER

SHELL_FILES = (  # completions and the manual page, where shells and man look for them
    Path("/usr/share/bash-completion/completions/nodeagent"),
    Path("/usr/share/zsh/vendor-completions/_nodeagent"),
    Path("/usr/share/fish/vendor_completions.d/nodeagent.fish"),
    Path("/usr/share/man/man1/nodeagent.1"),
)

# Persistent state: the node

STATE = Path("/var/lib/nodeagent")
# The machine that STATE belongs to: agent/steps/identity.py.
IDENTITY = STATE / "identity.json"
QUARANTINE = STATE / "aside"  # state from a cloned disk, or obsolete state, in numbered folders
PAUSED = STATE / "paused"  # since when, by whom and why: see agent/converge/pause.py
KERNEL_REBOOT = STATE / "kernel-reboot"  # the boot in which this node requested its one reboot
SWARM_MODE = STATE / "swarm-mode"  # classic or native: the kind of Swarm that this node is in
OWN_MTU = STATE / "own-mtu"  # the cluster interface's MTU, if it has been below 1500
CLUSTER_MTU = STATE / "cluster-mtu"  # the smallest MTU of all nodes, if that is below 1500
DNS_ENVIRONMENT = STATE / "dns.env"  # for nodeagent-dns.service
TIMELINE = STATE / "timeline.json"  # of the last boots; for `nodeagent timeline` only
# This node's snapshot history, for `diagnose` and `changes`: diagnose/baseline/snapshots.py.
SNAPSHOTS = STATE / "pictures.json"
SELF_TEST = STATE / "self-test.json"  # its last result: diagnose/self_test.py
UPDATES = STATE / "updates.json"  # what nodeagent-update.service has found and done
UPDATE_SLOT = STATE / "update-turn"  # the update slot that nodeagent-update.service is to use
UPDATE_REQUESTED = STATE / "update-asked"  # when `nodeagent update --now` was run here
DRAINED_AT_SHUTDOWN = STATE / "went-down"  # the boot whose shutdown requested a drain
# Exists if the servers may know labels of this node: agent/steps/labels.py.
TRAITS_PUBLISHED = STATE / "traits-told"
# Its Engine was already in a Swarm: agent/steps/deferred.py.
ADOPTED = STATE / "adopted.json"
# The settings that this machine's image was baked with: shared/baked_settings.py.
BAKED = STATE / "baked.yaml"
WIREGUARD_KEYS = STATE / "wireguard"  # this node's own, by generation
RECOVERY_COPIES = STATE / "cold"  # what `recover` copied or moved away, by date
BACKUPS = STATE / "backups"  # of the whole cluster: see agent/features/cluster_backups/schedule.py
BACKUP_STATE = STATE / "backup-state.json"  # see agent/features/cluster_backups/schedule.py
BACKUP_WORK = STATE / "backup-work"  # the working directory while a backup is taken
DISCARDED_COPIES = STATE / "discarded-copies"  # see agent/steps/manager_copy.py
RESTORING = STATE / "restoring"  # the Engine's Swarm is from a backup, and not yet the cluster's
BACKUP_MIN_FREE_BYTES = 256 << 20  # the disk space that backups leave free

# Persistent state: the backups of this node's volumes (agent/features/volumes/)

VOLUMES = STATE / "volumes"
VOLUMES_SECRET = VOLUMES / "secret"  # from which the name of its repository is derived
VOLUMES_GRANT = VOLUMES / "grant.json"  # with that repository's password and credentials
VOLUMES_REPORT = VOLUMES / "report.json"
BLOCKED_VOLUMES = VOLUMES / "blocked.json"  # those that await a restore
DIRECTORY_DISKS = VOLUMES / "disks"  # a file for each disk that has a bind mount's data
HIDDEN_DIRECTORIES = VOLUMES / "hidden.json"  # those that are renamed while their disk is absent
KNOWN_REPOSITORIES = VOLUMES / "repositories"  # an empty file for each that this node has opened
RESTIC_CACHE = VOLUMES / "cache"
VOLUMES_RESERVE = VOLUMES / "reserve"  # is deleted to make room for the records of a move
RESTIC_SCRATCH = Path("/dev/shm")  # in memory; for temporary files while the disk is full

# Persistent state: the images and directories that `deploy` has sent (machine/image_store/)
IMAGE_STORE = STATE / "image-store"  # on a server: an OCI layout
RELEASE_DIRECTORIES = STATE / "directories"  # unpacked, by digest; services mount them read-only

# Persistent state: `nodeagent push`, which writes these over SSH (laptop/push/)

PUSH = STATE / "push"
PUSHED_SPEC = PUSH / "pushed.yaml"  # what the directory asked for; any other value is a local edit
PUSH_CHANGED = PUSH / "changed.json"  # which push has last changed each setting of this node
PUSH_SERIALS = PUSH / "serials.json"  # on a server: the last push that was meant for each node
PUSH_LOCK = Path("/run/nodeagent-push.lock")  # on a server; not in RUN, which `reset` removes
# These exist only while a push is under way:
PUSH_OLD_SPEC = PUSH / "old.yaml"  # the spec to roll back to
PUSH_INSTALLED = PUSH / "installed"  # the digests of the specs that it has installed
PUSH_OLD_RELEASE = PUSH / "old-release"  # the digest of the release to roll back to
PUSH_UNPACKED = PUSH / "unpacked"  # a release that runs in place; /run may be small, or noexec
PUSH_SWITCH = PUSH / "switch"  # data/cloud-init/switch_engine.py, and what it records
PUSH_DRAINED = PUSH / "drained"  # names the command that has drained this node, and has to end that

# Persistent state: the user's Engine

ENGINE_RECORD = STATE / "engine-options.json"  # which options in daemon.json are the program's
ORIGINALS = STATE / "originals"  # the owner's files as they were, and specs that were replaced
ORIGINAL_DAEMON_JSON = ORIGINALS / "daemon.json"
REVERTED_FILES = ORIGINALS / "taken-back"  # files that `changes` reverted, by path and number
ENGINE_REQUEST = STATE / "engine-request.pem"  # a worker's key and its signing request
ENGINE_SIGNED = STATE / "engine-signed.pem"  # the servers' response: certificate, key, CAs

# Persistent state: Consul and the System Engine

NODE_TOKEN = STATE / "node-token.json"  # the tokens that this node has generated for itself
IMAGES = STATE / "images"  # archives, by their SHA-256
CONSUL_ARCHIVE = IMAGES / "consul.json"  # which archive is Consul's, if the spec does not say it
SYSTEM_CONTAINERS = STATE / "engine" / "data" / "containers"
CONSUL = STATE / "consul"
CONSUL_CONFIG = CONSUL / "config" / "consul.json"
CONSUL_KEYS = CONSUL / "config" / "keys.json"  # the part that changes without a restart
CONSUL_RECURSORS = CONSUL / "config" / "recursors.json"  # this part does, too
CONSUL_AUTHORITIES = CONSUL / "config" / "ca.pem"
CONSUL_CERTIFICATE = CONSUL / "config" / "node.pem"  # followed by its private key
CONSUL_CANDIDATE = CONSUL / "config" / "candidate" / "consul.json"  # to be validated before use
CONSUL_DATA = CONSUL / "data"
CONSUL_NODE_ID = CONSUL_DATA / "node-id"
CONSUL_KEYRING = CONSUL_DATA / "serf" / "local.keyring"
CONSUL_MEMBERS = CONSUL_DATA / "serf" / "local.snapshot"  # the gossip members that it has seen
CONSUL_TOKENS = CONSUL / "tokens.json"  # the tokens that this program sends to Consul
VOTER_NAMES = CONSUL / "voters.json"  # by their ids: see agent/steps/voters.py
CONSUL_BINARY = CONSUL / "bin" / "consul"  # used if systemd runs Consul
CONSUL_BINARY_SOURCE = CONSUL_BINARY.with_suffix(".sha256")  # what it was extracted from
CONSUL_BINARY_VERSION = CONSUL_BINARY.with_suffix(".version")  # its version, and that source

# For one boot: the agent

RUN = Path("/run/nodeagent")
METADATA = RUN / "metadata.json"  # what the provider's metadata service answered
STATUS = RUN / "status.json"  # for `nodeagent status`
STEPS_SOCKET = RUN / "steps.sock"  # where the agent reports the state of its steps
PLAN_SOCKET = RUN / "plan.sock"  # where it reports what they would change
CALLED_MODULES = RUN / "modules"  # compiled, of the functions that were called over SSH
LOCK = RUN / "lock"  # locked during a round
AGENT_LOCK = RUN / "alive"  # locked by the agent as long as it runs
SNAPSHOTS_LOCK = RUN / "pictures-lock"  # locked while SNAPSHOTS is updated
SELF_TEST_LOCK = RUN / "self-test-lock"  # locked while the self-test runs
BACKUP_LOCK = RUN / "backup-lock"  # locked while BACKUPS is updated
VOLUMES_LOCK = RUN / "volumes-lock"  # locked while volumes are backed up or restored
EXCHANGE_LOCK = RUN / "exchange-lock"  # locked while a volume's directory is moved
# Of a directory with the credentials, while restic runs. A machine need not have RUN for that.
RESTIC_FILES_PREFIX = Path("/run/nodeagent-restic-")
BACKUP_SUMMARY = RUN / "backups.json"  # for `status --cluster` and `diagnose`
RESTORE_PROGRESS = RUN / "restore.json"  # what the restore is waiting for
RENEWAL_STARTED = RUN / "renewal-started"  # RENEWAL_UNIT was started for the present error
RESTORE_SEEN = RUN / "restore-seen"  # the restore for which a restart of the Engine is planned
HEARTBEAT = RUN / "heartbeat.json"  # on a server, for `status --cluster`
REBOOT_REQUESTED = RUN / "reboot-asked"

# For one boot: markers of pending reloads and restarts. A step writes the marker before a change
# that takes effect only with a restart or reload, so that this still happens after a kill.

ENGINE_RESTART_PENDING = RUN / "engine-restart-pending"
# The files for the Engine's port have changed, and are not loaded yet.
ENGINE_PORT_PENDING = RUN / "engine-port-pending"
CONSUL_RELOAD_PENDING = RUN / "consul-reload-pending"
CONSUL_DROP_IN_PENDING = RUN / "consul-drop-in-unread"  # systemd has not read the changed file
CONSUL_RESTART_PENDING = RUN / "consul-restart-pending"
CONSUL_IN_ENGINE = RUN / "consul-in-engine"  # Consul stays in the System Engine until the next boot
PORTS_RELOAD_PENDING = RUN / "ports-unread"  # the files in PORTS are not loaded by their unit
PORTS_UNITS_PENDING = RUN / "ports-units-unread"  # systemd has not read that unit and its drop-in
WIREGUARD_PENDING = RUN / "wireguard-unread"  # the files in WIREGUARD are not loaded by their unit
RESOLVED_RESTART_PENDING = RUN / "resolved-restart-pending"

# For one boot: state that has to be remembered between rounds

OPTIONS_CANDIDATE = RUN / "daemon.json.candidate"  # validated by dockerd before it is used
NAME_RESOLVED = RUN / "name-resolved"  # DNS_ENVIRONMENT when a name of the cluster first resolved
ENGINE_RAN = RUN / "engine-ran"  # the options with which the Engine has started
CLUSTER_STORE_READY = RUN / "engine-store-ready"  # Consul has the Engine's token
CLUSTER_STORE_MISSED = RUN / "engine-store-missed"  # the Engine started without its cluster store
# The last start of the Engine after which its containers were checked.
STOPPED_CONTAINERS_CHECKED = RUN / "stranded-seen"

# For one boot: markers of grace periods. Each holds the time when a fault was first seen.

MANAGER_MISMATCH = RUN / "swarm-manager-doubt"  # the Swarm's manager and Consul disagree
CONSUL_HUNG = RUN / "consul-hung"  # Consul or the System Engine does not answer
CONSUL_DENIAL = RUN / "consul-denial"  # a worker's Consul denies a token that the servers accept
STALE_NODE_STATUS = RUN / "unheard"  # the Swarm wrongly lists nodes as down, or under other names
LONG_HEARTBEAT = RUN / "long-heartbeat"  # a demotion has lengthened the dispatcher heartbeat
MTU_MISMATCH = RUN / "mtu-doubt"  # the interface's MTU differs from OWN_MTU
HOSTNAME_MISMATCH = RUN / "misnamed"  # the Swarm has another name for this node
REQUEST_SEEN = RUN / "request-seen"  # Consul's leader has not answered a worker's request
CONSUL_LEGACY_ACLS = RUN / "consul-legacy-acls"  # a server has a leader, but no ACL system
CONSUL_ALONE = RUN / "consul-alone"  # Consul has found no other member through cloud auto-join

PORTS_TABLES = ("nodeagent", "nodeagent_held")  # nftables tables, generated from the spec

# Sockets

ENGINE_SOCKET = Path("/run/docker.sock")
SWARM_CONTROL_SOCKET = Path("/run/docker/swarm/control.sock")  # only a manager has it
IMAGES_SOCKET = Path("/run/nodeagent-images.sock")  # of IMAGES_SOCKET_UNIT; only for root
SYSTEM_ENGINE_SOCKET = Path("/run/nodeagent-engine/docker.sock")


def is_marker(path: Path) -> bool:
    """Whether a file is a marker: it only holds what the agent records until the next boot."""
    return path.is_relative_to(RUN) and path != OPTIONS_CANDIDATE  # dockerd reads that one


def release(sha256: str) -> Path:
    """Return where a release's file is kept; the script in user-data uses the same name."""
    return RELEASES / f"nodeagent-{sha256[:12]}.pyz"


# In a cluster directory, on the user's computer.
MACHINES_NAME = "machines.txt"
KNOWN_HOSTS_NAME = "known_hosts"
