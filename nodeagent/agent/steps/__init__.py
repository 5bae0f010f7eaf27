"""The steps that make a machine a node; `agent/step_order.py` has their order.

Nothing is imported here, because the verbs that run before the agent need only a few steps.
"""
