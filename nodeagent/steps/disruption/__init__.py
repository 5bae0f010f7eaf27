"""The one answer to whether a node may be drained, restarted, rebooted or removed now.

`answer.py` has the rule, and `local_data.py` finds the services that would lose their data.
`observe.py` collects what the rule needs on a node, and `guard.py` puts it before every step.
"""
