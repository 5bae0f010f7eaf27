"""What makes a machine a node, step by step; `agent/step_order.py` has the order.

Nothing is imported here: the verbs that run before the agent need a few steps, not all.
"""
