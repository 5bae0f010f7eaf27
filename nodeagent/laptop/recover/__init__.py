"""`nodeagent recover CLUSTER`: plan.py decides what to do, and recover.py carries it out."""
