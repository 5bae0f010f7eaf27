"""What a working cluster does beside its Swarm: a module or a folder for each feature.

It has the name of the feature's step, or else of its key in the spec. A job that runs in a
transient unit has a module of its own, which the agent does not load. Records in Consul that other
steps read, too, are in `shared/records/`.
"""
