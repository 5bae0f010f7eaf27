"""How a node gets from its present state to what its spec says.

Read in this order:

- `plan`: a step, and the plan that it answers with.
- `changes`: what a plan is made of; the other `*_changes` reach beyond this machine.
- `cycle`: runs every step once and applies the changes of their plans.
- `pause`: how an operator stops all that for a while.
- `grace_period`, `pending_reload`, `background_job`: mechanisms that steps share.

The steps themselves are in `agent/steps/`; the loop that runs one cycle after another is in
`agent/main_loop.py`.
"""
