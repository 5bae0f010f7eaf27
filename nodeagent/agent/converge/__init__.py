"""How a node gets from its present state to what its spec says.

Read in this order:

- `plan`: a step, and the plan that it answers with.
- `changes`: what a plan is made of; `cluster_changes` reach beyond this machine.
- `cycle`: runs every step once and applies the changes of their plans.
- `pause`: how an operator stops all that for a while.
- `markers` and `units`: mechanisms that steps share.

The steps themselves are in `agent/steps/`; the loop that runs one cycle after another is in
`agent/loop.py`.
"""
