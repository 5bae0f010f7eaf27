"""`nodeagent recover CLUSTER`: plan.py decides what is done, and recover.py has it done."""
