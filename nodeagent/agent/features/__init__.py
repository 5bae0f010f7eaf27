"""The features that a cluster has in addition to its Swarm, each in a module or a folder.

A feature is named after its step, or else after its key in the spec. A job that runs in a transient
unit has a module of its own, which the agent does not load. Consul records that other steps also
read are defined in `shared/records/`.
"""
