"""How long a drain waits, for each of its phases."""

from __future__ import annotations

MOVE_TIMEOUT_S = 300  # by default, new tasks that are not running by then are given up
MAX_MOVE_TIMEOUT_S = 3600

# For a server's first response, or an election; a machine that shuts down waits no longer.
NO_RESPONSE_TIMEOUT_S = 30
UNDRAIN_TIMEOUT_S = 90  # for a server to end a drain
STOP_OLD_TASKS_S = 30  # on top of the time for new tasks: by default, old ones have 10 s to stop
SHUTDOWN_MOVE_TIMEOUT_S = 60  # for new tasks, when the machine is shutting down
# Reserved before a provider's deadline for the remaining containers: by default they have 10 s
# between SIGTERM and SIGKILL, and the Engine leaves its Swarm first.
STOP_CONTAINERS_S = 15
# Reserved before that, for the servers to give up new tasks and drain the node.
GIVE_UP_S = 5
