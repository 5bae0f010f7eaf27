"""How a node gets from its present state to what its spec says.

Read in this order:

- `plan`: a step, and the plan that it answers with.
- `changes`: what a plan is made of; `cluster_changes` has those that reach beyond this machine.
- `cycle`: looks at every step once and makes the changes of their plans.
- `pause`: how an operator stops all that for a while.

The steps themselves are in `steps/`; the loop that runs one cycle after another is in
`agent/main_loop.py`.
"""
