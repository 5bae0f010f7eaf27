"""What a working cluster does beside its Swarm: one folder for each feature.

A folder has the name of the feature's key in the spec, or else of its verb. It holds the feature's
step, its background job and what its verb does. Records in Consul that other steps read, too,
are in `shared/records/`.
"""
