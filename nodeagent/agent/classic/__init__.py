"""The agent's code for a classic Swarm: the steps `port` and `signing`, and the membership.

The rest of the agent uses this folder in these places:

- step_order.py lists the two steps, and the step `swarm` hands over to classic_swarm.py.
- The steps `identity` and `access`, the ACLs and the wake-ups know its containers and keys.
- `bake`, `leave` and `reset` install or remove its containers and files.
- docker.service runs cluster_store.py before each start, through the command `before-engine`.

machine/classic.py contains its adapters. Its checks are in diagnose/engine/classic.py and
diagnose/swarm/classic.py.
"""
