"""All that the agent does only for a classic Swarm: the steps `port` and `signing`, and its Swarm.

The rest of the agent reaches this folder at these places:

- step_order.py has the two steps, and the step `swarm` hands over to classic_swarm.py.
- The steps `identity` and `access`, the ACLs and the wake-ups know its containers and keys.
- `bake`, `leave` and `reset` get or remove its containers and files.
- docker.service runs cluster_store.py before each start, by the verb `before-engine`.

machine/classic.py has its adapters, and diagnose/classic.py its checks.
"""
