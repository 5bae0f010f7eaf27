"""The steps that make a machine a node; `agent/step_order.py` has their order.

A step's module has the name that `status` shows, and ends with its `STEP`. A module such as
engine_state.py has that part of a step which other steps need too. Nothing is imported here,
because the verbs that run before the agent need only a few steps.
"""
