"""The steps that make a machine a node; `agent/step_order.py` defines their order.

A step's module has the name that `status` shows, and ends with its `STEP`. A module such as
engine_state.py contains the part of a step that other steps also need, and a module such as
consul_config.py a separate subject of its step. Nothing is imported here, because the commands that
run before the agent need only a few steps.
"""
