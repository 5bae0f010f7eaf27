"""The keys of the spec, with their types and default values: a file for each section.

These dataclasses are the only definition of the keys. `spec/yaml_to_dataclasses.py` reads YAML by
them, the JSON Schema and docs/spec.md are generated from them, and the rest of the program uses
their instances. To add a key, add a field: its `ValueType` says which values are allowed, its
description is what users read, and its default must keep the present behaviour of nodes that lack
the key. Then run `make schema reference`.
"""
