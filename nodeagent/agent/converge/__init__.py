"""The machinery that brings a node from its current state to the state in its spec.

Read in this order:

- `plan`: the types of a step, and of the plan that it returns.
- `changes`: the changes on this machine; `cluster_changes`: those in Consul and the Swarm.
- `cycle`: runs every step once and applies the changes of their plans.
- `pause`: lets an operator suspend all changes.
- `markers` and `units`: mechanisms that steps share.

The steps themselves are in `agent/steps/`; the loop that runs one cycle after another is in
`agent/loop.py`.
"""
