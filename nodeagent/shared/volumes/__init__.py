"""The rules for the services' data, which all commands and reports share.

- mounts.py says what each mount is: data, shared storage, the machine's own, or disposable.
- node_paths.py says which directory a path or a volume really is on a node.
- sharing.py finds the services that share files, and have to run on one node.
- companions.py finds those that a move or a restore has to take along.
- splits.py reports those that run on different nodes anyway.
- anonymous.py finds the anonymous volumes with data, and carry_advice.py says how to keep it.
- local_data.py is the record of a service whose next task could lack its data.
- pins.py has the constraint that keeps a service with its volume.
- pin_plan.py plans and adds the pins of `adopt` and `recover`.
- data_risks.py finds the services whose data is at risk, for `status` and `diagnose`.
- only_copies.py finds the data that exists only on a node that is gone.
- node_report.py builds what a node reports on its volumes and plain containers.
- locations.py reads these reports, and the records of where each volume is.
- writers.py decides which services and containers may write to the same volume.
- judge.py combines all this into the facts about each volume, now and after a change.
- problems.py turns these facts into messages, with the commands that fix them.
- locks.py lets one command at a time change a volume or a stack.
"""
